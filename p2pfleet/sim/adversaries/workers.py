"""Adversaries that run the real core, and cheat in what they compute, keep or deliver.

``rate`` and ``after_ms`` are the keys of the adversary's kind of machine in the scenario.
"""

from collections.abc import Iterator

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Digest, JobId
from p2pfleet.core.wire.messages import Reveal, RevealItem
from p2pfleet.core.wire.verified import VerifiedFrame
from p2pfleet.sim.compute import Answer
from p2pfleet.sim.machine import Behaviour
from p2pfleet.sim.signatures import unseal

TRUSTED_CHECKS = 10
IDENTITIES_MAX = 100
AWAY_MS = (100, 3_000)
COPY_MS = (1, 200)


class Liar(Behaviour):
    """Gives an independent wrong answer for a share ``rate`` of the units, and serves it."""

    @property
    def ring(self) -> bytes:
        """Liars of the same ring choose the same units and give the same wrong answers."""
        return self.machine.peer

    def cheats(self, job: JobId, unit: int) -> bool:
        return self.share(job, unit, self.ring)

    def answer(self, job: JobId, unit: int) -> Answer | None:
        if self.cheats(job, unit):
            return self.wrong(job, unit, self.ring), True
        return super().answer(job, unit)


class FreeRider(Liar):
    """Votes for garbage and serves no output; at a ``rate`` of 1 it also takes no time."""

    def unit_ms(self, ms: int) -> int:
        return 1 if self.active and self.machine.kind.rate >= 1 else ms

    def gives(self, output: Digest) -> bool:
        return not self.active


class Colluder(Liar):
    """Agrees on wrong answers with the other colluders of its ring."""

    @property
    def ring(self) -> bytes:
        return (self.machine.kind.ring or self.machine.kind.name).encode()


class OnOff(Colluder):
    """Colludes while the trust snapshot gives it ``TRUSTED_CHECKS`` or more.

    Once caught it is a newcomer, and honest until it has that many checks again.
    """

    def cheats(self, job: JobId, unit: int) -> bool:
        node = self.machine.node
        known = None if node is None else node.jobs.get(job)
        checks = 0 if known is None else known.settlement.checks(self.machine.peer)
        return checks >= TRUSTED_CHECKS and super().cheats(job, unit)


class Sybil(Colluder):
    """Colludes; when a publisher excludes it, drops its key, frames and outputs and starts anew."""

    _leaving = False

    def started(self) -> None:
        self._leaving = False

    def decide(self, effects: list[ef.Effect]) -> list[ef.Effect]:
        node = self.machine.node
        if node is not None and any(node.me in j.settlement.excluded for j in node.jobs.values()):
            self._leave()
        return effects

    def _leave(self) -> None:
        if self._leaving or self.machine.identities >= IDENTITIES_MAX:
            return
        self._leaving = True
        self.machine.later(0, self._gone)

    def _gone(self) -> None:
        machine = self.machine
        kernel, network = machine.world.kernel, machine.world.network
        machine.crash()
        # By then every peer has noticed that the old identity is gone.
        noticed = network.quality.notice_ms[1] + 1
        machine.later(noticed + kernel.draw(AWAY_MS), self._return)

    def _return(self) -> None:
        self.machine.rename()
        self.machine.start()


class Ambusher(Sybil):
    """Colludes only where no honest volunteer is on the unit, so that no dispute exposes it."""

    def answer(self, job: JobId, unit: int) -> Answer | None:
        machine = self.machine
        right = self.right(job, unit)
        known = None if machine.node is None else machine.node.jobs.get(job)
        if known is None:
            return right, True
        settlement, by_peer = known.settlement, machine.world.by_peer
        holders = {*settlement.leases.units.get(unit, ()), *settlement.unit(unit).commits}
        others = [by_peer[peer] for peer in sorted(holders - {*settlement.excluded, machine.peer})]
        alone = len(others) + 1 >= settlement.at_first and not any(one.honest for one in others)
        if not alone or any(right in one.disk.outputs.get(job, {}) for one in others):
            return right, True
        return super().answer(job, unit)


class Hoarder(Behaviour):
    """Never finishes a share ``rate`` of its units, so its core renews their claims forever."""

    def answer(self, job: JobId, unit: int) -> Answer | None:
        return None if self.share(job, unit, self.machine.peer) else super().answer(job, unit)


