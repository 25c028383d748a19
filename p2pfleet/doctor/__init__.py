"""The checks of ``p2pfleet doctor``. Each returns findings, which the command prints."""
