"""Pure functions that implement the chapters of ``protocol/``, one module per rule."""
