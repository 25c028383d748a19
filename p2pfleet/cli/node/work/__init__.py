"""The ``work`` commands."""
