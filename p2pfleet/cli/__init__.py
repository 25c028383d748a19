"""The ``p2pfleet`` command line."""
