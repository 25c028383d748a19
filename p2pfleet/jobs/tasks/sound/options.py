"""The options of ``classify`` and ``embed`` that apply only to sound."""

from __future__ import annotations

from numbers import Real
from typing import TYPE_CHECKING, Protocol

from p2pfleet.core.errors import option, usage_error, uses_keywords

if TYPE_CHECKING:
    from p2pfleet.jobs.tasks.graph import Graph

RATES = range(1_000, 1_000_001)
WINDOW_SAMPLES_MAX = 2**23
_MOST = {"window": 3_600, "overlap": 3_600, "min_score": 1}


class SoundOptions(Protocol):
    """The fields that both tasks have."""

    @property
    def column(self) -> str | None: ...
    @property
    def window(self) -> float | None: ...
    @property
    def overlap(self) -> float: ...
    @property
    def rate(self) -> int | None: ...


def check_sound_options(task: SoundOptions) -> None:
    """Raise :class:`P2pfleetError` for a value that is out of range."""
    if task.rate is not None and task.rate not in RATES:
        raise usage_error(
            f"{option('rate')} cannot be {task.rate!r}.",
            f"Give samples a second, from {RATES[0]:,} to {RATES[-1]:,}.",
        )
    for name, most in _MOST.items():
        value = getattr(task, name, None)
        is_valid = isinstance(value, Real) and 0 <= float(value) <= most
        if (value is not None or name == "overlap") and not (
            is_valid and (value or name != "window")
        ):
            raise usage_error(
                f"{option(name)} cannot be {value!r}.",
                f"Give {'a number' if most == 1 else 'seconds'} between 0 and {most:,}.",
            )


def takes_sound(graph: Graph, task: SoundOptions, *others: str) -> bool:
    """Whether ``graph`` takes sound. Refuse the ``others`` if it does, and else those for sound."""
    first = graph.inputs[0]
    has_tokens = any("ids" in one.name for one in graph.inputs)
    is_sound = first.dtype.kind == "f" and len(first.shape) in (1, 2, 3) and not has_tokens
    for name in others if is_sound else ("rate", *_MOST):
        # On the command line, --window is a term of the job unless the model takes sound.
        if getattr(task, name, None) and (name != "window" or uses_keywords()):
            takes = "sound" if is_sound else "no waveform"
            raise usage_error(f"{graph.name} takes {takes}.", f"Omit {option(name)}.")
    return is_sound
