"""Text generation in the child (``protocol/generation.md``)."""
