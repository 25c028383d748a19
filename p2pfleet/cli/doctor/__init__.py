"""The checks of ``p2pfleet doctor``: one function per check, each returning findings."""
