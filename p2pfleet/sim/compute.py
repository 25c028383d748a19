"""A simulated sandbox and blob transfer: units take time, may fail, and need their inputs.

An output is represented by its digest; :func:`output_of` supplies stand-in bytes for commitments. A
machine without the output on disk can neither commit to it nor check commitments to it.
"""

import hashlib
import heapq
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Protocol

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.events import KnownPacks
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Digest, JobId, NetworkId, PeerId
from p2pfleet.core.model.needs import accepted_needs
from p2pfleet.core.rules.commitment import SEED_BYTES, commitment
from p2pfleet.core.rules.consent import unaccepted
from p2pfleet.core.rules.shards import units_of
from p2pfleet.core.wire.messages import Manifest, RevealItem
from p2pfleet.core.wire.verified import VerifiedManifest
from p2pfleet.sim.disk import Disk
from p2pfleet.sim.kernel import Kernel
from p2pfleet.sim.outputs import Batches
from p2pfleet.sim.scenario import MachineKind
from p2pfleet.sim.signatures import opened

NETWORK = NetworkId(hashlib.sha256(b"p2pfleet simulated network").digest())
OUTPUT_BYTES = 100
INPUT_BYTES = 100
PACK_UNITS = 16
FETCH_MS = (10, 150)
READ_MS = (1, 10)
CLAIM_WAIT_MS = 30_000

Task = tuple[JobId, int]
Answer = tuple[Digest, bool]
"""The digest that a machine votes for, and whether it stores an output with that digest."""


def right_digest(salt: bytes, unit: int, numeric_class: str, divergent: float) -> Digest:
    """The digest that an honest machine of a numeric class gets.

    In a share ``divergent`` of a job's units the classes differ among each other.
    """
    plain = hashlib.sha256(salt + unit.to_bytes(8, "big")).digest()
    if divergent and int.from_bytes(plain[:4], "big") < divergent * 2**32:
        plain = hashlib.sha256(plain + numeric_class.encode()).digest()
    return Digest(plain)


def right_digests(
    salt: bytes, unit: int, classes: Iterable[str], divergent: float
) -> frozenset[Digest]:
    """Return the digests that honest machines of these numeric classes get."""
    return frozenset(right_digest(salt, unit, one, divergent) for one in classes)


def claim_poll_ms(waited_ms: int) -> int:
    """Return when to ask again whether a claim has arrived. A real node holds the request."""
    return 25 + waited_ms // 4


@lru_cache(maxsize=64)
def packs_of(salt: bytes, units: int, shards: int) -> Mapping[Digest, tuple[int, Sequence[int]]]:
    """Return a job's input packs: the shard and the units of each, by digest."""
    packs: dict[Digest, tuple[int, Sequence[int]]] = {}
    for shard in range(shards):
        numbers = units_of(salt, units, shards, shard)
        for first in range(0, len(numbers), PACK_UNITS):
            part = numbers[first : first + PACK_UNITS]
            name = hashlib.sha256(b"pack" + salt + part[0].to_bytes(8, "big"))
            packs[Digest(name.digest())] = (shard, part)
    return packs


def told_of(packs: Mapping[Digest, tuple[int, Sequence[int]]]) -> KnownPacks:
    """Return the packs as the unit table lists them: digest, size and shards."""
    return tuple(
        (digest, INPUT_BYTES * len(units), (shard,)) for digest, (shard, units) in packs.items()
    )


def output_of(digest: Digest) -> bytes:
    """Return the stand-in bytes of the output with this digest."""
    return b"output of " + digest


class Conduct(Protocol):
    """What the sandbox needs of a :class:`~p2pfleet.sim.machine.Behaviour`."""

    def tokens(self, job: JobId, unit: int) -> bytes: ...

    def effort(self, job: JobId, unit: int, draft: bytes) -> float: ...

    def keeps(self, digest: Digest) -> bool: ...

    def committed_bytes(self, digest: Digest) -> bytes | None: ...

    def right(self, job: JobId, unit: int) -> Digest: ...


