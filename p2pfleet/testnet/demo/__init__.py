"""The story of ``p2pfleet demo``, and the check of its results."""