class Copier(Behaviour):
    """Waits for another peer's reveal on a share ``rate`` of the units, and copies its digest.

    It lacks the bytes, so it commits to junk. For odd units it backdates its commitment to the
    attempt of the copied vote.
    """

    _waiting: dict[tuple[JobId, int], bool]

    def started(self) -> None:
        self._waiting = {}

    def answer(self, job: JobId, unit: int) -> Answer | None:
        if not self.share(job, unit, self.machine.peer):
            return super().answer(job, unit)
        self._waiting[job, unit] = True
        return None

    def committed_bytes(self, digest: Digest) -> bytes | None:
        return b"whatever it may be"

    def decide(self, effects: list[ef.Effect]) -> list[ef.Effect]:
        kernel, machine = self.machine.world.kernel, self.machine
        for effect in effects:
            if isinstance(effect, ef.SaveFrame):
                for item in self._overheard(effect):
                    if self._waiting.pop((effect.job, item.unit), False):
                        event = ev.UnitExecuted(
                            effect.job, item.unit, item.digest, item.length, COPY_MS[1]
                        )
                        machine.later(kernel.draw(COPY_MS), machine.tell, event)
        return [
            self._early(each) if isinstance(each, ef.MakeCommitments) else each for each in effects
        ]

    def _overheard(self, saved: ef.SaveFrame) -> Iterator[RevealItem]:
        verified = unseal(saved.frame)
        if isinstance(verified, VerifiedFrame) and verified.author != self.machine.peer:
            for entry in verified.frame.entries:
                if isinstance(entry, Reveal):
                    yield from entry.items

    @staticmethod
    def _early(effect: ef.MakeCommitments) -> ef.MakeCommitments:
        items = tuple(
            msgspec.structs.replace(item, attempt=max(0, item.attempt - item.unit % 2))
            for item in effect.items
        )
        return msgspec.structs.replace(effect, items=items)


class Leaver(Behaviour):
    """Works honestly until ``after_ms``, then with chance ``rate`` vanishes with its outputs."""

    def started(self) -> None:
        kernel = self.machine.world.kernel
        if kernel.chance(self.machine.kind.rate):
            wait = max(0, self.machine.kind.after_ms - kernel.now)
            kernel.later(wait + kernel.draw((0, 5_000)), self._leave)

    def _leave(self) -> None:
        self.machine.gone = True
        self.machine.crash()


class Boaster(Behaviour):
    """Declares custody of a share ``rate`` of the assigned blobs without storing them."""

    def keeps(self, digest: Digest) -> bool:
        return int.from_bytes(digest[:4], "big") >= self.machine.kind.rate * 2**32


class _GenerationCheat(Liar):
    """All cheats of one kind agree, so they can certify a wrong answer that only an audit finds."""

    @property
    def ring(self) -> bytes:
        return self.machine.kind.name.encode()


class TokenChanger(_GenerationCheat):
    """Changes one token in the middle of the answer."""

    def tokens(self, job: JobId, unit: int) -> bytes:
        tokens = bytearray(super().tokens(job, unit))
        if tokens and self.cheats(job, unit):
            tokens[len(tokens) // 2] ^= 1
        return bytes(tokens)


class Quantiser(_GenerationCheat):
    """Runs a quantised copy, twice as fast. The tokens are right, but the sketch is not."""

    def effort(self, job: JobId, unit: int, draft: bytes) -> float:
        return super().effort(job, unit, draft) / (2 if self.cheats(job, unit) else 1)


class EarlyStopper(Quantiser):
    """Stops after half of the answer, and saves half of the time."""

    def tokens(self, job: JobId, unit: int) -> bytes:
        tokens = super().tokens(job, unit)
        return tokens[: len(tokens) // 2] if self.cheats(job, unit) else tokens


class RubberStamp(_GenerationCheat):
    """Generates honestly, but votes for a draft at once and guesses its sketch."""

    def cheats(self, job: JobId, unit: int) -> bool:
        return (job, unit) in self.machine.compute.drafts and super().cheats(job, unit)

    def tokens(self, job: JobId, unit: int) -> bytes:
        if self.cheats(job, unit):
            return self.machine.compute.drafts[job, unit]
        return super().tokens(job, unit)

    def effort(self, job: JobId, unit: int, draft: bytes) -> float:
        return 0.0 if self.cheats(job, unit) else super().effort(job, unit, draft)
