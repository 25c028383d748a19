"""Replace or remove an installed version: the installer's steps that need the libraries."""
