"""Train a small model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from p2pfleet import Adam, Fitted, fit_here
from tests.training.steps import LEAST_SQUARES, line, zeros

PLAN: dict[str, Any] = {"optimizer": Adam(0.1), "units": 5, "units_a_round": 2}


def learn(rounds: int, checkpoint: Path | None = None, **plan: Any) -> Fitted:
    """Least squares on a line."""
    return fit_here(
        LEAST_SQUARES, zeros(), line(), rounds=rounds, checkpoint=checkpoint, **{**PLAN, **plan}
    )
