"""Say what a large model needs and who can run it, before it is downloaded or converted.

The command stops only if going on is of no use: this machine cannot hold the model, or no volunteer
online can and the user has yet to choose a precision. A project without volunteers gets a warning.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from p2pfleet.adapters.models.reading import MAX_FOLDED_BYTES
from p2pfleet.config.machine_share import share_of
from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.needs import GENERATION, WEIGHTS
from p2pfleet.jobs.convert.footprint import MIB, Footprint
from p2pfleet.jobs.report.markup import span
from p2pfleet.jobs.submit.request import SubmitRequest
from p2pfleet.runtime.replies.jobs import Capacity
from p2pfleet.system import usable_memory

LARGE_BYTES: Final = 10**9
USUAL_MACHINE_MB: Final = 15_600
"""The usable memory of a machine with 16 GB."""


@dataclass(frozen=True)
class Preflight:
    """The check of one command, for ``Converter.announce``.

    Attributes:
        request: The job's terms.
        ask: Calls the node's method ``capacity``; ``None`` if only this machine computes.
        tell: Shows warnings and notes at once.
        patient: The user waits for volunteers without a limit.
    """

    request: SubmitRequest
    ask: Callable[[dict[str, Any]], Capacity] | None
    tell: Callable[[Sequence[str], Sequence[str]], None]
    patient: bool = False

    def __call__(self, model: Footprint) -> None:
        """Describe a large ``model``. Raises :class:`P2pfleetError` if it is of no use."""
        if max(model.download_bytes, (model.weights_bytes if model.converts else 0)) < LARGE_BYTES:
            return
        needs = [GENERATION] if model.generates else []
        needs += [WEIGHTS] if model.generates or model.weights_bytes > MAX_FOLDED_BYTES else []
        found = None
        if self.ask is not None:
            found = self.ask({"needs": needs, "model_bytes": model.weights_bytes})
        self.tell((), [_needs(model), *(() if found is None else _network(model, found))])
        limits = [] if found is None else [mb * MIB for mb in found["memory_mb"]]
        online = bool(limits)
        if found is not None and not online:
            limits = [share_of(1, USUAL_MACHINE_MB).memory_mb * MIB]
        most = usable_memory().total * 3 // 4  # as in the trial, on an idle machine
        unit, name = model.unit_bytes(), _name(model)
        better = _better(model, limits, most)
        choices = (
            f"{option('precision', one)} ({_gb(model.smaller[one])} to send, "
            f"{_gb(model.unit_bytes(one))} of memory)"
            for one in better
        )
        remedy = f"Use {' or '.join(choices)}." if better else "Choose a smaller model."
        if unit > most and self.request.memory_mb is None:
            raise usage_error(
                f"{name} needs about {_gb(unit)} of memory, and this machine, which tries the "
                f"model and checks the results, can give {_gb(most)}.",
                remedy,
            )
        if _enough(limits, unit):
            return
        able = _holders(limits, unit)
        who = "a volunteer with 16 GB and the default settings cannot"
        if online:
            who = f"only {able} of the volunteers online can" if able else "no volunteer online can"
        problem = f"{who} hold {name}"
        owners = f"Volunteers allow it with memory_mb = {-(-unit // MIB)} in node.toml."
        if online and not able and better and model.precision is None and not self.patient:
            raise P2pfleetError(
                f"{problem}.",
                f"{remedy} To go on all the same, add {option('precision', 'float32')}. {owners}",
            )
        self.tell([f"{problem}. {remedy} {owners}" if better else f"{problem}. {owners}"], ())


def _holders(limits: Sequence[int], unit_bytes: int) -> int:
    return sum(limit >= unit_bytes for limit in limits)


def _enough(limits: Sequence[int], unit_bytes: int) -> bool:
    """Whether half of the volunteers hold a unit, and two, for a quorum, if there are so many."""
    return _holders(limits, unit_bytes) >= max(len(limits) / 2, min(2, len(limits)))


def _better(model: Footprint, limits: Sequence[int], most: int) -> list[str]:
    """Return the lower precisions that fit here and on enough volunteers, or else on more."""
    units = {one: model.unit_bytes(one) for one in model.smaller if model.unit_bytes(one) <= most}
    now = _holders(limits, model.unit_bytes()) if model.unit_bytes() <= most else -1
    more = [one for one, unit in units.items() if _holders(limits, unit) > now]
    return [one for one in more if _enough(limits, units[one])] or more


def _name(model: Footprint) -> str:
    precision = model.precision or ("float32" if model.converts or model.smaller else "")
    return f"{model.spec} at {precision}" if precision else model.spec


def _needs(model: Footprint) -> str:
    download = f"a download of {_gb(model.download_bytes)}, " if model.download_bytes else ""
    return (
        f"{_name(model)} needs {download}{_gb(model.disk_bytes)} of disk and about "
        f"{_gb(model.unit_bytes())} of memory on each machine that runs it, including this one"
    )


def _network(model: Footprint, found: Capacity) -> list[str]:
    able = _holders([mb * MIB for mb in found["memory_mb"]], model.unit_bytes())
    who = f"{able} of the {found['connected']} volunteers online can run it"
    line = f"{found['upload_mbit']:g} Mbit/s ({found['source']})"
    time = span(max(60, round(found["model_seconds"] / 60) * 60))
    return [
        who if found["connected"] else "no volunteer is online",
        f"sending its {_gb(model.weights_bytes)} to volunteers takes about {time} at {line}",
    ]


def _gb(size: int) -> str:
    return f"{size / 1e9:.1f} GB"
