"""Credit accounts: what this node owes its volunteers, and the receipts it has earned.

As a publisher, the node times each answer and credits a unit once, when it is settled and
undisputed. It signs receipts for changed totals about once a minute, and final ones when the job
ends. As a volunteer, it keeps the newest receipt of each job. Both sides store before they act.
Receipts are resent when their peer reconnects, and a few times while it stays connected.
"""

from collections.abc import Iterable, Sequence

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.model.network import NetworkTerms
from p2pfleet.core.rules import credit as rule
from p2pfleet.core.rules.reputation import CAUGHT
from p2pfleet.core.rules.spending import bound_uj
from p2pfleet.core.state.publisher.judge import Judge
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.state.voting.units import Unit
from p2pfleet.core.wire.messages import Claim, Commit, Deliver, Frame, Manifest, Receipt
from p2pfleet.core.wire.verified import VerifiedReceipt

ISSUE_EVERY_MS = 60_000
TOLD_AT_HELLO = 32
TOLD_AGAIN = 4
TELL_AGAIN_TIMES = 2
BACKLOG_MS = 10_000
PEERS_MAX = 4_096
CONFIRMED = ("audited", "ringer")

Kinds = dict[PeerId, dict[int, str]]
"""The kinds of a job's reputation updates, by peer and unit."""


class Answer(msgspec.Struct, array_like=True, gc=False):
    """When this node first saw a claim, and the time until the commitment; ``None`` if unknown."""

    since: Millis | None
    took_ms: int | None = None


class Account(msgspec.Struct, array_like=True):
    """One volunteer's settled units and credit in one job."""

    units: int = 0
    credit: int = 0


