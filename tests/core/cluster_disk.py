"""The simulator's disk, extended with private jobs and with checks on each single write."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.messages import Sealed
from p2pfleet.sim import disk


class Disk(disk.Disk):
    """``private`` holds the chosen peers and the delegate of the node's own private jobs."""

    def __init__(self) -> None:
        super().__init__()
        self.private: dict[JobId, tuple[tuple[PeerId, ...], PeerId | None]] = {}
        self.delegations: dict[JobId, ef.SaveDelegation] = {}
        self.keys_given: dict[JobId, set[tuple[int, PeerId]]] = {}

    def save(self, write: ef.Write) -> None:
        """Make one write durable, in a transaction of its own."""
        job = getattr(write, "job", None)
        assert job is None or job in self.jobs or isinstance(write, ef.SaveJob), "of no saved job"
        match write:
            case ef.SaveKeysGiven():
                given = self.keys_given.setdefault(write.job, set())
                given.update((row.unit, row.peer) for row in write.rows)
                return
            case ef.SaveDelegation():
                self.delegations[write.job] = write
                return
            case ef.ForgetJob():
                self.keys_given.pop(write.job, None)
                self.delegations.pop(write.job, None)
            case ef.SaveUnits():
                settled: dict[int, ef.UnitRow] = {}
                for row in write.rows:
                    old = settled.get(row.unit) or self.jobs[write.job].units.get(row.unit)
                    assert old is None or old.state != "settled" or old == row, "settled twice"
                    if row.state == "settled":
                        settled[row.unit] = row
        self.write((write,))
        self.sync()

    def restore(self, me: PeerId) -> Iterator[ev.Event]:
        for event in super().restore(me):
            if isinstance(event, ev.JobRestored):
                job = event.manifest.job
                given = tuple(ef.KeyGiven(*row) for row in sorted(self.keys_given.get(job, ())))
                box = self.delegations[job].box if job in self.delegations else None
                yield replace(event, keys_given=given, delegation=box)
                continue
            if isinstance(event, ev.RestoreFinished):
                for job, table in self.private.items():
                    if self.jobs[job].state == "active":
                        yield ev.InputsKnown(job, (), *table)
            yield event

    def frames_of(self, job: JobId) -> list[Sealed]:
        return [sealed for key, sealed in self.frames.items() if key[0] == job]
