"""Checks of the documentation, and the generator of its reference pages."""