class Dues(msgspec.Struct):
    """The credit accounts of one open own job.

    ``answers`` are kept by unit and peer until the unit is credited. ``settled`` units await
    crediting, and ``issued`` is each volunteer's newest receipt.
    """

    job: JobId
    manifest: Manifest
    answers: dict[int, dict[PeerId, Answer]] = {}
    settled: dict[int, bool] = {}
    accounts: dict[PeerId, Account] = {}
    issued: dict[PeerId, Receipt] = {}
    issue_at: Millis | None = None

    # ---- timing -----------------------------------------------------------------------------

    def seen(self, settlement: Settlement, frame: Frame, now: Millis, fresh: bool = True) -> None:
        """Time the accepted claims and the commitments in a frame that has just arrived.

        Only a peer's first claim on a unit counts. Unless it is ``fresh``, its age stays unknown.
        """
        author = frame.author
        for entry in frame.entries:
            match entry:
                case Claim(units=units):
                    for number in units:
                        if settlement.leases.until(author, number) is not None:
                            answers = self.answers.setdefault(number, {})
                            answers.setdefault(author, Answer(now if fresh else None))
                case Commit(items=items):
                    for item in items:
                        answer = self.answers.get(item.unit, {}).get(author)
                        if answer is None or answer.since is None or answer.took_ms is not None:
                            continue
                        answer.took_ms = now - answer.since
                case _:
                    pass

    # ---- earnings ---------------------------------------------------------------------------

    def note(self, effects: Iterable[ef.Effect]) -> None:
        """Note which units these effects settle."""
        for effect in effects:
            if isinstance(effect, ef.SaveUnits) and effect.job == self.job:
                for row in effect.rows:
                    if row.state == "settled":
                        self.settled[row.unit] = True
                    elif row.state == "failed":
                        self.answers.pop(row.unit, None)

    def credit(
        self, settlement: Settlement, judge: Judge, kinds: Kinds, now: Millis, ending: bool = False
    ) -> list[ef.Effect]:
        """Credit the settled units that are not being checked, or all if the job is ``ending``."""
        ready = [number for number in sorted(self.settled) if ending or not judge.tries(number)]
        rows: list[ef.Earning] = []
        for number in ready:
            del self.settled[number]
            rows.extend(self._unit(number, settlement.units[number], kinds))
            self.answers.pop(number, None)
        if not rows:
            return []
        self._add(rows)
        if self.issue_at is None:
            self.issue_at = Millis(now + ISSUE_EVERY_MS)
        return [ef.SaveEarnings(self.job, tuple(rows))]

    def _unit(self, number: int, unit: Unit, kinds: Kinds) -> list[ef.Earning]:
        concerned = {**unit.commits, **unit.votes, **unit.endorsed, **unit.failures}
        by_peer = {peer: kinds.get(peer, {}) for peer in concerned}
        said = {peer: updates[number] for peer, updates in by_peer.items() if number in updates}
        right = [peer for peer, kind in said.items() if kind in CONFIRMED]
        wrong = [peer for peer, kind in said.items() if kind in CAUGHT]
        # A later update may have replaced "false commitment", so consult the unit too.
        wrong.extend(peer for (peer, _), held in unit.opened.items() if not held)
        answers = self.answers.get(number, {})
        body = self.manifest
        rows = []
        for peer in rule.earners(_voters(unit), right, wrong):
            took_ms = answers[peer].took_ms if peer in answers else None
            amount = rule.earned(body.work, body.units, body.lease_ms, took_ms)
            rows.append(ef.Earning(number, peer, amount))
        return rows

    def _add(self, rows: Iterable[ef.Earning]) -> None:
        for row in rows:
            account = self.accounts.setdefault(row.peer, Account())
            account.units += 1
            account.credit += row.credit

    def restore(
        self,
        units: Sequence[ef.UnitRow],
        earnings: Sequence[ef.Earning],
        receipts: Sequence[VerifiedReceipt],
        now: Millis,
    ) -> None:
        """Restore the accounts. Units settled but not yet credited will earn no bonus."""
        self._add(earnings)
        self.issued = {each.receipt.peer: each.receipt for each in receipts}
        credited = {row.unit for row in earnings}
        self.settled = {
            row.unit: True for row in units if row.state == "settled" and row.unit not in credited
        }
        if any(self._changed(peer) for peer in self.accounts):
            self.issue_at = Millis(now + ISSUE_EVERY_MS)

    # ---- receipts ----------------------------------------------------------------------------

    def _changed(self, peer: PeerId) -> bool:
        issued = self.issued.get(peer)
        return issued is None or issued.units != self.accounts[peer].units

    def issue(self, wall_ms: int) -> list[ef.Effect]:
        """Sign a receipt for each peer that has earned more since its last one."""
        self.issue_at = None
        body = self.manifest
        worth = rule.base(body.work, body.units)
        effects: list[ef.Effect] = []
        for peer in sorted(self.accounts):
            if not self._changed(peer):
                continue
            account, last = self.accounts[peer], self.issued.get(peer)
            receipt = self.issued[peer] = Receipt(
                network=body.network,
                job=self.job,
                publisher=body.publisher,
                peer=peer,
                number=0 if last is None else last.number + 1,
                units=account.units,
                work=account.units * worth,
                credit=account.credit,
                issued_ms=wall_ms,
            )
            effects.append(ef.Sign(receipt))
        return effects


def _voters(unit: Unit) -> list[PeerId]:
    """Return the authors of the votes in the unit's certificate."""
    if unit.certificate is None:
        return []
    votes = {*unit.certificate.votes}
    revealed = [
        peer for peer, theirs in unit.votes.items() if any(vote.ref in votes for vote in theirs)
    ]
    return revealed + [
        peer for peer, theirs in unit.endorsed.items() if any(each.ref in votes for each in theirs)
    ]


