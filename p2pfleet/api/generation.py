"""Users' pickles of earlier releases look for this class here."""

from p2pfleet.api.completions import Completion  # noqa: F401
