"""Immutable value types, named as in ``protocol/glossary.md``."""
