"""The options of the tasks ``embed``, ``classify`` and ``generate``, and their prepared files."""

from __future__ import annotations

from dataclasses import dataclass
from numbers import Integral, Real
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.decoding import TEMPERATURE_MAX, TOKENS_MAX, Decoding
from p2pfleet.jobs.submit.request import MAX_NAME_CHARS

POOLINGS = ("mean", "cls", "max", "last")
DEFAULT_ANSWER_TOKENS = 256
_RANGES = {
    "max_tokens": (1, TOKENS_MAX, True),
    "temperature": (0, TEMPERATURE_MAX, False),
    "top_p": (0, 1, False),
    "seed": (0, 2**63 - 1, True),
}
"""The lowest and highest value of each decoding option, and whether it is a whole number."""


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
class Generate:
    """Answer each prompt with a language model. ``None`` follows the requests of a batch file.

    Attributes:
        column: The table's column of prompts. ``None`` takes 'prompt', 'messages' or the only
            plausible one.
        max_tokens: The longest answer; by default ``DEFAULT_ANSWER_TOKENS``.
        temperature: 0, the default, is greedy decoding.
        top_p: Sample from the most probable tokens that together have this probability.
        seed: The seed for sampling.
        system: A system message for the prompts that have none.
        raw: Continue each text as it is, without the chat template.
    """

    column: str | None = None
    max_tokens: int | None = None
    temperature: float | None = None
    top_p: float | None = None
    seed: int = 0
    system: str = ""
    raw: bool = False

    def __post_init__(self) -> None:
        for name in _RANGES:
            if (value := getattr(self, name)) is not None or name == "seed":
                check_decoding(name, value, f"--{name.replace('_', '-')}")
        if not isinstance(self.system, str):
            raise refusal(f"--system cannot be {self.system!r}.", "Give a string.")


Task = Embed | Classify | Generate


@dataclass(frozen=True, slots=True)
class PreparedTask:
    """The files of an ordinary job that performs a task.

    Attributes:
        model: The ONNX file, with the task's pre- and post-processing in its graph.
        inputs: A folder with one file per unit, or one file of all units.
        rows: The row index, which maps each input row to its unit.
        name: A name for the job.
        count: Number of input rows, including those that were not sent.
        notes: Choices that were made for the user.
        warnings: Truncated texts and rows that were not sent.
        failed: Number of rows that were not sent.
        units: Number of units.
        decoding: How the job generates text, if it does.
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
    decoding: Decoding | None = None

    @property
    def fields(self) -> dict[str, Any]:
        """The fields of the job's request that the task sets, besides its files."""
        return {} if self.decoding is None else {"decoding": msgspec.to_builtins(self.decoding)}


class BadItem(Exception):
    """One text or picture cannot be used. The message goes into that row's error column."""


def refusal(message: str, advice: str) -> P2pfleetError:
    """Return the error for a model, option or input that the task cannot use."""
    return usage_error(message, advice)


def job_name(kind: str, model: str) -> str:
    """Return the default name of a task's job."""
    return "".join(filter(str.isprintable, f"{kind} {model}"))[:MAX_NAME_CHARS]


def check_decoding(name: str, value: Any, subject: str) -> None:
    """Raise :class:`P2pfleetError` about ``subject`` unless ``value`` suits the option ``name``."""
    low, high, whole = _RANGES[name]
    is_number = isinstance(value, Real) and not isinstance(value, bool)
    if not is_number or not low <= value <= high or (whole and value != int(value)):
        raise refusal(
            f"{subject} cannot be {value!r:.80}.",
            f"Give a {'whole ' if whole else ''}number from {low} to {high:,}.",
        )


def _check_count(option: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, Integral) or int(value) < 1:
        raise refusal(f"{option} cannot be {value!r}.", "Give a whole number from 1 up.")
