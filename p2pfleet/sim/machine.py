"""A simulated computer: a core, a model of the runtime's driver, and hooks for adversaries.

Pending events are handled as one batch. Its writes become durable in one transaction, and only then
are its other effects performed. A crash in between loses both.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, assert_never, get_args

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.ids import Digest, JobId, PeerId, cid_from_sha256
from p2pfleet.core.rules.energy.metering import UJ_A_J
from p2pfleet.core.rules.spending import told_step
from p2pfleet.core.state.node.access import Right
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.verified import VerifiedFrame
from p2pfleet.sim.compute import (
    NETWORK,
    Answer,
    Compute,
    Order,
    packs_of,
    right_digest,
    right_digests,
)
from p2pfleet.sim.disk import Disk, frame_key
from p2pfleet.sim.greedy import ignore_assignments
from p2pfleet.sim.kernel import Clock, Kernel
from p2pfleet.sim.network import Network
from p2pfleet.sim.outputs import Batches, Lie, draft_effort, right_tokens
from p2pfleet.sim.scenario import MachineKind
from p2pfleet.sim.signatures import delivered, heard, opened, peer_of, signed, unseal
from p2pfleet.sim.tabs import TABS_CLASS, SimulatedTab, Tabs
from p2pfleet.sim.trace import Trace

EVENTS_MAX = 256
INBOX_MAX = 4096


class Witness:
    """The observer of a run. This base class ignores everything."""

    def stepped(self, machine: Machine, event: ev.Event, effects: Sequence[ef.Effect]) -> None:
        """Called after a core has handled an event."""

    def synced(self, machine: Machine, write: ef.Write) -> None:
        """Called when a write has become durable."""

    def acting(self, machine: Machine, act: ef.Act) -> None:
        """Called before an effect other than a write is performed."""

    def restored(self, machine: Machine) -> None:
        """Called after a core has been restored from its disk."""

    def died(self, machine: Machine) -> None:
        """Called when a machine has failed permanently."""

    def recovered(self, job: JobId) -> None:
        """Called when a publisher restarts with an empty disk, and will settle ``job`` again."""


class World:
    """The state that all machines share.

    ``salts`` and ``divergent`` determine each job's right answers (see ``right_digest``).
    ``by_peer`` includes former identities, ``visitors`` all past tabs, and ``detached`` tells
    whether any job is.
    """

    def __init__(self, kernel: Kernel, network: Network, trace: Trace) -> None:
        self.kernel, self.network, self.trace = kernel, network, trace
        self.witness = Witness()
        self.machines: list[Machine] = []
        self.by_peer: dict[PeerId, Machine] = {}
        self.divergent: dict[JobId, float] = {}
        self.batches = Batches()
        self.salts: dict[JobId, bytes] = {}
        self.manifests: dict[JobId, ms.Manifest] = {}
        self.publishers: dict[PeerId, bool] = {}
        self.visitors: dict[PeerId, SimulatedTab] = {}
        self.sync_ms = (1, 1)
        self.dropped = 0
        self.detached = False

    def right_in_tabs(self, job: JobId, unit: int) -> Digest:
        """Return the digest that an honest tab gets for a unit."""
        return right_digest(self.salts[job], unit, TABS_CLASS, self.divergent.get(job, 0.0))

    def party(self, peer: PeerId) -> Machine | SimulatedTab:
        """Return the machine or tab that has, or had, this key."""
        return self.visitors.get(peer) or self.by_peer[peer]


class Machine:
    """A simulated node. Each start and stop increments ``life``, which cancels its callbacks."""

    def __init__(
        self, world: World, number: int, name: str, kind: MachineKind, skew: int, drift: int
    ) -> None:
        self.world, self.number, self.name, self.kind = world, number, name, kind
        self.peer = peer_of(name)
        self.numeric_class = hashlib.sha256(kind.numeric_class.encode()).digest()
        self.skew, self.drift = skew, drift
        self.disk = Disk()
        self.compute = self._sandbox()
        self.behaviour: Behaviour = Behaviour(self)
        self.tabs = Tabs(name, self.compute, world.right_in_tabs, world.visitors)
        self.clock = Clock(0, skew, drift)
        self.life = 0
        self.identities = 1
        self.crashes = 0
        self.gone = False
        self._off()

    def _sandbox(self) -> Compute:
        return Compute(self.world.kernel, self, self.world.batches)

    def _off(self) -> None:
        self.node: Node | None = None
        self.life += 1
        self.dies_at_write = False
        self.dies_after: int | None = None
        self._inbox: deque[ev.Event] = deque()
        self._busy = False
        self._tick_at: int | None = None
        self._tick_for: int | None = None
        self.compute.clear()

    @property
    def on(self) -> bool:
        """Whether the machine is running."""
        return self.node is not None

    @property
    def honest(self) -> bool:
        """Whether the machine follows the protocol."""
        return not self.kind.adversary

    def later(self, delay: int, act: Callable[..., None], *what: object) -> None:
        """Schedule ``act(*what)``, unless the machine starts or stops before then."""
        self.world.kernel.later(delay, self._alive, self.life, act, what)

    def _alive(self, life: int, act: Callable[..., None], what: tuple[object, ...]) -> None:
        if life == self.life:
            act(*what)

    # ---- power -------------------------------------------------------------------------------

    def start(self) -> None:
        """Power on: create a core and restore it from the disk, as a real node does."""
        if self.on or self.gone:
            return
        kernel = self.world.kernel
        self.life += 1
        self.clock = Clock(kernel.random.randrange(10**9), self.skew, self.drift)
        self.node = self._core()
        wall_ms = self.clock.wall(kernel.now)
        incarnation = self.disk.next_incarnation(wall_ms)
        self.world.trace.note(kernel.now, self.name, "starts")
        life = self.life
        sampling_secret = kernel.random.randbytes(32)
        self.tell(ev.Started(incarnation, wall_ms, "simulated", (), sampling_secret))
        self._inbox.extend(self.disk.restore(self.peer))
        self._drain()
        if self.life == life and not self._busy:
            self.world.witness.restored(self)
        self.world.network.rewire(self.number)
        self.behaviour.started()
        self.tabs.start()

    def _core(self) -> Node:
        publishes = self.peer in self.world.publishers
        roles = (("volunteer",) if self.kind.slots else ()) + (("publisher",) if publishes else ())
        consent = Consent(Capability("A", self.numeric_class, "1.32.0"))
        return Node.create(self.peer, NETWORK, self.kind.slots, roles, consent)

    def crash(self) -> None:
        """Cut the power, losing the unsynced writes."""
        if not self.on:
            return
        self.crashes += 1
        self.world.trace.note(self.world.kernel.now, self.name, "loses power")
        self.disk.crash()
        self._off()
        self.world.network.rewire(self.number)
        self.world.network.forget(self.number)

    def rename(self) -> None:
        """Take a new identity and an empty disk. The machine must be off."""
        assert not self.on
        self.identities += 1
        world, story = self.world, self.world.trace.story
        world.network.by_peer.pop(self.peer, None)
        self.peer = peer_of(f"{self.name}, identity {self.identities}")
        self.disk = Disk()
        world.by_peer[self.peer] = self
        world.network.by_peer[self.peer] = self
        if story is not None:
            story.names[self.peer] = f"{self.name}/{self.identities}"
        world.trace.note(world.kernel.now, self.name, f"is identity {self.identities} from now on")

    def stop(self) -> None:
        """Shut down gracefully, so that the core releases its claims first."""
        if self.on:
            self.tell(ev.StopRequested())
            self.later(500, self.crash)

    # ---- events in ---------------------------------------------------------------------------

    def hear(self, event: ev.Event) -> None:
        """Queue an event from the network, or drop it if the inbox is full."""
        if len(self._inbox) >= INBOX_MAX:
            self.world.dropped += 1
            return
        self.tell(event)

    def announced(self, source: PeerId, sealed: ms.Sealed) -> bool:
        """Receive a gossiped body, and return whether to forward it."""
        if not self.on:
            return False
        event = delivered(source, unseal(sealed))
        if event is None:
            return False
        self.hear(event)
        return True

    def tell(self, event: ev.Event) -> None:
        """Queue an event for the core, which handles it once no sync is in progress."""
        if self.node is not None:
            self._inbox.append(event)
            if not self._busy:
                self._drain()

    def _drain(self) -> None:
        """Handle batches of events until the inbox is empty or a batch needs a sync."""
        inbox, world = self._inbox, self.world
        # _busy also prevents a nested batch when an effect reports back to the core at once.
        self._busy = True
        life = self.life
        while inbox:
            effects: list[ef.Effect] = []
            for _ in range(min(len(inbox), EVENTS_MAX)):
                self._step(inbox.popleft(), effects)
            writes, acts = _sorted_out(self.behaviour.decide(effects))
            if writes:
                self.disk.write(writes)
                if self.dies_at_write:
                    self.crash()
                    return
            busy_ms = self._busy_ms()
            if writes or busy_ms:
                sync_ms = world.kernel.draw(world.sync_ms) if writes else 0
                self.later(busy_ms + sync_ms, self._synced, acts)
                return
            if acts:
                self._carry_out(acts)
                if self.life != life:
                    return
        self._busy = False
        self._plan_tick()

    def _busy_ms(self) -> int:
        """Return how long the node's thread took for the last batch."""
        return 0

    def _synced(self, acts: list[ef.Act]) -> None:
        life, writes = self.life, self.disk.unsynced
        self.disk.sync()
        for write in writes:
            self.world.witness.synced(self, write)
        self._carry_out(acts)
        if life == self.life:
            self._drain()

    def _step(self, event: ev.Event, into: list[ef.Effect]) -> None:
        node, world = self.node, self.world
        assert node is not None
        now = world.kernel.now
        if self.kind.greedy:
            ignore_assignments(node)
        effects = node.handle(event, self.clock.monotonic(now))
        world.trace.step(now, self.number, self.name, event, effects)
        world.witness.stepped(self, event, effects)
        for effect in effects:
            if type(effect) is ef.Sign:
                self._step(signed(self.peer, effect.body), into)
            else:
                into.append(effect)

    def _plan_tick(self) -> None:
        node, kernel = self.node, self.world.kernel
        if node is None or not node.restored:
            return
        deadline = node.deadline()
        if deadline is None or (self._tick_at is not None and deadline == self._tick_for):
            return
        at = self.clock.reaches(deadline, kernel.now)
        if self._tick_at is None or self._tick_at > at:
            self._tick_at, self._tick_for = at, deadline
            kernel.at(at, self._tick, self.life, at)

    def _tick(self, life: int, at: int) -> None:
        if life == self.life and self._tick_at == at:
            self._tick_at = None
            self.tell(ev.Tick())

    # ---- acts out ----------------------------------------------------------------------------

    def _carry_out(self, acts: Sequence[ef.Act]) -> None:
        life = self.life
        for act in acts:
            if self.dies_after is not None:
                self.dies_after -= 1
                if self.dies_after < 0:
                    self.crash()
            if self.life != life:
                return
            self.world.witness.acting(self, act)
            self._act(act)

    def _act(self, act: ef.Act) -> None:
        match act:
            case ef.Send(peers=peers, message=message):
                self.send(peers, message)
            case ef.SendFrames(peer=peer):
                for sealed in self.disk.frame_range(act):
                    self.send((peer,), ms.Deliver(sealed))
            case ef.LoadFrames(job=job):
                self.tell(self.disk.load_frames(job))
            case ef.SendReceipts(peer=peer, most=most):
                for sealed in self.disk.receipts_for(peer, most):
                    self.send((peer,), ms.Deliver(sealed))
            case ef.TellSpent():
                self._tell_spent(act)
            case ef.Gossip(sealed=sealed):
                self.world.network.gossip(self.number, sealed)
            case _ if isinstance(act, Order):
                self.compute.act(act)
            case ef.AdmitToTabs() | ef.ForVisitor():
                self.tabs.act(act)
            case ef.PublishRecord():
                pass  # there is no DHT here: peers forward records
            case ef.Prove():
                self._prove(act)
            case ef.SetPeerTargets(wants=wants):
                self.world.network.attend(self.number, wants)
            case ef.KeepDescription() | ef.KeepName() | ef.ReviewBans():
                pass  # a simulated project has one description, and no names or bans
            case ef.KeepStatements() | ef.KeepFigures():
                raise AssertionError("no simulated node sends figures")
            case ef.Report() | ef.Reconsider() | ef.Leave() | ef.Watch():
                pass
            case ef.Sign():
                raise AssertionError("signed in _step")
            case ef.AskKeys() | ef.GiveKeys() | ef.HandSecret() | ef.Unlock():
                raise AssertionError("no simulated job is private")
            case _:
                assert_never(act)

    def _tell_spent(self, act: ef.TellSpent) -> None:
        """Report the energy spent on a job, at one joule per unit."""
        receipt = None if self.node is None else self.node.ledger.held.get(act.job)
        step = None if receipt is None else told_step(receipt.units * UJ_A_J, act.most_uj)
        if step is not None:
            self.send((act.peer,), ms.Spent(act.job, step, measured=False))

    def _prove(self, act: ef.Prove) -> None:
        stored = self.disk.frames.get(frame_key(act))
        if stored is not None:
            first, second = opened(stored, VerifiedFrame), opened(act.other, VerifiedFrame)
            self.tell(ev.ProofReceived(self.peer, first, second))

    def send(self, peers: Sequence[PeerId], message: ms.Message) -> None:
        """Send a message to peers, after an adversary's behaviour has altered it."""
        network = self.world.network
        if self.behaviour.twists:
            for peer in peers:
                for twisted in self.behaviour.outgoing(peer, message):
                    self._send_one(peer, twisted)
            return
        event = heard(self.peer, message)
        if event is not None:
            first = isinstance(message, ms.Hello)
            size = len(encode(message)) if network.lines else 0
            for peer in peers:
                network.send(self.number, peer, event, first, size)

    def _send_one(self, peer: PeerId, message: ms.Message) -> None:
        try:
            event = heard(self.peer, message)
        except Malformed:
            return  # the receiver refuses it before its core
        if event is not None:
            self.world.network.send(self.number, peer, event, isinstance(message, ms.Hello))

    # ---- for the sandbox ---------------------------------------------------------------------

    def answer(self, job: JobId, unit: int) -> Answer | None:
        """Return this machine's result for a unit."""
        return self.behaviour.answer(job, unit)

    def packs(self, job: JobId) -> Mapping[Digest, tuple[int, Sequence[int]]]:
        """Return a job's input packs: the shard and the units of each, by digest."""
        manifest = self.world.manifests.get(job)
        if manifest is None:
            return {}
        return packs_of(manifest.salt, manifest.units, manifest.shards)

    def die(self) -> None:
        """Fail permanently, together with the disk."""
        self.crash()
        self.gone = True
        self.world.witness.died(self)

    def unit_ms(self) -> int:
        """Draw the duration of the next execution."""
        return max(1, self.behaviour.unit_ms(self.world.kernel.draw(self.kind.unit_ms)))

    def right_digests(self, job: JobId, unit: int) -> frozenset[Digest]:
        """Return the honest digests of a unit, over all numeric classes in the simulation."""
        classes = {machine.kind.numeric_class for machine in self.world.machines}
        classes |= {TABS_CLASS} if self.world.visitors else set()
        divergent = self.world.divergent.get(job, 0.0)
        return right_digests(self.world.salts.get(job, job), unit, sorted(classes), divergent)

    def reach(self, sources: Sequence[PeerId], blob: Digest | None = None) -> list[Disk]:
        """Return the disks of the connected sources; with a ``blob``, of those that serve it."""
        found = []
        for peer in sources:
            other = self.world.by_peer.get(peer)
            if other is None or not self.world.network.connected(self.number, peer):
                continue
            if blob is None or other.gives(self.peer, blob):
                found.append(other.disk)
        return found

    def gives(self, peer: PeerId, blob: Digest) -> bool:
        """Whether ``peer`` may fetch this output or pack from the machine."""
        if self.node is None:
            return False
        if not self.honest:
            return self.behaviour.gives(blob)
        right = self.node.may_fetch(peer, cid_from_sha256(blob))
        if right is Right.NEW:
            self.tell(ev.BlobGiven(peer, blob))
        return bool(right)

    def admits(self, peer: PeerId, job: JobId, unit: int, fetch: bool = False) -> bool | None:
        """Whether ``peer`` may have a unit's input from the machine; ``None`` to ask again."""
        if self.node is not None and self.node.input_right(job, peer, unit) == "claimed":
            self.tell(ev.InputsAsked(job, peer, (unit,), fetch))
        right = "refused" if self.node is None else self.node.input_right(job, peer, unit)
        return {"given": True, "refused": False}.get(right)

    def take_input(self, job: JobId, unit: int, as_proxy: bool = False) -> bool | None:
        """Get the input of a claimed unit by its route; ``None`` while it may still come."""
        mine, machines = self.disk.inputs.setdefault(job, {}), self.world.by_peer
        if unit in mine or self.node is None or job not in self.node.jobs:
            return unit in mine
        pack = next(one for one, (_, units) in self.packs(job).items() if unit in units)
        route, publisher = (
            self.node.input_route(job, unit, pack),
            self.node.jobs[job].manifest.publisher,
        )
        answers: list[bool | None] = []
        for peer in (
            *(() if as_proxy else route.holders),
            *[publisher] * route.direct,
            *route.proxies,
        ):
            other, fetch = machines[peer], peer in route.proxies
            if not self.world.network.connected(self.number, peer) or other.node is None:
                continue
            is_there = unit in other.disk.inputs.get(job, {})
            if is_there or (fetch and other.node.downloads_for(job, self.peer, unit, pack, True)):
                admitted = other.admits(self.peer, job, unit, not is_there)
                answers.append(admitted and (is_there or other.take_input(job, unit, True)))
            if answers and (answers[-1] or (fetch and answers[-1] is None)):
                break
        if any(answers):
            mine[unit] = True
            return True
        return None if None in answers else False


