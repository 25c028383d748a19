"""Second executions: whole units that the publisher repeats to second or test their voters.

They complete a lone volunteer's votes, build a newcomer's reputation and expose a trusted volunteer
that lies rarely (``protocol/audits.md``). The error bound does not depend on them.
"""

import msgspec

from p2pfleet.core.model.ids import PeerId, sha256
from p2pfleet.core.model.job import QuorumOrOwn
from p2pfleet.core.rules import audit as plan
from p2pfleet.core.rules.claims import GROUP_MS
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.voting.settlement import Settlement


class Repeats(msgspec.Struct):
    """The second executions of one job.

    Attributes:
        queue: The units that wait; ``True`` for one that was drawn at random.
        running: Those that are being executed or compared.
        vetted: How many were started for voters without trust.
        behind: Whether the publisher cannot keep up. It then drops some that were drawn before.
        has_share: Whether it computes an own share, which takes a lone volunteer's units last.
    """

    queue: dict[int, bool] = {}
    running: dict[int, bool] = {}
    vetted: int = 0
    behind: bool = False
    has_share: bool = False
    unit_ms: int = 0

    def __contains__(self, number: int) -> bool:
        return number in self.queue or number in self.running

    def consider(
        self, settlement: Settlement, number: int, context: Context, secret: bytes
    ) -> bool:
        """Queue a unit if it is drawn or tests a voter without trust; return whether it is."""
        drawn = self._is_drawn(settlement, number, context, secret)
        if drawn or self._vets(settlement, number, context):
            self.queue[number] = drawn
        return number in self.queue

    def start(
        self, settlement: Settlement, context: Context, secret: bytes, slots: int
    ) -> list[int]:
        """Return the units to execute now. Those that no longer need it are reviewed again."""
        started = []
        while self.queue and len(self.running) < slots:
            number = next(iter(self.queue))
            drawn = self.queue.pop(number) and settlement.units[number].state == "certified"
            drawn = drawn and (
                not self.behind or self._is_drawn(settlement, number, context, secret)
            )
            if drawn or self._vets(settlement, number, context):
                self.vetted += not drawn
                self.running[number] = True
                started.append(number)
            else:
                settlement.touched[number] = True
        return started

    def _is_drawn(
        self, settlement: Settlement, number: int, context: Context, secret: bytes
    ) -> bool:
        certificate = settlement.units[number].certificate
        if certificate is None or len(certificate.votes) > 1 or not settlement.vets_voters:
            return False
        if context.own_gpu in settlement.units[number].voters_for:  # its node has spot checks
            return False
        ticket = sha256(b"repeat" + secret + settlement.job + number.to_bytes(8, "big"))
        checks = min(map(context.earned, settlement.units[number].voters_for), default=0)
        return int.from_bytes(ticket, "big") % plan.MILLION < plan.repeated_ppm(checks, self.behind)

    def _vets(self, settlement: Settlement, number: int, context: Context) -> bool:
        """Whether a unit has a voter whose vote does not suffice, and whom nobody seconds."""
        unit, gate, manifest = settlement.units[number], settlement.gate, settlement.manifest
        doubtful = not gate.probation.isdisjoint(unit.voters_for)
        if unit.final or not unit.voters_for or not (doubtful or settlement.vets_voters):
            return False
        if isinstance(manifest.stop, QuorumOrOwn):
            return not self.has_share and _has_lone_vote(settlement, number, context)
        if self.vetted >= plan.vetted_units(manifest.units):
            return False
        # A long batch is a costly way to one check, and another voter usually comes.
        busy = settlement.manifest.lease_ms > GROUP_MS and (self.behind or self.running)
        if unit.certificate is not None or (busy and not doubtful):
            return False
        flying = settlement.flying(number, context.now, context.counts)
        if not settlement.missing(number, flying, context.now):
            return False
        if doubtful:
            return not gate.admits([*unit.voters_for, *flying], settlement.gateways)
        return any(lacks_checks(settlement, peer, context) for peer in unit.voters_for)


def _has_lone_vote(settlement: Settlement, number: int, context: Context) -> bool:
    """Whether an open unit was answered by the only volunteer there is. Tabs come and go unseen."""
    unit = settlement.units[number]
    if unit.certificate is not None or context.volunteers > 1 or settlement.gateways:
        return False
    holders = (peer for peer, held in settlement.leases.holding.items() if held)
    return all(peer in unit.voters_for or not context.counts(peer) for peer in holders)


def lacks_checks(settlement: Settlement, peer: PeerId, context: Context) -> bool:
    """Whether further checks would let a voter of a task certify with fewer others."""
    if peer in settlement.gateways:  # a visitor is never trusted, but one check makes it count
        return not context.checks(peer)
    return peer not in (settlement.gate.trusted or ())
