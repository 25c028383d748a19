"""Measure a publisher's uploads: how much of each job's model has left, and the line's rate."""

import logging
import math
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Annotated, Final, Protocol

import msgspec
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import Cid, JobId
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.replies.jobs import JobView, UploadView
from p2pfleet.ports.traffic import Progress, TrafficLimit

log = logging.getLogger(__name__)

LINE_FILE: Final = "line.json"
ASSUMED_MBIT: Final = 20.0
"""The upload of a home line, which estimates use until one is measured."""
WARM_UP_S: Final = 1.0
"""An upload's first bytes only fill socket buffers, so they would overstate the rate."""
WINDOW_S: Final = 4.0
SATURATED: Final = 0.5
"""The line set the pace of a window if transfers were blocked on it for this share of the time."""
LEAST_BYTES: Final = 64 * 1024
"""Less than this may be only messages, which are sent during a stalled transfer too."""
FRESH_MS: Final = 3_600_000
"""For this long a rate is only raised: a slower window more likely means a slow reader."""
BUSY_TRANSFERS: Final = 3
QUIET_MS: Final = 10_000
"""A model's upload counts as active for this long after its last progress."""


class LineRate(msgspec.Struct, frozen=True):
    """The upload that own jobs have reached, in 10^6 bit/s (0: never measured), and when."""

    upload_mbit: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    measured_ms: Annotated[int, msgspec.Meta(ge=0, le=2**44)] = 0


class LineStore(Protocol):
    """Keeps the rate across restarts. Both methods block, and raise :class:`P2pfleetError`."""

    def load(self) -> LineRate: ...

    def save(self, value: LineRate) -> None: ...


@dataclass(eq=False)
class _Transfer:
    jobs: list[JobId]
    left: int


@dataclass
class _Model:
    sent: int = 0
    reported: int = 0
    reported_ms: float = -math.inf


