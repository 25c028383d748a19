"""Say what a large model needs and who can run it, before it is downloaded or converted.

The command stops only if going on is of no use: this machine cannot hold the model, or no volunteer
online can and the user has yet to choose a precision. A project without volunteers gets a warning.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from p2pfleet.config.machine_share import share_of
from p2pfleet.convert.footprint import MIB, Footprint
from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.memory import SMALL_CACHE_BYTES
from p2pfleet.core.model.needs import GENERATION, IN_PLACE, STATES, WEIGHTS
from p2pfleet.evidence.report.markup import span
from p2pfleet.models.reading import MAX_FOLDED_BYTES
from p2pfleet.ports.replies.jobs import Capacity
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.system import HAS_NAMESPACES, usable_memory

LARGE_BYTES: Final = 10**9
USUAL_MACHINE_MB: Final = 15_600
"""The usable memory of a machine with 16 GB."""


class _Machine(NamedTuple):
    """A limit on memory, and whether packed weights count ``once`` against it."""

    limit_bytes: int
    once: bool

    def holds(self, model: Footprint, precision: str = "") -> bool:
        return model.unit_bytes(precision, self.once) <= self.limit_bytes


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
        needs += [IN_PLACE] if _rows(model) else []
        needs += [STATES] if model.needs_states else []
        found = None
        if self.ask is not None:
            found = self.ask({"needs": needs, "model_bytes": model.weights_bytes})
        self.tell((), [_needs(model), *(() if found is None else _network(model, found))])
        limits = [] if found is None else _volunteers(found)
        online = bool(limits)
        if found is not None and not online:
            limits = [_Machine(share_of(1, USUAL_MACHINE_MB).memory_mb * MIB, once=True)]
        most = usable_memory().total * 3 // 4  # as in the trial, on an idle machine
        own, name = _Machine(most, HAS_NAMESPACES), _name(model)
        better = _better(model, limits, own)
        choices = (
            f"{option('precision', one)} ({_gb(model.smaller[one])} to send, {_memory(model, one)})"
            for one in better
        )
        remedy = f"Use {' or '.join(choices)}." if better else "Choose a smaller model."
        if not better and own.holds(model._replace(tokens=0)):
            remedy = "Choose a smaller model, or shorten the rows."
        if not own.holds(model) and self.request.limits.memory_mb is None:
            raise usage_error(
                f"{name} needs about {_memory(model)}{_rows(model)}, and this machine, which "
                f"tries the model and checks the results, can give {_gb(most)}.",
                remedy,
            )
        if _enough(limits, model):
            return
        able = _holders(limits, model)
        unit = max(model.unit_bytes(once=one.once) for one in limits)
        who = "a volunteer with 16 GB and the default settings cannot"
        if online:
            who = f"only {able} of the volunteers online can" if able else "no volunteer online can"
        problem = f"{who} hold {name}{_rows(model)}"
        owners = f"Volunteers allow it with memory_mb = {-(-unit // MIB)} in node.toml."
        if online and not able and better and model.precision is None and not self.patient:
            raise P2pfleetError(
                f"{problem}.",
                f"{remedy} To go on all the same, add {option('precision', 'float32')}. {owners}",
            )
        self.tell([f"{problem}. {remedy} {owners}" if better else f"{problem}. {owners}"], ())


def _volunteers(found: Capacity) -> list[_Machine]:
    once = found.get("one_copy_mb", [])
    others = (Counter(found["memory_mb"]) - Counter(once)).elements()
    return [_Machine(mb * MIB, True) for mb in once] + [_Machine(mb * MIB, False) for mb in others]


def _holders(limits: Sequence[_Machine], model: Footprint, precision: str = "") -> int:
    return sum(one.holds(model, precision) for one in limits)


def _enough(limits: Sequence[_Machine], model: Footprint, precision: str = "") -> bool:
    """Whether half of the volunteers hold a unit, and two, for a quorum, if there are so many."""
    return _holders(limits, model, precision) >= max(len(limits) / 2, min(2, len(limits)))


def _better(model: Footprint, limits: Sequence[_Machine], own: _Machine) -> list[str]:
    """Return the lower precisions that fit here and on enough volunteers, or else on more."""
    now = _holders(limits, model) if own.holds(model) else -1
    fitting = (one for one in model.smaller if own.holds(model, one))
    more = [one for one in fitting if _holders(limits, model, one) > now]
    return [one for one in more if _enough(limits, model, one)] or more


def _memory(model: Footprint, precision: str = "") -> str:
    once, twice = (_gb(model.unit_bytes(precision, one)) for one in (True, False))
    return f"{once} of memory" + ("" if once == twice else f" on Linux and {twice} elsewhere")


def _rows(model: Footprint) -> str:
    is_long = model.token_bytes * model.tokens > SMALL_CACHE_BYTES
    return f" for rows of about {round(model.tokens, -2):,} tokens" if is_long else ""


def _name(model: Footprint) -> str:
    precision = model.precision or ("float32" if model.converts or model.smaller else "")
    return f"{model.spec} at {precision}" if precision else model.spec


def _needs(model: Footprint) -> str:
    download = f"a download of {_gb(model.download_bytes)}, " if model.download_bytes else ""
    return (
        f"{_name(model)} needs {download}{_gb(model.disk_bytes)} of disk and, on each machine that "
        f"runs it including this one, about {_memory(model)}{_rows(model)}"
    )


def _network(model: Footprint, found: Capacity) -> list[str]:
    able = _holders(_volunteers(found), model)
    who = f"{able} of the {found['connected']} volunteers online can run it"
    line = f"{found['upload_mbit']:g} Mbit/s ({found['source']})"
    time = span(max(60, round(found["model_seconds"] / 60) * 60))
    return [
        who if found["connected"] else "no volunteer is online",
        f"sending its {_gb(model.weights_bytes)} to volunteers takes about {time} at {line}",
    ]


def _gb(size: int) -> str:
    return f"{size / 1e9:.1f} GB"
