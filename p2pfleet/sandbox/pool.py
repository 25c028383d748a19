"""The Linux back end: a fork server and its locked-down children."""

import io
import logging
import os
from collections import deque
from collections.abc import AsyncIterator, Hashable
from contextlib import ExitStack, aclosing, asynccontextmanager
from typing import BinaryIO, NamedTuple, cast

import msgspec
import psutil
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.memory import ONE_COPY, UNSHARED, CacheSize, Family, Sharing
from p2pfleet.core.model.needs import EVERY_NEED
from p2pfleet.ports.sandbox import (
    Backend,
    ExecutionFault,
    ModelSignature,
    RemoteModel,
    Sandbox,
    SandboxProperty,
    SandboxReport,
    StoredModel,
)
from p2pfleet.sandbox.arena import read_only_model
from p2pfleet.sandbox.config import (
    ENGINE,
    ENGINE_SINCE,
    SandboxConfig,
    is_free_text,
    most_threads,
    with_threads,
)
from p2pfleet.sandbox.fork_server import (
    ForkFailed,
    ForkServer,
    Namespaces,
    ServerGone,
    ServerStarved,
)
from p2pfleet.sandbox.forked_child import ForkedChild
from p2pfleet.sandbox.grading import Denial, ProbeReport, grade
from p2pfleet.sandbox.images import Images, with_image
from p2pfleet.sandbox.inside.terms import BLOCK, ChildLimits
from p2pfleet.sandbox.interpreter import INSTALL_ADVICE
from p2pfleet.sandbox.job import ChildJob
from p2pfleet.sandbox.weights import Blobs, LocateBlob, ReadBlob, SharedWeights
from p2pfleet.system import HAS_NAMESPACES, usable_memory

logger = logging.getLogger(__name__)

_STARTS = 5
_STARTS_WITHIN_SECONDS = 60
_FORK_ATTEMPTS = 2
_SELF_TESTS = 3
_SURVEY_BYTES = 256 * 2**20
"""The private memory of the child that surveys a model, which has at most an eighth of that."""
_LEAST_OWN_BYTES = 32 * 2**20


class Ungraded(P2pfleetError):
    """The machine was too busy for the self-test, so the sandbox's grade is not known."""

    def __init__(self, reason: object) -> None:
        super().__init__(
            f"The sandbox's self-test did not finish in {_SELF_TESTS} tries ({reason}), so no "
            "model was run.",
            "This machine lacks processor time, memory or another resource. Close other programs, "
            "and try again.",
        )


@asynccontextmanager
async def open_sandbox(
    config: SandboxConfig | None = None,
    read: ReadBlob | None = None,
    locate: LocateBlob | None = None,
) -> AsyncIterator[SandboxPool]:
    """A sandbox whose fork server is warm; on leaving, every child and the server are gone.

    It has tried to break out of itself, and tells in its ``report`` how strong it is; if it does
    not hold (grade none) it is open all the same, but starts no child. Raises
    :class:`P2pfleetError` if there can be no sandbox on this machine, and :class:`Ungraded` if the
    test does not finish. ``read`` gives the blobs of weights, and ``locate`` their files.
    """
    if not LINUX.available:
        raise P2pfleetError(
            "The native sandbox needs Linux.",
            "Elsewhere, 'p2pfleet run' computes for strangers in a browser.",
        )
    weights = SharedWeights(read, locate)
    async with aclosing(SandboxPool(config or SandboxConfig(), weights)) as pool:
        try:
            await pool.open()
        except ServerStarved as error:
            raise Ungraded(error) from error
        except ServerGone as error:
            raise P2pfleetError(f"The sandbox does not start: {error}.", INSTALL_ADVICE) from error
        yield pool