class UploadMeter(TrafficLimit):
    """Observes the blobs that a node serves, and passes every call on to ``limit``.

    It needs nothing from the downloader, so it works with every release.

    Args:
        models: Returns the blobs of the model of each open own job.
    """

    def __init__(
        self,
        limit: TrafficLimit,
        models: Callable[[], Mapping[JobId, Collection[Cid]]],
        store: LineStore,
        clock: Clock,
    ) -> None:
        self._limit, self._own_models, self._store, self._clock = limit, models, store, clock
        self._lock = threading.Lock()
        self._open: list[_Transfer] = []
        self._models: dict[JobId, _Model] = {}
        self._began = trio.Event()
        self._sent = self._busy_ms = self._since_ms = 0

    @property
    def offline(self) -> bool:
        return self._limit.offline

    def may_connect(self) -> bool:
        return self._limit.may_connect()

    async def changed(self) -> None:
        await self._limit.changed()

    def count(self, wire_bytes: int) -> None:
        self._limit.count(wire_bytes)

    def check(self, length: int) -> None:
        self._limit.check(length)

    def promise(self, outputs: Mapping[Cid, int]) -> None:
        self._limit.promise(outputs)

    def sending(self, length: int) -> None:
        """Share written bytes among the open transfers, since a socket does not know its blob."""
        with self._lock:
            self._sent += length
            for transfer in self._open:
                self._advance(transfer, length // len(self._open))

    @contextmanager
    def reserve(self, length: int, served: Cid | None = None) -> Iterator[Progress]:
        """See the port. With ``served``, call it in the event loop."""
        with self._limit.reserve(length, served) as progress:
            if served is None or not (own := self._own_models()):
                yield progress
                return
            transfer = _Transfer([job for job, blobs in own.items() if served in blobs], length)
            with self._lock:
                self._models = {job: self._models.get(job) or _Model() for job in own}
                self._tick()
                self._open.append(transfer)
            self._began.set()
            rest = 0
            try:
                yield progress
                rest = length
            finally:
                with self._lock:
                    self._advance(transfer, rest)
                    self._tick()
                    self._open.remove(transfer)

    def _advance(self, transfer: _Transfer, length: int) -> None:
        length = min(length, transfer.left)
        transfer.left -= length
        for model in filter(None, map(self._models.get, transfer.jobs)):
            model.sent += length
            if model.sent >= model.reported + LEAST_BYTES:
                model.reported, model.reported_ms = model.sent, self._clock.monotonic_ms()

    def _tick(self) -> None:
        now = self._clock.monotonic_ms()
        if self._open:
            self._busy_ms += now - self._since_ms
        self._since_ms = now

    def is_busy(self, job: JobId) -> bool:
        """Whether a job is an own one, and more blobs are sent than one peer may fetch at once."""
        return job in self._models and len(self._open) >= BUSY_TRANSFERS

    def is_active(self, job: JobId) -> bool:
        """Whether an own job's upload has lately made progress."""
        model = self._models.get(job) or _Model()
        return self._clock.monotonic_ms() - model.reported_ms < QUIET_MS

    def view(self, job: JobId, model_bytes: int, hosted_bytes: int = 0) -> UploadView:
        """Describe the upload of an open own job's model, and of ``hosted_bytes`` of inputs."""
        model, active = self._models.get(job) or _Model(), self.is_active(job)
        if model.sent >= model_bytes + hosted_bytes:  # a pause is then most likely the end
            active = active and any(job in one.jobs for one in self._open)
        sent, size = f"{model.reported / 1e6:,.1f} MB", f"{model_bytes / 1e6:,.1f} MB"
        summary = f"sending the model to volunteers ({sent} sent; a copy has {size})"
        if hosted_bytes:
            most = f"{(model_bytes + hosted_bytes) / 1e6:,.1f} MB"
            summary = f"sending the model and inputs ({sent} sent; a copy has {most})"
        return {
            "model_bytes": model_bytes,
            "sent_bytes": model.reported,
            "summary": summary if active else "",
        }

    def rate(self) -> LineRate:
        """Return the remembered rate; a damaged file counts as none. Blocks."""
        try:
            return self._store.load()
        except P2pfleetError as error:
            log.warning("the measured upload rate is lost: %s", error)
            return LineRate()

    async def run(self) -> None:
        """Measure and remember the line's rate while blobs are served, until cancelled."""
        while True:
            await self._began.wait()
            await self._measure(WARM_UP_S, may_saturate=False)
            while self._began.is_set() or self._open:
                self._began = trio.Event()
                await self._measure(WINDOW_S, may_saturate=True)

    def _counters(self) -> tuple[int, int, int]:
        with self._lock:
            self._tick()
            return self._sent, self._busy_ms, self._since_ms

    async def _measure(self, seconds: float, may_saturate: bool) -> None:
        before = self._counters()
        await trio.sleep(seconds)
        sent, busy_ms, took_ms = (b - a for a, b in zip(before, self._counters(), strict=True))
        if sent >= LEAST_BYTES and 0 < took_ms < 2000 * seconds:  # else the machine slept
            saturated = may_saturate and busy_ms >= SATURATED * took_ms
            await trio.to_thread.run_sync(self._remember, sent / took_ms / 125, saturated)

    def _remember(self, mbit: float, saturated: bool) -> None:
        known, now = self.rate(), self._clock.wall_ms()
        if saturated:
            better = mbit > known.upload_mbit or not 0 <= now - known.measured_ms < FRESH_MS
        else:  # a lower bound, which socket buffers inflate
            better = mbit > 3 * max(known.upload_mbit, ASSUMED_MBIT)
        if better:
            try:
                self._store.save(LineRate(float(f"{mbit:.3g}"), now))
            except P2pfleetError as error:
                log.warning("cannot save the measured upload rate: %s", error)


def with_upload(job: JobView, upload: UploadView) -> JobView:
    """Add ``upload`` to a view. It becomes the reason if enough volunteers are on their way."""
    waiting, reason = job["waiting"], job["reason"]
    if waiting and waiting["able"] >= waiting["needed"] and reason == waiting["summary"]:
        reason = upload["summary"] or reason
    return {**job, "upload": upload, "reason": reason}
