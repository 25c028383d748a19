"""A node that meets many keys and jobs."""

from __future__ import annotations

from typing import Any

import msgspec

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId, PeerId, cid_of
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, frames
from tests.core.samples import (
    ALICE,
    BOB,
    CONSENT,
    NETWORK,
    WALL_MS,
    manifest,
    peer,
    received,
    seal,
    unseal,
)

HOUR_MS = 3_600_000


def full(bench: Bench, job: JobId, shares: dict[JobId, float]) -> list[Any]:
    """Report a full quota, of which jobs hold these ``shares``."""
    held = tuple((one, int(2 * bench.node.model_bytes * shares[one])) for one in shares)
    return bench.tell(ev.QuotaReached(job, held, lost_output=True))


def keys(count: int, name: str = "key") -> list[PeerId]:
    return [peer(f"{name} {number}") for number in range(count)]


def announce(bench: Bench, publisher: PeerId, name: str = "job", **changes: Any) -> JobId:
    body = msgspec.structs.replace(manifest(publisher=publisher, name=name), **changes)
    job = unseal(seal(body))
    bench.tell(ev.ManifestReceived(BOB, job))
    return JobId(job.job)


def work(bench: Bench, job: JobId) -> JobId:
    """Open a job and let the node sign its first claim."""
    bench.tell(ev.JobOpened(job))
    bench.wait(100)
    return job


def close(bench: Bench, job: JobId) -> None:
    publisher = bench.node.jobs[job].manifest.publisher
    bench.tell(received(BOB, seal(ms.Closure(NETWORK, job, publisher, True, WALL_MS))))


def assert_numbers_unique(bench: Bench) -> None:
    signed = [one.frame for one in frames(bench, ALICE).values()]
    assert len({(one.job, one.incarnation, one.sequence) for one in signed}) == len(signed)


def disk(*trusted: PeerId) -> Bench:
    """A volunteer with room for 1,000 bytes of models."""
    bench = Bench(consent=msgspec.structs.replace(CONSENT, trusted=trusted))
    bench.node.model_bytes = 1_000
    bench.meet(BOB)
    return bench


def offer(bench: Bench, publisher: PeerId, length: int, name: str = "job") -> JobId:
    model = cid_of(publisher + name.encode())
    sizes = {"model_bytes": length, "table_bytes": length}
    return announce(bench, publisher, name, model=model, table=model, **sizes)


def deliver(bench: Bench, job: JobId) -> list[Any]:
    """Deliver the model if the node asks for it."""
    volunteer = bench.node.jobs[job].volunteer
    return bench.tell(ev.JobOpened(job)) if volunteer is not None and volunteer.opening else []


def joined(bench: Bench) -> list[JobId]:
    return [job.id for job in bench.node.jobs.values() if job.joined]
