"""The ``identity`` commands."""
