"""Errors as a Python program sees them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfleet.core.errors import P2pfleetError, for_caller
from p2pfleet.publishing.records.keywords import request_from


class UnitFailed(P2pfleetError):
    """A unit has no result because volunteers could not run it or did not agree."""


def fresh(error: P2pfleetError) -> P2pfleetError:
    """Return a copy of ``error``, so that its traceback begins where the program called us."""
    kind = UnitFailed if isinstance(error, UnitFailed) else P2pfleetError
    return kind(error.message, error.suggestion, error.code)


def checked_terms(terms: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of ``terms``. Raises :class:`P2pfleetError` if they are invalid."""
    with for_caller(keywords=True):
        request_from(terms)
    return dict(terms)
