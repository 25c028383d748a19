"""Split a test's parameters between CI and ``make long``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest


def long_except(values: Iterable[Any], *in_ci: Any) -> list[Any]:
    """Return ``values`` as parameters, of which all but ``in_ci`` are ``long``.

    A tuple holds the values of several arguments.
    """
    values = list(values)
    assert all(one in values for one in in_ci), f"{in_ci} are not all among {values}"
    return [
        pytest.param(
            *(one if isinstance(one, tuple) else (one,)),
            marks=() if one in in_ci else pytest.mark.long,
        )
        for one in values
    ]
