"""Check a scenario's job in the publisher's store after all processes exit."""

from collections.abc import Iterable, Sequence
from contextlib import closing

import msgspec

from p2pfleet.core.model.ids import PeerId, parse_job, parse_peer
from p2pfleet.core.wire.messages import Claim, Commit, Failure, Frame, Release
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.runtime.power.execution_log import read_executions
from p2pfleet.testnet.scenarios import departures
from p2pfleet.testnet.scenarios.commutes import Trip
from p2pfleet.testnet.scenarios.condition import Condition
from p2pfleet.testnet.scenarios.partitions import PartitionCheck, StoredUnitLedgers
from p2pfleet.testnet.scenarios.scenario import NetworkScenario


def judge_books(
    plan: NetworkScenario, network: LocalNetwork, job_text: str, apart: Sequence[PartitionCheck]
) -> list[Condition]:
    """Check the share of wasted executions, and the outcome of units certified in a partition."""
    if plan.expect.wasted_max is None and not apart:
        return []
    from p2pfleet.adapters.store import SqliteStore
    from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedManifest
    from p2pfleet.runtime.crypto.signing import open_sealed

    job = parse_job(job_text)
    publisher = next(node.number for node in network.nodes if node.publisher)
    with closing(SqliteStore.open(network.folder(publisher) / "node.sqlite")) as store:
        stored = store.job(job)
        opened = [open_sealed(sealed) for sealed in store.job_frames(job)]
    assert stored is not None
    manifest = open_sealed(stored.manifest)
    assert isinstance(manifest, VerifiedManifest)
    frames = [
        each.frame
        for each in opened
        if isinstance(each, VerifiedFrame) and each.author != manifest.manifest.publisher
    ]
    found = []
    most = plan.expect.wasted_max
    if most is not None:
        seen = waste(frames, manifest.manifest.units * (plan.job.quorum or 1), plan.slots)
        found.append(
            Condition(
                f"at most {most:.0%} of all executions were wasted",
                seen.share <= most,
                f"{seen.share:.1%}: {seen.finished} were finished and {seen.cut_off} cut off, "
                f"where {seen.needed} were needed",
            )
        )
    ledger = StoredUnitLedgers(network.folder, job).ledger(publisher)
    for each in apart:
        found += each.judge(ledger, frames)
    return found


def judge_cars(
    plan: NetworkScenario, network: LocalNetwork, job: JobView, trips: Sequence[Trip]
) -> tuple[departures.Report, list[Condition]]:
    """Return the report on the cars' departures, and the conditions on their work."""
    assert plan.job.quorum is not None
    job_id, quorum = parse_job(job["id"]), plan.job.quorum
    logs = {car: read_executions(network.folder(car), job_id) for car in plan.car_numbers}
    publisher = next(node.number for node in network.nodes if node.publisher)
    books = StoredUnitLedgers(network.folder, job_id)
    numbers = {parse_peer(node.peer): node.number for node in network.nodes}
    authors = books.authors(publisher)
    signers = {
        unit: {numbers[authors[vote]] for vote in line.votes}
        for unit, line in books.ledger(publisher).items()
    }
    least = plan.expect.commuters_min
    return (
        departures.report(logs, trips, quorum, job["published_ms"] / 1000),
        departures.conditions(logs, trips, signers, job["units"], quorum, least),
    )


class Waste(msgspec.Struct, frozen=True):
    """Counts of the executions that finished, were interrupted, and were needed."""

    finished: int
    cut_off: int
    needed: int

    @property
    def executions(self) -> int:
        return self.finished + self.cut_off

    @property
    def share(self) -> float:
        """The share of executions that were not needed."""
        return max(0, self.executions - self.needed) / max(1, self.executions)


def waste(frames: Iterable[Frame], needed: int, slots: int) -> Waste:
    """Count the executions in the frames of a job's volunteers, given in any order.

    An execution is a unit that a volunteer finished (with a commitment or a failure report) or was
    running when its process ended, taken as one open claim per slot. Each unit needs a quorum of
    executions; all others are wasted.
    """
    finished: set[tuple[PeerId, int]] = set()
    held: dict[PeerId, set[int]] = {}
    lives: dict[PeerId, int] = {}
    cut_off = 0

    def end_of_life(author: PeerId) -> int:
        return min(slots, len(held.get(author, ())))

    order = sorted(frames, key=lambda each: (each.author, each.incarnation, each.sequence))
    for frame in order:
        if lives.get(frame.author, frame.incarnation) != frame.incarnation:
            cut_off += end_of_life(frame.author)
        lives[frame.author] = frame.incarnation
        mine = held.setdefault(frame.author, set())
        for entry in frame.entries:
            match entry:
                case Claim(units=units):
                    mine.update(units)
                case Release(units=units):
                    mine.difference_update(units)
                case Commit(items=items):
                    for item in items:
                        finished.add((frame.author, item.unit))
                        mine.discard(item.unit)
                case Failure(unit=unit):
                    finished.add((frame.author, unit))
                    mine.discard(unit)
                case _:
                    pass
    cut_off += sum(end_of_life(author) for author in lives)
    return Waste(len(finished), cut_off, needed)