class CreditAccounts(msgspec.Struct):
    """The accounts of own ``open`` jobs, and the newest receipts ``held`` as a volunteer.

    ``untold`` counts the remaining resends of a peer's receipts, and ``here_since`` is the time of
    its last Hello. ``publishes`` is true once this node has had an own job.
    """

    open: dict[JobId, Dues] = {}
    held: dict[JobId, Receipt] = {}
    untold: dict[PeerId, int] = {}
    here_since: dict[PeerId, Millis] = {}
    publishes: bool = False

    def begin(self, job: JobId, manifest: Manifest) -> Dues:
        """Open the accounts of an own job."""
        self.publishes = True
        dues = self.open[job] = Dues(job, manifest)
        return dues

    # ---- as a publisher ----------------------------------------------------------------------

    def greet(self, peer: PeerId, now: Millis) -> list[ef.Effect]:
        """Send a peer that said Hello its latest receipts."""
        if not self.publishes:
            return []
        self.here_since.pop(peer, None)
        self.here_since[peer] = now
        if len(self.here_since) > PEERS_MAX:
            del self.here_since[next(iter(self.here_since))]
        return [ef.SendReceipts(peer, TOLD_AT_HELLO)]

    def seen(self, source: PeerId, settlement: Settlement, frame: Frame, now: Millis) -> None:
        """Time a frame's answers, unless it was forwarded or is the backlog of a new connection."""
        dues = self.open.get(settlement.job)
        if dues is None or source != frame.author:
            return
        since = self.here_since.get(frame.author)
        if since is not None:
            dues.seen(settlement, frame, now, fresh=now - since >= BACKLOG_MS)

    def settled(
        self,
        settlement: Settlement,
        judge: Judge,
        kinds: Kinds,
        effects: Sequence[ef.Effect],
        now: Millis,
        wall_ms: int,
    ) -> list[ef.Effect]:
        """Credit the units that ``effects`` settled, and sign receipts if they are due."""
        dues = self.open.get(settlement.job)
        if dues is None:
            return []
        dues.note(effects)
        found = dues.credit(settlement, judge, kinds, now)
        if dues.issue_at is not None and dues.issue_at <= now:
            found.extend(dues.issue(wall_ms))
        return found

    def end(
        self, settlement: Settlement, judge: Judge, kinds: Kinds, now: Millis, wall_ms: int
    ) -> list[ef.Effect]:
        """Credit the rest of an own job that ends, and sign its final receipts."""
        dues = self.open.pop(settlement.job, None)
        if dues is None:
            return []
        return [
            *dues.credit(settlement, judge, kinds, now, ending=True),
            *dues.issue(wall_ms),
        ]

    def issued(self, receipt: VerifiedReceipt, present: bool) -> list[ef.Effect]:
        """Store a receipt signed here, then send it if its peer is ``present``."""
        body = receipt.receipt
        effects: list[ef.Effect] = [ef.SaveReceipt(body.job, receipt.sealed)]
        if present:
            effects.append(ef.Send((body.peer,), Deliver(receipt.sealed)))
        self.untold.pop(body.peer, None)
        self.untold[body.peer] = TELL_AGAIN_TIMES
        if len(self.untold) > PEERS_MAX:
            del self.untold[next(iter(self.untold))]
        return effects

    def remind(self, peer: PeerId) -> list[ef.Effect]:
        """Resend a peer its latest receipts, a limited number of times."""
        left = self.untold.pop(peer, 0)
        if left > 1:
            self.untold[peer] = left - 1
        return [ef.SendReceipts(peer, TOLD_AGAIN)] if left else []

    def deadline(self) -> Millis | None:
        """Return when receipts are next due."""
        if not self.open:
            return None
        due = [dues.issue_at for dues in self.open.values() if dues.issue_at is not None]
        return min(due, default=None)

    # ---- as a volunteer ----------------------------------------------------------------------

    def keep(self, receipt: Receipt) -> None:
        """Hold a receipt while its job is known, to validate later ones against."""
        self.held[receipt.job] = receipt

    def spent(self, job: JobId, manifest: Manifest) -> list[ef.Effect]:
        """Report an ended job's energy to its publisher, if this node holds a receipt for it."""
        if job not in self.held:
            return []
        return [ef.TellSpent(manifest.publisher, job, bound_uj(manifest))]

    def forget(self, jobs: Iterable[JobId]) -> None:
        """Drop the receipts of jobs that are no longer known."""
        for job in jobs:
            self.held.pop(job, None)

    def received(
        self,
        source: PeerId,
        receipt: VerifiedReceipt,
        me: PeerId,
        manifest: Manifest | None,
        terms: NetworkTerms,
    ) -> list[ef.Effect]:
        """Validate and store a receipt. ``manifest`` is ``None`` if its job is unknown."""
        body = receipt.receipt
        verdict = rule.judge_receipt(body, me, manifest, self.held.get(body.job), terms)
        if not isinstance(verdict, Accept):
            return [ef.Report(source, verdict)]
        self.keep(body)
        return [ef.SaveReceipt(body.job, receipt.sealed), ef.Report(source, verdict)]
