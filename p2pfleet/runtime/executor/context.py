"""What the pipelines of an executor share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from p2pfleet.core.model.ids import PeerId
from p2pfleet.ports.bulk import Packs
from p2pfleet.runtime.executor.batcher import Start
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.output_writer import OutputWriter, SetAside, Submit
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from p2pfleet.runtime.power.metering import Metering

Falsify = Callable[[bytes], bytes]
"""How a testnet's liar alters an output bundle before voting for it."""
Outdated = Callable[[PeerId | None], str]


@dataclass(frozen=True)
class PipelineContext:
    """The executor's services. ``falsify`` and ``slow_s`` are for testnets.

    ``outdated`` says why the tabs' engine is too old for a publisher's jobs, if it is. Visitors
    trust no publisher, and ask with ``None``.
    """

    start: Start
    submit: Submit
    packs: Packs
    children: WorkerPool
    governor: Governor
    writer: OutputWriter
    set_aside: SetAside
    metering: Metering | None
    falsify: Falsify | None
    slow_s: float
    project: bytes = b""
    own: bool = False
    outdated: Outdated = lambda publisher: ""
