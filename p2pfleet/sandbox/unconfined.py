"""The unconfined back end: ordinary child processes, for systems without the Linux sandbox.

For own and trusted models only: one that breaks out of onnxruntime can read the user's files
and reach the network. Each job still gets its own process, the same admission rules and session
options, validated replies, and limits on wall time, CPU time and memory. Children share no weights.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Annotated, Final

import trio
from msgspec import Meta

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.capability import Capability, Grade, RuntimeVersion
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.memory import CacheSize
from p2pfleet.core.model.needs import EVERY_NEED
from p2pfleet.ports.sandbox import Backend, Sandbox, SandboxProperty, SandboxReport
from p2pfleet.sandbox.config import (
    ENGINE_SINCE,
    SandboxConfig,
    is_free_text,
    most_threads,
    with_threads,
)
from p2pfleet.sandbox.interpreter import INSTALL_ADVICE
from p2pfleet.sandbox.job import ChildJob
from p2pfleet.sandbox.piped_child import start_child
from p2pfleet.sandbox.piped_children import PipedChildren, probe_child
from p2pfleet.sandbox.watched_job import WATCH_MS
from p2pfleet.sandbox.weights import ReadBlob
from p2pfleet.system import HAS_NAMESPACES
from p2pfleet.system.signals import CPU_TIMER

_WATCHED: Final = f"checked by the node every {WATCH_MS} ms"
_Probed = tuple[Annotated[bytes, Meta(min_length=32, max_length=32)], RuntimeVersion]


@asynccontextmanager
async def open_unconfined(
    config: SandboxConfig | None = None, read: ReadBlob | None = None
) -> AsyncIterator[UnconfinedSandbox]:
    """An executor that confines nothing; on leaving, every child is gone.

    ``read`` gives the blobs of weights, of which each child gets a copy.

    Raises :class:`P2pfleetError` if onnxruntime cannot be run in a process of its own.
    """
    config = config or SandboxConfig()
    report = await _probe(config.start_wall_ms)
    async with aclosing(UnconfinedSandbox(config, report, read)) as sandbox:
        yield sandbox


UNCONFINED = Backend(
    name="unconfined",
    engine="onnxruntime on the CPU, one thread per slot",
    confinement="an ordinary process per job",
    limits=(
        SandboxProperty("wall limit", True, "enforced by the node"),
        SandboxProperty("CPU limit", True, "a process timer" if CPU_TIMER else _WATCHED),
        SandboxProperty("memory limit", True, "RLIMIT_DATA" if HAS_NAMESPACES else _WATCHED),
    ),
    accepts=EVERY_NEED,
    since=ENGINE_SINCE,
    open=open_unconfined,
)


class UnconfinedSandbox(Sandbox):
    """Starts children and keeps count of them. Use it through :func:`open_unconfined`."""

    def __init__(
        self, config: SandboxConfig, report: SandboxReport, read: ReadBlob | None = None
    ) -> None:
        self._read = read
        self._config = config
        self._report = report
        self._children = PipedChildren(config, read)

    @property
    def report(self) -> SandboxReport:
        """What it is worth: see the port."""
        return self._report

    @property
    def children(self) -> int:
        """How many children are alive, as far as is known."""
        return len(self._children)

    def sibling(self, config: SandboxConfig) -> UnconfinedSandbox:
        """Return an executor with other settings and the same report; the caller closes it."""
        return UnconfinedSandbox(config, self._report, self._read)

    async def start(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> ChildJob:
        """Start a child that will be given the model; see the port."""
        return await self.start_threaded(1, model, limits, options)

    def most_threads(self, model: bytes, options: RunOptions) -> int:
        """Return how many threads a child may have; see the port."""
        return most_threads(model, options)

    async def free_text_cache(
        self, model: bytes, limits: Limits, options: RunOptions
    ) -> CacheSize | None:
        """Read the size of the cache from the graph, which is a trusted one; see the port."""
        from p2pfleet.sandbox.inside.generation.cache_size import cache_size  # it needs numpy

        if not is_free_text(model, options):
            return None
        return CacheSize(*await trio.to_thread.run_sync(cache_size, model))

    async def start_threaded(
        self, threads: int, model: bytes, limits: Limits, options: RunOptions
    ) -> ChildJob:
        """Start a child that computes on ``threads`` threads; see the port."""
        terms = with_threads(self._config.terms(limits, len(model), options), threads)
        return await self._children.start(start_child, terms, model, options)

    async def aclose(self) -> None:
        """End every child; returns when they are gone. Idempotent."""
        await self._children.aclose()


async def _probe(wall_ms: int) -> SandboxReport:
    """Run the numeric probe suite in a child."""
    try:
        return _report(*await probe_child(start_child, _Probed, wall_ms))
    except OSError as error:
        text = f"onnxruntime does not run on this machine: {error}."
        raise P2pfleetError(text, INSTALL_ADVICE) from None


def _report(numeric_class: bytes, version: str) -> SandboxReport:
    grade: Grade = "none" if HAS_NAMESPACES else "C"
    return SandboxReport(
        capability=Capability(grade, numeric_class, version),
        properties=(
            SandboxProperty("processes", True, "one process per job; a crash affects no other job"),
            *UNCONFINED.limits,
            SandboxProperty("no files", False, "a model that escapes can access the user's files"),
            SandboxProperty("no network", False, "a model that escapes can access the network"),
        ),
        reason="Models run in ordinary processes here: only onnxruntime keeps them from this "
        "user's files and the network.",
        advice="Run only models that you trust. A volunteer computes for strangers in a browser, "
        "unless node.toml has browser = false.",
        backend=UNCONFINED,
    )