LINUX = Backend(
    name="linux",
    engine=ENGINE,
    confinement="a system call filter; Landlock and namespaces where the kernel allows them",
    limits=(
        SandboxProperty("wall limit", True, "enforced by the node"),
        SandboxProperty("CPU limit", True, "a process timer and RLIMIT_CPU"),
        SandboxProperty("memory limit", True, "RLIMIT_DATA and RLIMIT_AS"),
    ),
    accepts=EVERY_NEED | {ONE_COPY},
    since=ENGINE_SINCE,
    available=HAS_NAMESPACES,
    open=open_sandbox,
)


class _Survey(NamedTuple):
    packed_bytes: int
    cache: CacheSize
    visible: bool  # whether the node sees a child's memory


class SandboxPool(Sandbox):
    """Starts children and keeps count of them. Use it through :func:`open_sandbox`."""

    def __init__(self, config: SandboxConfig, weights: SharedWeights | None = None) -> None:
        self._config = config
        self._weights = weights or SharedWeights()
        self._images = Images()
        self._server: ForkServer | None = None
        self._starting = trio.Lock()
        self._surveying = trio.Lock()
        self._last_survey: dict[Hashable, _Survey] = {}
        self._starts: deque[float] = deque(maxlen=_STARTS)
        self._jobs: set[ChildJob] = set()
        self._closed = False
        self._namespaces: Namespaces = "probe" if config.user_namespaces else "no"
        self._report: SandboxReport | None = None

    @property
    def report(self) -> SandboxReport:
        """What it showed of itself when it was opened; see the port."""
        assert self._report is not None, "open_sandbox opens it first"
        return self._report

    @property
    def server_pid(self) -> int | None:
        """The process id of the fork server, while it runs."""
        return self._server.pid if self._server is not None and self._server.alive else None

    @property
    def children(self) -> int:
        """How many children are alive, as far as is known."""
        return len(self._jobs)

    async def start(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> ChildJob:
        """A child that holds the model, unread; see the port."""
        return await self.start_in(None, model, limits, options)

    async def start_in(
        self, family: Hashable | None, model: bytes, limits: Limits, options: RunOptions = PLAIN
    ) -> ChildJob:
        """Start a child that merges its packed weights with its family's; see the port."""
        return await self.start_threaded_in(family, 1, model, limits, options)

    def most_threads(self, model: bytes, options: RunOptions) -> int:
        """Return how many threads a child may have; see the port."""
        return most_threads(model, options)

    async def start_threaded(
        self, threads: int, model: bytes, limits: Limits, options: RunOptions
    ) -> ChildJob:
        """Start a child that computes on ``threads`` threads; see the port."""
        return await self.start_threaded_in(None, threads, model, limits, options)

    async def start_threaded_in(
        self,
        family: Hashable | None,
        threads: int,
        model: bytes,
        limits: Limits,
        options: RunOptions,
    ) -> ChildJob:
        """Start a child with threads in a family; see the port."""
        packed_bytes = family.sharing.packed_bytes if isinstance(family, Family) else 0
        terms = with_threads(self._beside(packed_bytes).terms(limits, len(model), options), threads)
        if isinstance(family, Family):
            if terms.memory_bytes - packed_bytes < _LEAST_OWN_BYTES:
                raise ExecutionFault("memory", "the model needs more memory than its limit")
            terms = terms._replace(packed_bytes=packed_bytes)
        if family is not None:
            terms = with_image(terms)
        job, child = await self._start(family, model, terms, options.weights)
        if isinstance(family, Family):
            child.watch(terms.memory_bytes - terms.packed_bytes)
            job.shares = True
        return job

    def _beside(self, packed_bytes: int) -> SandboxConfig:
        """Return the caps for a family, whose packed weights take the place of others."""
        most = self._config.memory_bytes + packed_bytes
        return msgspec.structs.replace(self._config, memory_bytes=most)

    async def sharing(self, model: bytes, limits: Limits, options: RunOptions) -> Sharing:
        """Have a child read from the graph how much of the weights is packed; see the port."""
        if not options.weights or len(model) > _SURVEY_BYTES // 8:
            return UNSHARED
        try:
            terms = self._beside(options.weights_bytes).terms(limits, len(model), options)
            room = terms.memory_bytes - _LEAST_OWN_BYTES
            packed_bytes, _, visible = await self._survey(model, terms)
        except ExecutionFault:
            return UNSHARED
        # p2pfleet's systemd unit hides children from the node, and limits the memory of all.
        if room < 0 or not (visible or usable_memory().total < psutil.virtual_memory().total):
            return UNSHARED
        once = 0 < packed_bytes <= room and await self._weights.has_files(options.weights)
        return Sharing(options.weights_bytes, packed_bytes // BLOCK * BLOCK if once else 0)

    async def free_text_cache(
        self, model: bytes, limits: Limits, options: RunOptions
    ) -> CacheSize | None:
        """Have a child read the size of the cache from the graph; see the port."""
        if not is_free_text(model, options) or len(model) > _SURVEY_BYTES // 8:
            return None
        try:
            terms = self._beside(options.weights_bytes).terms(limits, len(model), options)
            return (await self._survey(model, terms)).cache
        except ExecutionFault:
            return None

    async def _survey(self, model: bytes, terms: ChildLimits) -> _Survey:
        digest = await trio.to_thread.run_sync(sha256, model)
        key = digest, terms.weights_bytes, terms.prepack, terms.decoding is None
        async with self._surveying:
            if key not in self._last_survey:
                terms = terms._replace(survey=True, memory_bytes=_SURVEY_BYTES)
                job, child = await self._start(None, model, terms, ())
                try:
                    found = _Survey(*await job.survey(), child.held_bytes() is not None)
                    self._last_survey = {key: found}
                finally:
                    job.kill()
            return self._last_survey[key]

    async def inspect(self, model: StoredModel, limits: Limits) -> ModelSignature:
        """Have a locked-down child map the model's file and admit it; see the port."""
        with await trio.to_thread.run_sync(model.open) as file:
            terms = self._config.inspection_terms(limits, file.tell(), model)
            job, _ = await self._start(None, file, terms, ())
        return await job.inspected()

    async def start_remote(
        self, model: bytes, limits: Limits, options: RunOptions, remote: RemoteModel
    ) -> ChildJob:
        """Start a child that runs only the decoding loop; see the port."""
        terms = self._config.remote_terms(limits, len(model), options, remote)
        job, _ = await self._start(None, model, terms, ())
        job.remote = remote
        return job

    async def _start(
        self, family: Hashable | None, model: bytes | BinaryIO, terms: ChildLimits, weights: Blobs
    ) -> tuple[ChildJob, ForkedChild]:
        if self.report.capability.grade == "none":
            raise ExecutionFault("crash", f"this machine cannot run models: {self.report.reason}")
        with ExitStack() as held:
            shared_fds, loading = [], None
            try:
                if weights:
                    files = terms.packed_bytes > 0
                    if self._config.weights_on_top and not files:  # a copy takes seconds
                        files = await self._weights.has_files(weights)
                    shared_fds += await self._weights.acquire(weights, files, held)
                if not terms.survey:
                    self._weights.free_idle()  # no child is charged for them any more
                if terms.image_bytes:
                    image = self._images.acquire(family, terms, held)
                    shared_fds.append(image.fd)
                    loading = image, held.enter_context(await image.turn())
                if isinstance(model, io.IOBase):
                    model_fd = os.dup(model.fileno())
                else:
                    model_fd = await read_only_model(cast("bytes", model))
            except OSError as error:
                raise ExecutionFault(
                    "crash", f"this machine has no room for it: {error}"
                ) from error
            try:
                child = await self._fork(terms, model_fd, shared_fds)
            finally:
                os.close(model_fd)
            job = ChildJob(child, terms, self._config)
            child.loading, job.shares = loading, loading is not None
            self._jobs.add(job)
            held.callback(self._jobs.remove, job)
            child.held.push(held.pop_all())
        return job, child

    async def open(self) -> None:
        """Start the first server, which finds out what holds. Raises :class:`ServerGone`.

        Later ones are locked down in the same way without asking again.
        """
        findings = await self._first_findings()
        self._namespaces = "yes" if findings.namespaces else "no"
        if findings.network_denied:
            self._namespaces = "except-network"
        self._report = grade(LINUX, findings, Denial.on_this_machine(self._config.user_namespaces))
        capability = self._report.capability
        if capability.grade == "none":
            logger.error("the sandbox failed its self-test: %s", self._report.reason)
            await self.aclose()
        else:
            logger.info(
                "the sandbox passed its self-test: grade %s. %s",
                capability.grade,
                self._report.reason,
            )

    def sibling(self, config: SandboxConfig) -> SandboxPool:
        """Return a pool with other settings and this one's grade; the caller closes it.

        Its fork server starts with its first child.
        """
        pool = SandboxPool(config, self._weights)
        pool._namespaces, pool._report = self._namespaces, self.report
        return pool

    async def _first_findings(self) -> ProbeReport:
        try:
            return await self._self_test()
        except ServerGone as error:
            if self._namespaces == "no" or isinstance(error, ServerStarved):
                raise
            # Allowed in the throw-away fork, perhaps, and yet the server did not survive it.
            logger.warning(
                "the sandbox does not start in namespaces (%s); trying without them", error
            )
            self._namespaces = "no"
            findings = await self._self_test()
            return msgspec.structs.replace(findings, denied=("start", str(error)[:300]))

    async def _self_test(self) -> ProbeReport:
        """Start the first server. Each further try has twice the time, whatever ended the last."""
        self._starts.append(trio.current_time())
        config, failures = self._config, list[ServerGone]()
        while len(failures) < _SELF_TESTS:
            if failures:
                logger.warning("the sandbox did not start (%s); trying again", failures[-1])
                config = msgspec.structs.replace(config, start_wall_ms=2 * config.start_wall_ms)
            try:
                self._server = await ForkServer.start(self._namespaces, config, self_test=True)
                return self._server.findings
            except ServerGone as error:
                failures.append(error)
        # Only a server that failed by itself each time shows something about the machine.
        raise max(reversed(failures), key=lambda error: isinstance(error, ServerStarved))

    async def warm(self) -> ForkServer:
        """The running fork server, started anew if there is none. Raises :class:`ServerGone`."""
        async with self._starting:
            if self._closed:
                raise ServerGone("the sandbox is closed")
            if self._server is not None:
                if self._server.alive:
                    return self._server
                logger.warning("the sandbox's server has ended; starting another")
                await self._server.aclose()
                self._server = None
            now = trio.current_time()
            if len(self._starts) == _STARTS and now - self._starts[0] < _STARTS_WITHIN_SECONDS:
                raise ServerGone(
                    f"it ended {_STARTS} times within {_STARTS_WITHIN_SECONDS} seconds; "
                    "the next attempt has to wait"
                )
            self._starts.append(now)
            self._server = await ForkServer.start(self._namespaces, self._config, self_test=False)
            return self._server

    async def aclose(self) -> None:
        """End every child and the server; returns when they are gone. Idempotent."""
        self._closed = True
        for job in list(self._jobs):
            job.kill()
        self._weights.free_idle()
        with trio.CancelScope(shield=True):
            async with self._starting:
                if self._server is not None:
                    await self._server.aclose()
                    self._server = None

    async def _fork(self, terms: ChildLimits, model_fd: int, shared_fds: list[int]) -> ForkedChild:
        reason = ""
        for _ in range(_FORK_ATTEMPTS):
            try:
                server = await self.warm()
            except ServerGone as error:
                reason = str(error)
                break
            try:
                child = ForkedChild(server, terms)
                await child.fork(model_fd, shared_fds)
                return child
            except ServerGone as error:
                # It may be about to end: only once it is gone can another take its place.
                await server.aclose()
                reason = str(error)
            except (ForkFailed, OSError) as error:
                raise ExecutionFault("crash", f"cannot start a child process: {error}") from error
        raise ExecutionFault("crash", f"the sandbox does not start: {reason}")