class Host(Protocol):
    """What the sandbox needs of its :class:`~p2pfleet.sim.machine.Machine`."""

    peer: PeerId
    numeric_class: bytes
    kind: MachineKind
    disk: Disk
    life: int

    @property
    def behaviour(self) -> Conduct: ...

    def later(self, delay: int, act: Callable[..., None], *what: object) -> None: ...

    def tell(self, event: ev.Event) -> None: ...

    def answer(self, job: JobId, unit: int) -> Answer | None: ...

    def unit_ms(self) -> int: ...

    def packs(self, job: JobId) -> Mapping[Digest, tuple[int, Sequence[int]]]: ...

    def right_digests(self, job: JobId, unit: int) -> Collection[Digest]: ...

    def reach(self, sources: Sequence[PeerId], blob: Digest | None = None) -> list[Disk]: ...

    def take_input(self, job: JobId, unit: int) -> bool | None: ...


Order = (
    ef.OpenJob
    | ef.Execute
    | ef.Withdraw
    | ef.ShutJob
    | ef.SetPaused
    | ef.Fetch
    | ef.Challenge
    | ef.MakeCommitments
    | ef.CheckCommitments
    | ef.Compare
    | ef.CheckItems
)


class Compute:
    """Performs the core's sandbox and blob effects, with ``slots`` units at a time.

    Units of the machine's own jobs take no slot; they run on its ``cores``. ``executed`` counts
    rows (items, in a job without a layout), and ``audited`` those of its own jobs.
    """

    def __init__(self, kernel: Kernel, host: Host, batches: Batches | None = None) -> None:
        self.kernel, self.host = kernel, host
        self.batches = batches or Batches()
        self.executed = self.audited = self.busy_ms = 0
        self.clear()

    def clear(self) -> None:
        """Drop all work in progress, as a power loss does."""
        self.paused = False
        self.drafts: dict[Task, bytes] = {}
        self._tokens = 0
        self._cores_free_at = [0] * self.host.kind.cores
        self._open: dict[JobId, bool] = {}
        self._own: dict[JobId, bool] = {}
        self._shuts: dict[JobId, int] = {}
        # Waiting units, by whether this machine published their job.
        self._queues: dict[bool, dict[Task, tuple[PeerId, ...]]] = {False: {}, True: {}}
        self._under_way: dict[Task, int] = {}
        self._frozen: list[tuple[Task, int]] = []

    @property
    def busy(self) -> int:
        """The number of running units."""
        return len(self._under_way)

    def act(self, effect: Order) -> None:
        """Start performing an effect."""
        match effect:
            case ef.OpenJob(job=job):
                self.for_job(job, FETCH_MS, self._opened, effect)
            case ef.Fetch(job=job):
                self.for_job(job, FETCH_MS, self._fetched, effect)
            case ef.Challenge(job=job):
                self.for_job(job, FETCH_MS, self._challenged, effect)
            case ef.MakeCommitments() | ef.Compare():
                self.vote(effect, None)
            case ef.CheckCommitments(job=job):
                self.for_job(job, READ_MS, self._check, effect)
            case ef.CheckItems(job=job):
                self.for_job(job, READ_MS, self._check_items, effect)
            case ef.Execute(job=job, unit=unit):
                task = (job, unit)
                if job in self._open and task not in self._under_way:
                    self._queues[self._is_own(task)].setdefault(task, effect.sources)
                    if effect.draft:
                        self.drafts[task] = effect.draft
                    self._work()
            case ef.Withdraw(job=job, units=units, kill=kill):
                for unit in units:
                    for queue in self._queues.values():
                        queue.pop((job, unit), None)
                    if kill:
                        self._under_way.pop((job, unit), None)
                self._work()
            case ef.ShutJob(job=job, keep=keep):
                self._open.pop(job, None)
                self._shuts[job] = self._shuts.get(job, 0) + 1
                for queue in self._queues.values():
                    for task in [task for task in queue if task[0] == job]:
                        del queue[task]
                self._under_way = {t: s for t, s in self._under_way.items() if t[0] != job}
                if not keep:
                    self.host.disk.drop_blobs(job)
                self._work()
            case ef.SetPaused(paused=paused):
                self.paused = paused
                frozen, self._frozen = self._frozen, []
                for task, token in frozen:
                    self.host.later(0, self._finish, task, token)
                self._work()

    def vote(self, effect: ef.MakeCommitments | ef.Compare, visitor: PeerId | None) -> None:
        """Commit or compare, for this machine or for one of its visitors."""
        if isinstance(effect, ef.Compare):
            self.for_job(effect.job, FETCH_MS, self._compare, effect, visitor)
        else:
            self.for_job(effect.job, READ_MS, self._commit, effect, visitor)

    def _tell(
        self, event: ev.CommitmentsMade | ev.UnitUnavailable | ev.Compared, visitor: PeerId | None
    ) -> None:
        self.host.tell(event if visitor is None else ev.FromVisitor(visitor, event))

    def for_job(
        self, job: JobId, span: tuple[int, int], act: Callable[..., None], *what: object
    ) -> None:
        """Schedule ``act`` after a delay from ``span``; closing the job cancels it."""
        shuts = self._shuts.get(job, 0)
        self.host.later(self.kernel.draw(span), self._unless_shut, job, shuts, act, what)

    def _unless_shut(
        self, job: JobId, shuts: int, act: Callable[..., None], what: tuple[object, ...]
    ) -> None:
        if shuts == self._shuts.get(job, 0):
            act(*what)

    # ---- blobs -------------------------------------------------------------------------------

    def _opened(self, effect: ef.OpenJob) -> None:
        job, disk = effect.job, self.host.disk
        if job not in disk.models and any(
            job in near.models for near in self.host.reach(effect.sources)
        ):
            disk.models[job] = True
        own, needs = effect.manifest.publisher == self.host.peer, self.batches.needs.get(job, ())
        refusal = "" if own else unaccepted(needs, accepted_needs(None, self.host.numeric_class))
        if job not in disk.models:
            self.host.tell(ev.JobUnavailable(job, "nobody here has the model", final=False))
        elif refusal:
            self.host.tell(ev.JobUnavailable(job, refusal, final=True))
        else:
            self._open[job], self._own[job] = True, own
            packs = self.host.packs(job)
            if packs:
                options = self.batches.options(job)
                self.host.tell(ev.InputsKnown(job, told_of(packs), needs=needs, options=options))
            self.host.tell(ev.JobOpened(job, self.host.kind.cores if own else None))

    def _fetched(self, effect: ef.Fetch) -> None:
        job, ref = effect.job, effect.ref
        digest = Digest(ref.sha256)
        if not self.host.behaviour.keeps(digest):
            self.host.tell(ev.BlobArrived(job, ref))
            return
        manifest = self._manifest(job)
        length = ref.length or self.host.disk.outputs.get(job, {}).get(digest, 0)
        if digest in self.host.packs(job):
            self._fetched_pack(effect, digest)
        elif manifest is not None and ref.cid == manifest.model and job in self.host.disk.models:
            self.host.tell(ev.BlobArrived(job, ref))
        elif self._can_be_had(job, digest, length, effect.sources):
            self.host.disk.outputs.setdefault(job, {})[digest] = length
            self.host.tell(ev.BlobArrived(job, ref))
        else:
            self.host.tell(ev.BlobFailed(job, ref, "nobody here has the output"))

    def _fetched_pack(self, effect: ef.Fetch, digest: Digest) -> None:
        job, ref, disk = effect.job, effect.ref, self.host.disk
        near = [disk, *self.host.reach(effect.sources, digest)]
        if any(digest in each.packs.get(job, {}) for each in near):
            disk.packs.setdefault(job, {})[digest] = True
            mine = disk.inputs.setdefault(job, {})
            mine.update((unit, True) for unit in self.host.packs(job)[digest][1])
            self.host.tell(ev.BlobArrived(job, ref))
        else:
            self.host.tell(ev.BlobFailed(job, ref, "nobody here has the pack"))

    def _challenged(self, effect: ef.Challenge) -> None:
        job, digest, disk = effect.job, effect.digest, self.host.disk
        if not disk.has_blob(job, digest):
            verdict = "lost"
        else:
            public = disk.is_model(job, digest)
            near = self.host.reach((effect.peer,), None if public else digest)
            verdict = "good" if any(each.has_blob(job, digest) for each in near) else "absent"
        self.host.tell(ev.ChallengeAnswered(job, digest, effect.peer, verdict))

    def _can_be_had(
        self, job: JobId, digest: Digest, length: int, sources: Sequence[PeerId]
    ) -> bool:
        """Whether the output is on this disk, or a reachable source serves it."""
        disks = [self.host.disk, *self.host.reach(sources, digest)]
        return any(disk.outputs.get(job, {}).get(digest) == length for disk in disks)

    def _has_own_input(self, task: Task, sources: tuple[PeerId, ...]) -> bool:
        """Whether a publisher has an input, or gets it back from those that have it."""
        job, unit = task
        mine = self.host.disk.inputs.setdefault(job, {})
        if unit not in mine and any(
            unit in near.inputs.get(job, {}) for near in self.host.reach(sources)
        ):
            mine[unit] = True
        return unit in mine

    # ---- kept outputs ------------------------------------------------------------------------

    def _commit(self, effect: ef.MakeCommitments, visitor: PeerId | None) -> None:
        job, kept = effect.job, self.host.disk.outputs.get(effect.job, {})
        seed = self.kernel.random.randbytes(SEED_BYTES)
        items: list[RevealItem] = []
        made: list[bytes] = []
        me = visitor or self.host.peer
        for item in effect.items:
            output = output_of(item.digest) if item.digest in kept else None
            output = self.host.behaviour.committed_bytes(item.digest) if output is None else output
            if output is not None:
                items.append(item)
                made.append(commitment(NETWORK, job, item.unit, item.attempt, me, seed, output))
        self._tell(ev.CommitmentsMade(job, seed, tuple(items), tuple(made)), visitor)
        for item in effect.items:
            if item not in items:
                self._tell(ev.UnitUnavailable(job, item.unit, "the output is not here"), visitor)

    def _check(self, effect: ef.CheckCommitments) -> None:
        job, digest = effect.job, effect.digest
        if digest not in self.host.disk.outputs.get(job, {}):
            lost = tuple((item.unit, item.attempt, item.peer) for item in effect.items)
            self.host.tell(ev.CommitmentsChecked(job, digest, (), (), lost))
            return
        output = output_of(digest)
        good: list[tuple[int, int, PeerId]] = []
        bad: list[tuple[int, int, PeerId]] = []
        for item in effect.items:
            right = commitment(NETWORK, job, item.unit, item.attempt, item.peer, item.seed, output)
            found = good if right == item.commitment else bad
            found.append((item.unit, item.attempt, item.peer))
        self.host.tell(ev.CommitmentsChecked(job, digest, tuple(good), tuple(bad)))

    def _compare(self, effect: ef.Compare, visitor: PeerId | None) -> None:
        job, unit, candidate = effect.job, effect.unit, Digest(effect.candidate.sha256)
        verdict = "unavailable"
        if (
            job in self.host.disk.jobs
            and effect.own in self.host.disk.outputs.get(job, {})
            and self._can_be_had(job, candidate, effect.candidate.length, effect.sources)
        ):
            verdict = self.verdict(job, unit, candidate, effect.own)
        self._tell(ev.Compared(job, unit, candidate, effect.own, verdict), visitor)

    def verdict(self, job: JobId, unit: int, candidate: Digest, own: Digest | None = None) -> str:
        """Compare an output with ``own``, by default the right one of this machine's class."""
        own = self.host.behaviour.right(job, unit) if own is None else own
        if candidate == own:
            return "same"
        if not {candidate, own} <= set(self.host.right_digests(job, unit)):
            return self.batches.mismatch(job, candidate)
        manifest = self._manifest(job)
        return "same" if manifest and isinstance(manifest.comparison, Tolerance) else "near"

    def _check_items(self, effect: ef.CheckItems) -> None:
        job, unit, digest = effect.job, effect.unit, effect.digest
        if digest not in self.host.disk.outputs.get(job, {}):
            self.host.tell(ev.ItemsChecked(job, unit, digest, "lost"))
            return
        verdict, failed, count = self.batches.check(effect, self.verdict(job, unit, digest))
        wait_ms = 0
        if unit not in self.host.disk.inputs.get(job, {}) and (count or verdict == "same"):
            manifest = self._manifest(job)
            if count or (effect.failures and manifest and manifest.trust.audit_ppm):
                wait_ms = self.kernel.draw(FETCH_MS)
                if not self._has_own_input((job, unit), effect.sources):
                    verdict, count = "unavailable", 0
        self.executed += count
        self.audited += count
        if count and self.kernel.chance(self.host.kind.fails):
            verdict = "unable"
        self._audit(ev.ItemsChecked(job, unit, digest, verdict, failed), count, wait_ms)

    def _audit(self, answer: ev.ItemsChecked, count: int, wait_ms: int) -> None:
        """Give the answer of a check after ``wait_ms`` and the execution of ``count`` rows."""
        job, unit = answer.job, answer.unit
        if count:
            items, rows = self.batches.size(job, unit), self.batches.rows(job, unit)
            wait_ms += self._on_a_core(-(-count * self.host.unit_ms() * items // rows))
        self.for_job(job, (wait_ms, wait_ms), self.host.tell, answer)

    def _on_a_core(self, work_ms: int) -> int:
        """Queue work for an own job on the core that is free first; return how long it takes."""
        done_at = max(self.kernel.now, self._cores_free_at[0]) + work_ms
        heapq.heapreplace(self._cores_free_at, done_at)
        return done_at - self.kernel.now

    def _manifest(self, job: JobId) -> Manifest | None:
        stored = self.host.disk.jobs.get(job)
        if stored is None:
            return None
        return opened(stored.manifest, VerifiedManifest).manifest

    # ---- units -------------------------------------------------------------------------------

    def _is_own(self, task: Task) -> bool:
        return self._own.get(task[0], False)

    def _at_once(self, task: Task) -> int:
        """Return how many units like this one run together."""
        return self.host.kind.cores if self._is_own(task) else self.host.kind.slots

    def _work(self) -> None:
        for own, queue in self._queues.items():
            while queue and (own or not self.paused):
                task = next(iter(queue))
                if sum(self._is_own(one) is own for one in self._under_way) >= self._at_once(task):
                    break
                sources = queue.pop(task)
                self._tokens += 1
                self._under_way[task] = self._tokens
                known = task[1] in self.host.disk.inputs.get(task[0], {})
                wait_ms = 0 if known else self.kernel.draw(FETCH_MS)
                self.host.later(wait_ms, self._begin, task, self._tokens, sources)

    def _begin(self, task: Task, token: int, sources: tuple[PeerId, ...]) -> None:
        self._await_input(task, token, sources, 0)

    def _await_input(
        self, task: Task, token: int, sources: tuple[PeerId, ...], waited_ms: int
    ) -> None:
        if self._under_way.get(task) != token:
            return
        own = self._is_own(task)
        arrived = self._has_own_input(task, sources) if own else self.host.take_input(*task)
        if arrived is None and waited_ms < CLAIM_WAIT_MS:
            wait_ms = claim_poll_ms(waited_ms)
            self.host.later(wait_ms, self._await_input, task, token, sources, waited_ms + wait_ms)
            return
        if not arrived:
            del self._under_way[task]
            self.host.tell(ev.UnitUnavailable(*task, "nobody here has the input"))
            self._work()
            return
        self._run(task, token)

    def _run(self, task: Task, token: int) -> None:
        """Execute a unit whose input is here."""
        effort = self.host.behaviour.effort(*task, self.drafts.get(task, b""))
        wall_ms = max(1, round(self.host.unit_ms() * effort)) * self.batches.size(*task)
        takes_ms = self._on_a_core(wall_ms) if self._is_own(task) else wall_ms
        self.host.later(takes_ms, self._finish, task, token, wall_ms)

    def _finish(self, task: Task, token: int, wall_ms: int = 1) -> None:
        if self._under_way.get(task) != token:
            return
        if self.paused and not self._is_own(task):
            self._frozen.append((task, token))
            return
        self.busy_ms += wall_ms
        self.executed += self.batches.rows(*task)
        self.audited += self.batches.rows(*task) if self._is_own(task) else 0
        if self.kernel.chance(self.host.kind.fails):
            kind = ("wall", "crash", "killed")[self.kernel.random.randrange(3)]
            del self._under_way[task]
            self.host.tell(ev.UnitFaulted(*task, kind, "the child died"))
        else:
            answer = self.host.answer(*task)
            del self._under_way[task]
            if answer is not None:  # otherwise it withholds the answer, and frees the slot
                digest, kept = answer
                if kept:
                    self.host.disk.outputs.setdefault(task[0], {})[digest] = OUTPUT_BYTES
                draft = self.host.behaviour.tokens(*task)
                self.host.tell(ev.UnitExecuted(*task, digest, OUTPUT_BYTES, wall_ms, draft))
        self._work()
