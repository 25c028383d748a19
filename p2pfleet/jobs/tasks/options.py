"""The options of the tasks ``embed`` and ``classify``, and what preparing one returns."""

from __future__ import annotations

from dataclasses import dataclass
from numbers import Integral
from pathlib import Path

from p2pfleet.core.errors import ExitCode, P2pfleetError

POOLINGS = ("mean", "cls", "max", "last")


@dataclass(frozen=True, slots=True)
class Embed:
    """Compute one vector per text.

    Attributes:
        column: The table's column of texts. ``None`` takes the only plausible one.
        normalize: Scale each vector to unit length. ``None`` follows the model.
        max_tokens: Truncate texts to this many tokens. ``None`` takes the model's limit.
        pooling: One of ``POOLINGS``. ``None`` follows the model.
        prefix: Text to put before each text, such as ``"query: "``.
    """

    column: str | None = None
    normalize: bool | None = None
    max_tokens: int | None = None
    pooling: str | None = None
    prefix: str = ""

    def __post_init__(self) -> None:
        if self.max_tokens is not None:
            _check_count("--max-tokens", self.max_tokens)
        if self.pooling is not None and self.pooling not in POOLINGS:
            raise refusal(
                f"--pooling cannot be {self.pooling!r}.", f"Choose one of {', '.join(POOLINGS)}."
            )
        if not isinstance(self.prefix, str):
            raise refusal(f"--prefix cannot be {self.prefix!r}.", "Give a string.")


@dataclass(frozen=True, slots=True)
class Classify:
    """Find the most probable labels of each text or picture.

    Attributes:
        column: The table's column of texts or picture paths. ``None`` takes the only plausible one.
        top: Number of labels per item, at most all of the model's.
        max_tokens: Truncate texts to this many tokens. ``None`` takes the model's limit.
    """

    column: str | None = None
    top: int = 1
    max_tokens: int | None = None

    def __post_init__(self) -> None:
        _check_count("--top", self.top)
        if self.max_tokens is not None:
            _check_count("--max-tokens", self.max_tokens)


@dataclass(frozen=True, slots=True)
class PreparedTask:
    """The files of an ordinary job that performs a task.

    Attributes:
        model: The ONNX file, with the task's pre- and post-processing in its graph.
        inputs: A folder with one file per unit.
        rows: The row index, which maps each input row to its unit.
        name: A name for the job.
        count: Number of input rows, including those that were not sent.
        notes: Choices that were made for the user.
        warnings: Truncated texts and rows that were not sent.
        failed: Number of rows that were not sent.
        units: Number of units.
    """

    model: Path
    inputs: Path
    rows: Path
    name: str
    count: int
    notes: tuple[str, ...]
    warnings: tuple[str, ...]
    failed: int = 0
    units: int = 0


class BadItem(Exception):
    """One text or picture cannot be used. The message goes into that row's error column."""


def refusal(message: str, advice: str) -> P2pfleetError:
    """Return the error for a model, option or input that the task cannot use."""
    return P2pfleetError(message, advice, ExitCode.USAGE)


def _check_count(option: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, Integral) or int(value) < 1:
        raise refusal(f"{option} cannot be {value!r}.", "Give a whole number from 1 up.")
