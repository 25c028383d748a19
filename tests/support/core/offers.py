"""Volunteers' offers to a publisher."""

from __future__ import annotations

from typing import Any

import msgspec

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import Limits, Trust
from p2pfleet.core.model.needs import DEFAULT_ACCEPTS
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.jobs import job_view
from tests.core.bench import Bench
from tests.core.cluster import sign
from tests.core.samples import PAULA, manifest, record

MOST = Limits(2048 * 2**20, 3_600_000, 2048 * 2**20)
ASKED = Limits(512 * 2**20, 60_000, 64 * 2**20)


def offer(available: bool = True, accepts: tuple[str, ...] = DEFAULT_ACCEPTS, **most: int) -> Any:
    return ms.Offer(msgspec.structs.replace(MOST, **most), accepts, available)


def publisher(offers: dict[PeerId, Any], **limits: int) -> tuple[Bench, JobId]:
    """A publisher with one job; a volunteer whose offer is ``None`` has not answered."""
    bench = Bench(PAULA, slots=0)
    for other, made in offers.items():
        bench.tell(ev.PeerConnected(other))
        bench.tell(ev.HelloReceived(other, record(other)))
        if made is not None:
            bench.tell(ev.OfferReceived(other, made))
    asked = msgspec.structs.replace(ASKED, **limits)
    signed = sign(msgspec.structs.replace(manifest(), limits=asked))
    bench.tell(ev.ManifestReceived(PAULA, signed))
    return bench, signed.job


def view(bench: Bench, job: JobId) -> dict[str, Any]:
    return job_view(bench.node, bench.node.jobs[job], bench.now, {})


def causes(bench: Bench, job: JobId) -> dict[str, int]:
    return {one["cause"]: one["count"] for one in view(bench, job)["waiting"]["causes"]}


TENTH = Trust(audit_ppm=100_000)
