"""Adversaries that run the real core, and alter its messages or send further ones."""

from collections.abc import Sequence

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, PeerId, cid_of
from p2pfleet.core.model.job import Exact, FixedQuorum, Limits
from p2pfleet.core.rules.custody import COPIES
from p2pfleet.core.state.node.job_registry import JOBS_MAX
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedClosure, VerifiedFrame, VerifiedSnapshot
from p2pfleet.sim.adversaries.workers import Hoarder, Liar
from p2pfleet.sim.compute import NETWORK, OUTPUT_BYTES, Answer
from p2pfleet.sim.machine import Behaviour
from p2pfleet.sim.signatures import peer_of, seal, unseal

WANTED_MS = 500
WANTED_UNITS = 64
LIED_CHECKS = 1_000
FRAMES_A_SECOND = 20
CLAIM_UNITS = 256
HOUR_MS = 3_600_000
RENEW_MS = 20_000


class _FrameEditor(Behaviour):
    """Replaces the entries of its own outgoing frames, and signs the frames again."""

    twists = True

    def outgoing(self, peer: PeerId, message: ms.Message) -> Sequence[ms.Message]:
        frame = unseal(message.sealed) if isinstance(message, ms.Deliver) else None
        if not isinstance(frame, VerifiedFrame) or frame.author != self.machine.peer:
            return (message,)
        entries = [new for entry in frame.frame.entries for new in self._edit(frame, entry)]
        edited = msgspec.structs.replace(frame.frame, entries=tuple(entries[:1024]))
        return (ms.Deliver(seal(edited)),)

    def _edit(self, frame: VerifiedFrame, entry: ms.Entry) -> list[ms.Entry]:
        raise NotImplementedError


class Equivocator(_FrameEditor):
    """Sends the peers with even keys other votes, in a frame with the same sequence number."""

    def outgoing(self, peer: PeerId, message: ms.Message) -> Sequence[ms.Message]:
        return (message,) if peer[0] % 2 or not self.active else super().outgoing(peer, message)

    def _edit(self, frame: VerifiedFrame, entry: ms.Entry) -> list[ms.Entry]:
        if not isinstance(entry, ms.Reveal):
            return [entry]
        items = tuple(self._other(frame.frame.job, item) for item in entry.items)
        return [msgspec.structs.replace(entry, items=items)]

    def _other(self, job: JobId, item: ms.RevealItem) -> ms.RevealItem:
        me = self.machine.peer
        if not self.share(job, item.unit, me):
            return item
        return msgspec.structs.replace(item, digest=self.wrong(job, item.unit, me))


class Secretive(_FrameEditor):
    """Executes and commits, but replaces a share ``rate`` of its reveals by releases."""

    def _edit(self, frame: VerifiedFrame, entry: ms.Entry) -> list[ms.Entry]:
        job = frame.frame.job
        if isinstance(entry, ms.Reveal) and self.share(job, entry.items[0].unit, self.machine.peer):
            return [ms.Release(tuple(sorted({item.unit for item in entry.items})))]
        return [entry]


class Withholder(_FrameEditor, Hoarder):
    """Never answers a share ``rate`` of its units, and releases them instead of renewing."""

    def started(self) -> None:
        self._claimed: dict[tuple[JobId, int], bytes] = {}

    def _edit(self, frame: VerifiedFrame, entry: ms.Entry) -> list[ms.Entry]:
        if not isinstance(entry, ms.Claim):
            return [entry]
        fresh = tuple(u for u in entry.units if self._first(frame.frame.job, u, frame.hash))
        again = tuple(u for u in entry.units if u not in fresh)
        return [*([ms.Claim(fresh)] if fresh else []), *([ms.Release(again)] if again else [])]

    def _first(self, job: JobId, unit: int, frame: bytes) -> bool:
        withheld = self.share(job, unit, self.machine.peer)
        return not withheld or self._claimed.setdefault((job, unit), frame) == frame


class Crook(Liar):
    """A dishonest publisher that tells three groups of volunteers, chosen by key, different things.

    The first group gets the true snapshots, and from ``after_ms`` on hears that the job is
    cancelled. The second gets snapshots that trust only unknown peers. The second and third never
    hear of the job's end from it, and all are asked for more replicas forever. Its own answers are
    wrong in a share ``rate`` of the units.
    """

    twists = True

    def started(self) -> None:
        self._called_off: set[PeerId] = set()
        self.machine.later(WANTED_MS, self._ask)

    @staticmethod
    def _kind(peer: PeerId) -> int:
        return peer[0] % 3

    def decide(self, effects: list[ef.Effect]) -> list[ef.Effect]:
        return [
            effect
            for effect in effects
            if not isinstance(effect, ef.Gossip)
            or not isinstance(unseal(effect.sealed), VerifiedClosure)
        ]

    def outgoing(self, peer: PeerId, message: ms.Message) -> Sequence[ms.Message]:
        if not isinstance(message, ms.Deliver):
            return (message,)
        verified = unseal(message.sealed)
        if isinstance(verified, VerifiedClosure):
            return (message,) if self._kind(peer) == 0 else ()
        if isinstance(verified, VerifiedSnapshot) and self._kind(peer) == 1:
            return (ms.Deliver(seal(self._forged(verified.snapshot))),)
        return (message,)

    def _forged(self, snapshot: ms.Snapshot) -> ms.Snapshot:
        listed = {each.peer for each in snapshot.records}
        others = [peer for peer in sorted(self.machine.world.by_peer) if peer not in listed]
        records = tuple(ms.PeerChecks(peer, LIED_CHECKS) for peer in others[::2])
        return msgspec.structs.replace(snapshot, records=records)

    def _ask(self) -> None:
        machine = self.machine
        assert machine.node is not None
        kernel, present = machine.world.kernel, machine.node.membership.present()
        for job, manifest in machine.world.manifests.items():
            if manifest.publisher != machine.peer or not present:
                continue
            count = min(WANTED_UNITS, manifest.units)
            units = kernel.random.sample(range(manifest.units), count)
            machine.send(present, ms.Wanted(job, tuple(sorted(units))))
            if self.active:
                self._call_off(job, manifest, present)
        machine.later(WANTED_MS, self._ask)

    def _call_off(self, job: JobId, manifest: ms.Manifest, present: tuple[PeerId, ...]) -> None:
        wall_ms = self.machine.clock.wall(self.machine.world.kernel.now)
        closure = ms.Closure(manifest.network, job, self.machine.peer, False, wall_ms)
        fresh = tuple(p for p in present if self._kind(p) == 0 and p not in self._called_off)
        if fresh:
            self._called_off.update(fresh)
            self.machine.send(fresh, ms.Deliver(seal(closure)))


