"""Show how well a trained model does on its held-out rows."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

from p2pfleet.cli.output import Output, table

if TYPE_CHECKING:
    from p2pfleet.api.tasks import Trained


def show_scores(output: Output, trained: Trained) -> list[str]:
    """Return the lines of the result, and add the JSON field ``trained``."""
    output.fields["trained"] = asdict(trained) | {"folder": str(trained.folder)}
    tested = f"on {trained.held_out:,} held-out rows"
    if trained.accuracy is None:
        lines = [
            f"mean absolute error {tested}: {trained.error:.4g}; always guessing the median: "
            f"{trained.baseline:.4g}"
        ]
    else:
        rows = [
            (one.label, one.rows, one.held_out, _percent(one.accuracy), _percent(one.precision))
            for one in trained.classes
        ]
        lines = table(("class", "rows", "held out", "accuracy", "precision"), rows)
        lines.append(
            f"accuracy {tested}: {trained.accuracy:.1%}; always guessing the commonest class: "
            f"{trained.baseline:.1%}"
        )
    return [*lines, f"model: {trained.folder} (trained on all {trained.rows:,} rows)"]


def _percent(share: float | None) -> str:
    return "" if share is None else f"{share:.1%}"
