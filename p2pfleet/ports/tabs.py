"""The port for browser tabs that execute models (``protocol/tabs.md``). A tab may lie."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

import msgspec

from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.rules.tabs import browser_bytes
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import ModelSignature, RemoteModel, SandboxJob, StoredModel


class TabWork(msgspec.Struct, frozen=True):
    """A job that suits tabs, and whose model has passed admission.

    Attributes:
        read: That of its :class:`StoredModel`, as is ``read_weights``.
        start_loop: For generation, starts the child that runs the decoding loop.
        gpu_bytes: What it may take on the GPU; ``None`` for as much as the tab offers a job.
        adapter: If not empty, it may use only the GPU of this name.
        gpu_only_bytes: If not 0, the tab has no copy on the processor, and the loaded model takes
            at most this memory. The caller checks the results.
    """

    manifest: Manifest
    options: RunOptions
    signature: ModelSignature
    read: Callable[[int, int], bytes]
    read_weights: Callable[[int], bytes] | None = None
    start_loop: Callable[[Limits, RemoteModel], Awaitable[SandboxJob]] | None = None
    gpu_bytes: int | None = None
    adapter: str = ""
    gpu_only_bytes: int = 0

    @property
    def footprint(self) -> int:
        """The most memory that it takes in a node's own browser, in one engine."""
        terms, weights_bytes = self.manifest, self.options.weights_bytes
        return browser_bytes(terms.limits.memory_bytes, terms.model_bytes, weights_bytes)


class GpuAdapter(NamedTuple):
    """A tab's GPU. ``name`` is empty if it has none; a ``software`` one is the processor."""

    name: str
    software: bool


class Unsuited(Exception):
    """A job is not for tabs. The message says why, as in "it is compared exactly"."""


Admit = Callable[[Manifest, RunOptions, tuple[str, ...], StoredModel], Awaitable[TabWork]]
"""Checks a job, given its options, needs and model.

Raises :class:`Unsuited`; or ``ExecutionFault`` or OSError if a later attempt may succeed.
"""


class TabGone(Exception):
    """The tab has closed, or has broken the protocol."""


class TabFigures(NamedTuple):
    """What a visitor ``did``, a sentence on its job's ``progress``, and that as a ``percent``."""

    did: str
    progress: str
    percent: int


class Tab(Protocol):
    """One connection to a tab whose user has pressed Start.

    Attributes:
        address: Its IP address, as far as a trusted proxy told it; empty if unknown.
        browser: A short name for display, such as "Chrome on Android".
        secret: What it presented: a pairing code, what it was told to remember, or nothing.
        memory_bytes: The most that a job may ask for.
        download_bytes: The largest model that its user agreed to.
    """

    address: str
    browser: str
    secret: str
    memory_bytes: int
    download_bytes: int

    @property
    def ready(self) -> bool:
        """Whether it computes now: it is not paused by its battery, and answers within seconds."""
        ...

    @property
    def gpu(self) -> bool:
        """Whether it uses its GPU for the current job."""
        ...

    @property
    def gpu_refusal(self) -> str:
        """Why it has ended the current job's copy on the GPU, if it has."""
        ...

    async def changed(self) -> None:
        """Return when ``ready`` has changed."""
        ...

    def start(self, work: TabWork) -> SandboxJob:
        """Return a child with this model. A tab has one child; an earlier one is killed.

        Its faults never blame the job. ``killed``: the tab closed, froze or paused, or on our own
        order. ``wall``: it was too slow. ``unsuited``: the model or a unit failed there, ran out of
        memory, or gave a malformed output. After any fault the child is dead. Loading a
        decoder raises :class:`Unsuited` if the GPU is wrong or too slow for it.
        """
        ...

    async def adapter(self) -> GpuAdapter:
        """Ask which GPU it would use now. Raises ``ExecutionFault`` if it has closed."""
        ...

    def remember(self, secret: str) -> None:
        """Make the tab present ``secret`` when it reconnects or is reloaded."""
        ...

    def show(self, text: str, state: str = "") -> None:
        """Tell its user why it has no work, under the heading ``state``; no text withdraws that."""
        ...

    def show_figures(self, figures: TabFigures) -> None:
        """Tell its user what it has computed, in place of its own count of items."""
        ...

    async def solve(self, prefix: bytes, point: bytes, bits: int) -> int:
        """Ask for a ``k`` below 2**53 such that SHA-256 of ``prefix`` and the Ed25519 point
        ``point + k * B`` begins with ``bits`` zero bits. The answer is not checked.

        Raises:
            TabGone: It did not answer.
        """
        ...


class TabRefused(Exception):
    """Raised by a handler to dismiss its tab with this message, so that it does not reconnect."""


TabHandler = Callable[[Tab], Awaitable[None]]
"""Uses a tab. It is cancelled when the tab closes, and the connection closes when it returns."""