class Behaviour:
    """The hooks that an adversary overrides; this base class behaves honestly.

    ``twists`` tells whether :meth:`outgoing` changes anything. An adversary must draw from the
    kernel's random generator or from hashes, so that a seed reproduces its actions.
    """

    twists = False

    def __init__(self, machine: Machine) -> None:
        self.machine = machine

    def started(self) -> None:
        """Called when the machine has started."""

    def decide(self, effects: list[ef.Effect]) -> list[ef.Effect]:
        """Return the effects to perform in place of those of one batch."""
        return effects

    def outgoing(self, peer: PeerId, message: ms.Message) -> Sequence[ms.Message]:
        """Return the messages to send to ``peer`` in place of ``message``."""
        return (message,)

    def unit_ms(self, ms: int) -> int:
        """Return the duration of an execution that would honestly take ``ms``."""
        return ms

    def answer(self, job: JobId, unit: int) -> Answer | None:
        """Return the result of a unit, or ``None`` to withhold it for good."""
        return self.right(job, unit), True

    def tokens(self, job: JobId, unit: int) -> bytes:
        """The draft of its answer; empty in a job without drafts."""
        world = self.machine.world
        drafting = world.batches.options(job).decoding is not None
        return right_tokens(world.salts[job], unit) if drafting else b""

    def effort(self, job: JobId, unit: int, draft: bytes) -> float:
        """The share of the usual time that an execution with this draft takes."""
        return draft_effort(draft, Behaviour.tokens(self, job, unit))

    def committed_bytes(self, digest: Digest) -> bytes | None:
        """Return the bytes to commit to for a missing output, or ``None`` not to commit."""
        return None

    def keeps(self, digest: Digest) -> bool:
        """Whether the machine really stores a blob that it fetches."""
        return True

    def gives(self, output: Digest) -> bool:
        """Whether an adversary serves this output to others."""
        return True

    # ---- for adversaries ---------------------------------------------------------------------

    @property
    def active(self) -> bool:
        """Whether ``after_ms`` has passed, so that the adversary misbehaves."""
        return self.machine.world.kernel.now >= self.machine.kind.after_ms

    def right(self, job: JobId, unit: int) -> Digest:
        """Return the digest that an honest machine of this numeric class gets."""
        divergent = self.machine.world.divergent.get(job, 0.0)
        salt = self.machine.world.salts.get(job, job)
        return right_digest(salt, unit, self.machine.kind.numeric_class, divergent)

    def share(self, job: JobId, unit: int, who: bytes) -> bool:
        """Whether ``who`` misbehaves on this unit; a hash selects the share ``rate`` of them."""
        mark = hashlib.sha256(who + job + unit.to_bytes(8, "big")).digest()
        return self.active and int.from_bytes(mark[:4], "big") < self.machine.kind.rate * 2**32

    def wrong(self, job: JobId, unit: int, who: bytes) -> Digest:
        """Return the wrong digest that ``who`` always gives for this unit."""
        digest = Digest(hashlib.sha256(b"wrong" + who + self.right(job, unit)).digest())
        kind = self.machine.kind
        how: Lie = "incomplete" if kind.as_failures else "different"
        self.machine.world.batches.lie(digest, kind.items, how)
        return digest


_WRITES = frozenset(get_args(ef.Write))


def _sorted_out(effects: Sequence[ef.Effect]) -> tuple[list[ef.Write], list[ef.Act]]:
    """Split effects into the writes, which must be durable first, and all others."""
    writes: list[Any] = []
    acts: list[Any] = []
    for effect in effects:
        (writes if type(effect) in _WRITES else acts).append(effect)
    return writes, acts
