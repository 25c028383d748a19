"""Conversions of bytes that several layers need: compression, and the encoding of texts."""