class Spammer(Behaviour):
    """Floods all peers with claims, releases and requests: ``rate`` 1 is twenty frames a second.

    Its core runs under another incarnation, but never finishes a unit.
    """

    def started(self) -> None:
        self.machine.later(self._pause(), self._flood, 0)

    def _pause(self) -> int:
        return max(1, int(1000 / (FRAMES_A_SECOND * max(0.001, self.machine.kind.rate))))

    def answer(self, job: JobId, unit: int) -> Answer | None:
        return None if self.active else super().answer(job, unit)

    def _flood(self, number: int) -> None:
        machine = self.machine
        assert machine.node is not None
        world = machine.world
        peers: tuple[PeerId, ...] = machine.node.membership.present()
        open_jobs = list(machine.node.jobs.values())
        if self.active and peers and open_jobs:
            job = open_jobs[number % len(open_jobs)]
            units = job.manifest.units
            claimed = tuple(
                sorted({world.kernel.random.randrange(units) for _ in range(CLAIM_UNITS)})
            )
            unit = claimed[0]
            entries: tuple[ms.Entry, ...] = (
                ms.Claim(claimed),
                ms.Release(claimed[:1]),
                ms.Commit(bytes(32), (ms.CommitItem(unit, 0, world.kernel.random.randbytes(32)),)),
                ms.Reveal(
                    FrameHash(world.kernel.random.randbytes(32)),
                    0,
                    bytes(32),
                    (ms.RevealItem(unit, 0, self.wrong(job.id, unit, bytes(8)), OUTPUT_BYTES),),
                    (),
                ),
            )
            frame = ms.Frame(NETWORK, job.id, machine.peer, 1 + machine.life, number, entries)
            messages: tuple[ms.Message, ...] = (
                ms.Deliver(seal(frame)),
                ms.FramesSummary(job.id, ()),
                ms.JobsSummary((), ()),
            )
            for message in messages:
                machine.send(peers, message)
            number += 1
        machine.later(self._pause(), self._flood, number)


class JobFlooder(Behaviour):
    """Fills a share ``rate`` of each peer's job table with jobs whose blobs do not exist.

    It sends them once, ``after_ms`` after its start, each under a fresh key.
    """

    def started(self) -> None:
        self.machine.later(self.machine.kind.after_ms, self._flood)

    def _flood(self) -> None:
        machine = self.machine
        assert machine.node is not None
        issued_ms = machine.clock.wall(machine.world.kernel.now)
        missing = cid_of(b"a blob that nobody has")
        for number in range(round(machine.kind.rate * JOBS_MAX)):
            manifest = ms.Manifest(
                network=NETWORK,
                publisher=peer_of(f"{machine.name}, publisher {number}"),
                name="flood",
                model=missing,
                model_bytes=1,
                table=missing,
                table_bytes=1,
                units=1,
                total_bytes=1,
                limits=Limits(2**28, 1_000, 1_000),
                comparison=Exact(),
                stop=FixedQuorum(2, 8),
                shards=1,
                lease_ms=10_000,
                issued_ms=issued_ms,
                expires_ms=issued_ms + HOUR_MS,
                salt=bytes(16),
            )
            machine.send(machine.node.membership.present(), ms.Deliver(seal(manifest)))


class FalseKeeper(Behaviour):
    """Declares custody of every blob with ``COPIES`` fresh keys, and stores nothing at all.

    It sends the frames of new keys before the grace period of the last ones ends.
    """

    def keeps(self, digest: Digest) -> bool:
        return False

    def started(self) -> None:
        self.machine.later(RENEW_MS, self._sign)

    def _sign(self) -> None:
        machine = self.machine
        assert machine.node is not None
        kernel, peers = machine.world.kernel, machine.node.membership.present()
        for job in machine.node.jobs.values() if self.active else ():
            digests = sorted({*job.custody.table.inputs, *job.custody.table.outputs})[
                : ms.CUSTODY_ITEMS_MAX
            ]
            for number in range(COPIES if digests else 0):
                key = peer_of(f"{machine.name}, keeper {number} at {kernel.now}")
                frame = ms.Frame(NETWORK, job.id, key, 1, 0, (ms.Keep(tuple(digests)),))
                machine.send(peers, ms.Deliver(seal(frame)))
        machine.later(RENEW_MS, self._sign)
