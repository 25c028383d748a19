"""The publisher's judge: which units to execute locally, and when a unit is final.

A certified unit is provisional. Its output is fetched and its commitments are checked. A disputed
unit is then executed locally; any other waits in a lot (``lots``) until the lot's sample has
passed. Only a local execution counts against a volunteer or fails a unit (``protocol/audits.md``).
Of a batch, only single items are executed (``items``) unless there is a dispute.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice

import msgspec

from p2pfleet.core.effects import (
    CheckCommitments,
    CheckItems,
    Compare,
    Effect,
    Execute,
    Move,
    OpenedCommitment,
    OpenJob,
    SaveAudits,
    SaveUnits,
)
from p2pfleet.core.events import ItemsChecked
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Digest, Millis, PeerId, cid_from_sha256
from p2pfleet.core.model.job import BlobRef, RunOptions
from p2pfleet.core.rules import audit as plan
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.rules import terms
from p2pfleet.core.rules.reputation import DIFFERED, PROVED
from p2pfleet.core.state.publisher.conduct import Conduct
from p2pfleet.core.state.publisher.items import ItemChecks
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.core.state.publisher.spare_votes import SpareVotes
from p2pfleet.core.state.publisher.stalls import Stalls
from p2pfleet.core.state.publisher.trials import AGREES, DISSENT, Trial, is_foreign
from p2pfleet.core.state.voting import ballots
from p2pfleet.core.state.voting.settlement import Counts, Outcome, Settlement
from p2pfleet.core.state.voting.units import Unit
from p2pfleet.core.wire.messages import Audit, Entry, Manifest, OpenRingers, Ringer

AUDITS_AT_ONCE = 2
COMPARED_AT_ONCE = 8
MISHAPS = ("wall", "killed", "crash", "unavailable")
MISHAPS_MAX = 3


class Context(msgspec.Struct, frozen=True):
    """What the judge needs to know of the node's peers.

    ``sources`` may have the job's inputs. ``checks`` is a peer's current record, which the trust
    snapshot follows only after a while.
    """

    now: Millis
    counts: Counts
    present: Callable[[PeerId], bool]
    numeric_class: Callable[[PeerId], bytes]
    sources: Callable[[], tuple[PeerId, ...]]
    checks: Callable[[PeerId], int]


class Judge(msgspec.Struct):
    """The judge of one job. After a restart it is rebuilt from frames, moves and ``tally``.

    Attributes:
        here: Outputs that are durably here.
        reviewed: The certified digest of each unit that waits in ``lots``.
        uncompared: Units with dissenting answers that wait for a comparison.
        dissent: The finished comparisons of such answers, by unit.
        doubted: Units that wait to be executed outside the sample.
        optional: How many items the optional executions have taken (see :meth:`_in_doubt`).
        checked: Finished item checks that the next round concludes.
        executing: Units in the sandbox.
        answers: Own answers that have not been compared with the votes yet.
        audited: Units whose ``Audit`` entry is written.
        unable: Units that cannot be executed here.
        moves: Moves that the next round applies.
    """

    me: PeerId
    coin: bytes
    lots: Lots = msgspec.field(default_factory=Lots)
    conduct: Conduct = msgspec.field(default_factory=Conduct)
    stalls: Stalls = msgspec.field(default_factory=Stalls)
    items: ItemChecks = msgspec.field(default_factory=ItemChecks)
    checked: list[ItemsChecked] = []
    tally: AuditTally = AuditTally()
    saved: AuditTally = AuditTally()
    ringers: dict[int, Digest] = {}
    secret: bytes = b""
    ringers_opened: bool = False
    here: dict[Digest, bool] = {}
    checking: dict[tuple[int, int, PeerId], bool] = {}
    reviewed: dict[int, Digest] = {}
    uncompared: dict[int, bool] = {}
    dissent: dict[int, Trial] = {}
    doubted: dict[int, bool] = {}
    optional: int = 0
    opened: bool = False
    opening: bool = False
    executing: dict[int, bool] = {}
    unstarted: list[int] = []
    mishaps: dict[int, int] = {}
    answers: dict[int, Digest] = {}
    trials: dict[int, Trial] = {}
    audited: dict[int, bool] = {}
    unable: dict[int, bool] = {}
    spare: SpareVotes = msgspec.field(default_factory=SpareVotes)
    moves: list[Move] = []

    @classmethod
    def create(cls, me: PeerId, coin: bytes, manifest: Manifest) -> Judge:
        """Return the judge of a job in which nothing has happened yet."""
        return cls(me, coin, Lots(manifest.trust.audit_ppm, manifest.units))

    def restore(self, tally: AuditTally) -> None:
        """Continue from the tally that was saved before a restart."""
        self.tally = self.saved = tally
        self.lots.level, self.lots.ratchet = tally.level, bool(tally.ratchet)

    def keep_rate(self) -> None:
        """Never lower a raised sampling rate, so that findings do not widen the bound."""
        self.lots.ratchet = True
        self._count(ratchet=1)

    def learn(self, settlement: Settlement, options: RunOptions) -> None:
        """The unit table is known. In a job that was recovered from others, that may come late."""
        if options.batch and not self.options.batch:
            self.lots = Lots(self.lots.audit_ppm, options.items, options, level=self.lots.level)
            self.lots.ratchet = bool(self.tally.ratchet)
            settlement.touched.update(dict.fromkeys(self.reviewed, True))
            self.reviewed = {}

    @property
    def options(self) -> RunOptions:
        """How the job's items are batched."""
        return self.lots.options

    @property
    def busy(self) -> bool:
        """Whether something is under way that may still move a record."""
        return bool(
            self.trials or self.executing or self.answers or self.doubted or self.items.running
        )

    def tries(self, number: int) -> bool:
        """Whether a unit is queued for execution here, executing, or being compared."""
        return number in self.doubted or self._under_way(number)

    def _under_way(self, number: int) -> bool:
        return (
            number in self.executing
            or number in self.answers
            or number in self.trials
            or number in self.items.running
        )

    def know(self, secret: bytes, ringers: tuple[Ringer, ...]) -> None:
        """These units' answers are known from the beginning, and their outputs are here."""
        self.secret = secret
        self.ringers = {each.unit: each.digest for each in ringers}
        self.here.update((each.digest, True) for each in ringers)

    # ---- a unit has changed ------------------------------------------------------------------

    def review(self, settlement: Settlement, number: int, context: Context) -> list[Effect]:
        """Take the next step for a unit that has changed."""
        unit = settlement.units[number]
        digest = None if unit.certificate is None else unit.certificate.digest
        # A comparison tells its source which unit was drawn: it is too late then to retract it.
        changed = unit.state != "certified" or self.reviewed.get(number) != digest
        if changed and number not in self.trials:
            self._unlist(number)
        if unit.final:
            return []
        stuck = number in settlement.stuck
        if unit.audit is None and number not in self.audited and not self._under_way(number):
            if number in self.ringers and (stuck or unit.state != "open"):
                return self._try(settlement, number, self.ringers[number], "ringer", context)
            if stuck and number in self.unable:
                return _fail(settlement, number, settlement.stuck[number])
            if digest is None and self._in_doubt(settlement, number, context):
                self.doubted[number] = True
        if digest is None or digest not in self.here:
            return []
        checks = self._open_commitments(settlement, number, unit, digest)
        if checks or any((number, a, p) in self.checking for p, a in self._voted(unit, digest)):
            return checks
        if unit.audit is not None:
            if not self._screened(settlement, number, digest, context):
                return []
            self._count(executed=self._outputs(number))
            return [self._settle(settlement, (number,))]
        if number in self.audited or self._under_way(number):
            return []
        if not self._screened(settlement, number, digest, context):
            return []
        if self.items.refuted(number, digest):
            self.doubted[number] = True
            return []
        unknown = self._uncompared(settlement, number, digest, context)
        if unknown:
            self._unlist(number)
            # One execution may expose the dissenter, and make all further downloads needless.
            if len(self.trials) >= COMPARED_AT_ONCE or self._checks_pending():
                self.uncompared[number] = True
                return []
            return self._compare(settlement, number, Trial(digest, DISSENT), unknown)
        if self._in_doubt(settlement, number, context):
            self._unlist(number)
            self.doubted[number] = True
        elif number not in self.reviewed:
            self.doubted.pop(number, None)
            self.reviewed[number] = digest
            self.lots.add(number)
        return []

    def _unlist(self, number: int) -> None:
        if self.reviewed.pop(number, None) is not None:
            self.lots.remove(number)

    @staticmethod
    def _voted(unit: Unit, digest: Digest) -> list[tuple[PeerId, int]]:
        return [
            (peer, vote.attempt)
            for peer in sorted(unit.votes)
            for vote in unit.votes[peer]
            if vote.digest == digest
        ]

    def _open_commitments(
        self, settlement: Settlement, number: int, unit: Unit, digest: Digest
    ) -> list[Effect]:
        items = []
        for peer, attempt in self._voted(unit, digest):
            key = (number, attempt, peer)
            if (peer, attempt) in unit.opened or key in self.checking:
                continue
            vote = unit.vote(peer, attempt)
            assert vote is not None
            self.checking[key] = True
            items.append(OpenedCommitment(number, attempt, peer, vote.seed, vote.commitment))
        return [CheckCommitments(settlement.job, digest, tuple(items))] if items else []

    def commitments_checked(
        self,
        settlement: Settlement,
        good: tuple[tuple[int, int, PeerId], ...],
        bad: tuple[tuple[int, int, PeerId], ...],
    ) -> None:
        """Note which commitments held the bytes."""
        for held, group in ((True, good), (False, bad)):
            for number, attempt, peer in group:
                self.checking.pop((number, attempt, peer), None)
                settlement.unit(number).opened[peer, attempt] = held
                if not held:
                    self.moves.append(Move(number, peer, "false commitment"))

    def commitments_lost(self, digest: Digest, lost: tuple[tuple[int, int, PeerId], ...]) -> None:
        """An output that was here is here no more: what was to be held against it waits for it."""
        self.here.pop(digest, None)
        for key in lost:
            self.checking.pop(key, None)
            self._unlist(key[0])

    # ---- doubts ------------------------------------------------------------------------------

    def _uncompared(
        self, settlement: Settlement, number: int, digest: Digest, context: Context
    ) -> list[Digest]:
        """Return the dissenting answers that have not been compared with the certified one."""
        others = ballots.dissenters(settlement, number, digest, context.now, context.counts)
        if number in self.dissent and self.dissent[number].digest != digest:
            del self.dissent[number]
        known = self.dissent[number].verdicts if number in self.dissent else {}
        return sorted({other for other in others.values() if other not in known})

    def _in_doubt(self, settlement: Settlement, number: int, context: Context) -> str:
        """Return whether a unit's execution outside the sample is ``needed`` or ``optional``.

        Fresh keys can cause the optional ones at will, so a job has a limited number of them. The
        error bound does not depend on them: they only expose liars sooner than the sample would.
        """
        unit = settlement.units[number]
        if number in self.unable or number in self.audited or unit.final:
            return ""
        if number in settlement.stuck:
            return "needed"
        limit = plan.optional_checks(self.lots.units, self.options.batch)
        if unit.certificate is None:
            split = unit.votes_against and unit.used > settlement.of_newcomers
            return "optional" if split and self.optional < limit else ""
        if self.items.refuted(number, unit.certificate.digest):
            return "optional" if self.optional < limit else ""
        disputing = []
        trial = self.dissent.get(number)
        if trial is not None and trial.digest == unit.certificate.digest:
            now, counts = context.now, context.counts
            others = ballots.dissenters(settlement, number, trial.digest, now, counts)
            for peer, other in others.items():
                left = is_foreign(peer, self.me, context.numeric_class) and not context.present(
                    peer
                )
                verdict = trial.verdict(other)
                if verdict == "different" or (verdict == "unavailable" and not left):
                    disputing.append(peer)
        if any(map(self.conduct.proven, disputing)):
            return "needed"
        alarmed = self.lots.audit_ppm and (settlement.excluded or self.tally.wrong)
        untested = alarmed and not any(map(self.conduct.established, unit.voters_for))
        if not disputing:  # a quarter is kept for disputes, each of which exposes somebody
            qualifies = not self.options.batch and self._qualifies(settlement, unit, context)
            limit = limit * 3 // 4 if untested or qualifies else 0
        return "optional" if self.optional < limit else ""

    def _qualifies(self, settlement: Settlement, unit: Unit, context: Context) -> bool:
        """Whether to check a result now, so that its voters are trusted early in the job."""
        trusted = terms.trusted_checks(settlement.manifest.stop)
        crowd = settlement.manifest.trust.crowd
        return (
            bool(self.lots.audit_ppm)
            and self.optional < plan.qualifying_checks(self.lots.units, trusted, crowd)
            and any(context.checks(peer) < trusted for peer in unit.voters_for)
        )

    def _checks_pending(self) -> bool:
        return bool(self.doubted) or self._checking_one()

    def _checking_one(self) -> bool:
        """Whether an execution outside the sample is under way."""
        tried = [number for number, trial in self.trials.items() if trial.kind != DISSENT]
        return any(n not in self.lots.drawn for n in (*self.executing, *self.answers, *tried))

    # ---- own executions ----------------------------------------------------------------------

    def advance(self, settlement: Settlement, context: Context) -> list[Effect]:
        """Start the executions that are due, and settle the lot if its sample has passed."""
        effects: list[Effect] = []
        # One at a time: each may exclude a peer, and so remove the reason for the others.
        while self.doubted and not self._checking_one():
            number = next(iter(self.doubted))
            del self.doubted[number]
            doubt = self._in_doubt(settlement, number, context)
            if doubt and not self._under_way(number):
                self.optional += self.lots.size(number) if doubt == "optional" else 0
                self._start(number)
            else:
                self._expel(settlement, number, context)
                settlement.touched[number] = True
        for number in list(islice(self.items.unscreened, self.items.room)):
            del self.items.unscreened[number]
            settlement.touched[number] = True
        if not self._checks_pending():
            room = max(0, COMPARED_AT_ONCE - len(self.trials))
            for number in list(islice(self.uncompared, room)):
                del self.uncompared[number]
                settlement.touched[number] = True
        if not (self._checks_pending() and self.lots.audit_ppm):
            effects += self._sample(settlement, context)
        if self.stalls.queue and not self._checks_pending():
            stalled = self.stalls.next(settlement, context.now, self._may_take_over)
            if stalled is not None:
                self._start(stalled)
        if not (self.unstarted or self.items.unsent):
            return effects
        sources = context.sources()
        if not self.opened:
            return effects + self.open_job(settlement, sources)
        effects += [Execute(settlement.job, n, sources) for n in self.unstarted]
        effects += [msgspec.structs.replace(each, sources=sources) for each in self.items.send()]
        self.unstarted = []
        return effects

    def _sample(self, settlement: Settlement, context: Context) -> list[Effect]:
        last = self._all_listed(settlement)
        while len(self.lots.drawn) < AUDITS_AT_ONCE:
            drawn = self.lots.draw(self.coin + settlement.job, last)
            if drawn is None:
                break
            if self.options.batch:
                passed = self.items.batches[drawn].passed  # before a finding in their lot
                items = tuple(item for item in self.lots.drawn[drawn].items if item not in passed)
                self.items.start(
                    CheckItems(settlement.job, drawn, self.reviewed[drawn], items, False)
                )
            else:
                self._start(drawn)
        return self.settle_lot(settlement, context, last and self.lots.sampled)

    def _all_listed(self, settlement: Settlement) -> bool:
        """Whether no further result can be expected to join the lot."""
        if settlement.count("open") or settlement.count("contested"):
            return False
        # An output that is lost and cannot be made here must not hold up all the others.
        unlisted = [settlement.units[n] for n in self.unable if n not in self.reviewed]
        lost = [u for u in unlisted if u.certificate and u.certificate.digest not in self.here]
        return len(self.reviewed) + len(lost) == settlement.count("certified")

    def _may_take_over(self, number: int) -> bool:
        return not (number in self.unable or number in self.audited or self._under_way(number))

    def _start(self, number: int) -> None:
        if number not in self.executing:
            self.executing[number] = True
            self.unstarted.append(number)

    def open_job(self, settlement: Settlement, sources: tuple[PeerId, ...]) -> list[Effect]:
        """Have model and table opened here, unless they are or that is under way."""
        if self.opened or self.opening:
            return []
        self.opening = True
        return [OpenJob(settlement.job, settlement.manifest, sources)]

    def job_opened(self) -> None:
        """The own job's model can be run here."""
        self.opened, self.opening = True, False

    def not_opened(self, settlement: Settlement) -> list[Effect]:
        """Model or table could not be had."""
        self.opening = False
        self.checked += [ItemsChecked(c.job, c.unit, c.digest, "unable") for c in self.items.send()]
        numbers, self.unstarted = self.unstarted, []
        return [each for n in numbers for each in self.faulted(settlement, n, "unavailable", "")]

    def executed(self, number: int, digest: Digest) -> None:
        """An execution gave this answer, whose bytes are durably here."""
        if self.executing.pop(number, False):
            self.here[digest] = True
            self.answers[number] = digest

    def faulted(self, settlement: Settlement, number: int, kind: str, reason: str) -> list[Effect]:
        """An execution failed. Unless this machine may be the cause, the unit fails."""
        if number not in self.executing:
            return []
        if kind in MISHAPS:
            self.mishaps[number] = self.mishaps.get(number, 0) + 1
            if self.mishaps[number] < MISHAPS_MAX:
                self.unstarted.append(number)
                return []
        del self.executing[number]
        self.unable[number] = settlement.touched[number] = True
        unit = settlement.unit(number)
        if unit.certificate is not None and kind in ("model", "input", "output"):
            # No machine can run it, so the result is invented.
            self.moves += [Move(number, peer, DIFFERED) for peer in unit.voters_for]
            self._sampled(settlement, number, wrong=True)
        elif unit.certificate is not None:  # this machine may be too small for it
            if number in self.lots.drawn:
                self.lots.skip(number)
            return []
        if kind != "unavailable" and (unit.failures or kind not in MISHAPS):
            return _fail(settlement, number, f"{kind}: {reason}"[:200])
        if unit.used >= settlement.manifest.stop.replicas_max:
            said = f"{unit.used} replicas gave no answers that count together"
            return _fail(settlement, number, settlement.stuck.get(number, said))
        return []

    # ---- items of batches --------------------------------------------------------------------

    def _screened(
        self, settlement: Settlement, number: int, digest: Digest, context: Context
    ) -> bool:
        """Whether a certified output needs no screening any more; otherwise see to it."""
        if not self.options.batch or self.items.batch(number, digest).screened:
            return True
        if number in self.items.running:
            return False
        if self.items.room:
            # The failures of a batch that was executed here only have to be counted.
            unit, items = settlement.units[number], []
            failures = unit.audit is None
            if failures and self._qualifies(settlement, unit, context) and not self.lots.draws_all:
                self.optional += 1
                items.append(self.lots.chance(self.coin + settlement.job, self.lots.size(number)))
            self.items.start(CheckItems(settlement.job, number, digest, tuple(items), failures))
        else:
            self.items.unscreened[number] = True
        return False

    def _outputs(self, number: int) -> int:
        """Return how many items of a screened unit are known to have an output."""
        if not self.options.batch:
            return 1
        failed = self.items.batches[number].failed
        return 0 if failed is None else self.lots.size(number) - len(failed)

    def _conclude_check(self, settlement: Settlement, event: ItemsChecked, around: Context) -> None:
        """Judge the voters for a batch by some of its items, and pass or reject their block."""
        check, number, verdict = self.items.finish(event), event.unit, event.verdict
        if check is None:
            return
        unit, batch = settlement.units[number], self.items.batch(number, check.digest)
        if verdict == "lost":  # the unit is reviewed when its output has been fetched again
            self.here.pop(check.digest, None)
            self._unlist(number)
            return
        batch.screened = settlement.touched[number] = True
        batch.failed = batch.failed if event.failed is None else event.failed
        if unit.audit is not None or unit.final:
            return
        if verdict == "unable":
            if number in self.lots.drawn:
                self.lots.skip(number)
            return
        trial = Trial(check.digest, "audited", verdicts={check.digest: verdict})
        trial.explain(unit, self.me, around.numeric_class)
        verdict = trial.verdicts[check.digest]
        voters = sorted(p for p, votes in unit.votes.items() if votes[0].digest == check.digest)
        if verdict not in AGREES:
            batch.refuted = True
            if verdict == "different":  # the others are judged when the whole batch is executed
                for peer in voters:
                    if not is_foreign(peer, self.me, around.numeric_class):
                        self._catch(number, peer, "failed audit")
            self._sampled(settlement, number, wrong=True)
            return
        self._count(near=verdict == "near")
        batch.passed |= frozenset(check.items)
        if number in self.lots.drawn:
            self.lots.accept(number)
        # One check for a batch, however many items passed: a cheat may falsify whole batches.
        if check.items and not batch.credited and verdict == "same":
            batch.credited = True
            opened = {peer for (peer, _), held in unit.opened.items() if held}
            self.moves += [Move(number, peer, "audited") for peer in voters if peer in opened]
        elif check.items and verdict == "near":
            for peer in voters:
                self.conduct.note(peer, "audited")

    def _expel(self, settlement: Settlement, number: int, context: Context) -> None:
        """Exclude the voters for a refuted batch that is not executed here, so that it reopens."""
        unit = settlement.units[number]
        if unit.state != "certified" or unit.certificate is None or self._under_way(number):
            return
        digest = unit.certificate.digest
        if self.items.refuted(number, digest) and number not in self.audited:
            for peer in ballots.supporters(
                settlement, number, digest, context.now, lambda p: p not in settlement.excluded
            ):
                self.conduct.expel(peer)
                self.moves.append(Move(number, peer, DIFFERED))

    # ---- comparisons -------------------------------------------------------------------------

    def compare_answers(self, settlement: Settlement, context: Context) -> list[Effect]:
        """Compare the votes on each unit that was executed here with its result."""
        checked, self.checked = self.checked, []
        for event in checked:
            self._conclude_check(settlement, event, context)
        answers, self.answers = self.answers, {}
        return [
            effect
            for number, digest in answers.items()
            for effect in self._try(settlement, number, digest, "audited", context)
        ]

    def _try(
        self, settlement: Settlement, number: int, digest: Digest, kind: str, context: Context
    ) -> list[Effect]:
        """Compare every answer that counts with one that is known to be right."""
        unit = settlement.unit(number)
        certified = None if unit.certificate is None else unit.certificate.digest
        others = {votes[0].digest for peer, votes in unit.votes.items() if context.counts(peer)}
        trial = Trial(digest, kind, certified=certified)
        return self._compare(settlement, number, trial, sorted(others - {digest}))

    def _compare(
        self, settlement: Settlement, number: int, trial: Trial, others: Iterable[Digest]
    ) -> list[Effect]:
        self.trials[number] = trial
        effects: list[Effect] = []
        for other in others:
            holders = settlement.units[number].holders(other)
            lengths = [length for _, length in holders]
            length = max(sorted(set(lengths)), key=lengths.count)
            ref = BlobRef(cid_from_sha256(other), 0, length, bytes(other))
            trial.waiting[other] = True
            sources = tuple(peer for peer, _ in holders)
            batched = bool(self.options.batch)
            effects.append(Compare(settlement.job, number, ref, trial.digest, sources, batched))
        return effects

    def compared(self, number: int, candidate: Digest, verdict: str) -> None:
        """Note the result of a comparison."""
        trial = self.trials.get(number)
        if trial is not None and trial.waiting.pop(candidate, False):
            trial.verdicts[candidate] = verdict

    def ripe(self) -> list[int]:
        """Units whose trial has every verdict that it needs; sorted."""
        return sorted(number for number, trial in self.trials.items() if not trial.waiting)

    def conclude(self, settlement: Settlement, number: int, context: Context) -> list[Entry]:
        """End a trial; return the publisher's word on the unit if it executed it."""
        trial = self.trials.pop(number)
        unit = settlement.units[number]
        if trial.kind == DISSENT:
            trial.verdicts.update(self.dissent.get(number, trial).verdicts)
            self.dissent[number] = trial
            return []
        self.audited[number] = True
        trial.explain(unit, self.me, context.numeric_class)
        self._judge_voters(unit, number, trial, context)
        verdict = "same" if trial.certified is None else trial.verdict(trial.certified)
        # The output of a drawn unit is here, so only one outside the sample can be unavailable.
        wrong = verdict not in AGREES and (verdict != "unavailable" or number in self.lots.drawn)
        self._count(near=verdict == "near")
        if trial.certified is not None and self.items.refuted(number, trial.certified):
            self._count(wrong=-1)  # it was counted when it was refuted
            if not wrong:  # only the size of the whole output made its items fail
                self.optional -= self.lots.size(number)
        self._sampled(settlement, number, wrong)
        certified = None if unit.certificate is None else unit.certificate.digest
        for voted in (certified, unit.leading):
            if voted is not None and voted in self.here and trial.verdict(voted) == "same":
                return [Audit(number, voted)]
        return [Audit(number, trial.digest)]

    def _sampled(self, settlement: Settlement, number: int, wrong: bool) -> None:
        """Count the result of an execution, and pass or reject the lot if the unit was drawn."""
        drawn = number in self.lots.drawn
        self._count(wrong=wrong, findings=drawn and wrong)
        if drawn and wrong:
            for other in self.lots.reject(number):
                del self.reviewed[other]
        elif drawn:
            self.lots.accept(number)
        self._unlist(number)
        if wrong:  # the same cheat may have other keys, none of which has passed a check
            settlement.touched.update(dict.fromkeys(self.reviewed, True))

    def _judge_voters(self, unit: Unit, number: int, trial: Trial, context: Context) -> None:
        for peer, kind in trial.outcomes(unit, self.me, context.numeric_class):
            if kind == "near":
                self.conduct.note(peer, trial.kind)
            elif kind in PROVED:
                self._catch(number, peer, kind)
            else:
                self.moves.append(Move(number, peer, kind))

    def _catch(self, number: int, peer: PeerId, kind: str) -> None:
        # In the place of a check that the same batch has earned, it would spare the later ones.
        if self.options.batch:
            self.moves.append(Move(number, peer, ""))
        self.moves.append(Move(number, peer, kind))

    # ---- settled -----------------------------------------------------------------------------

    def settle_lot(self, settlement: Settlement, context: Context, last: bool) -> list[Effect]:
        """Settle the results whose blocks have passed, if they fill a lot or are the ``last``."""
        if settlement.touched or self.moves:
            return []  # some of them may just have lost their certificates
        lot = self.lots.take(last)
        for number in sorted({n for n, _, _ in self.checking if n in lot}) if lot else ():
            self.lots.passed[number] = lot.pop(number)  # a late commitment is being opened
        if not lot:
            return []
        checked = covered = 0
        winners = {}
        for number in lot:
            digest = self.reviewed.pop(number)
            batch = self.items.batches.get(number)
            passed = 0 if batch is None else len(batch.passed.difference(batch.failed or ()))
            checked += passed
            covered += lot[number] * (self._outputs(number) - passed)
            if batch is not None and batch.credited:
                continue  # another move would replace the check that its voters have earned
            counted = ballots.counted(settlement, number, context.now, context.counts)
            winners[number] = rule.candidate(digest, counted)
        self.moves += self.spare.weigh(settlement, winners, context.checks)
        self._count(executed=checked, checked=checked, covered=covered)
        return [self._settle(settlement, lot)]

    def _settle(self, settlement: Settlement, numbers: Iterable[int]) -> Effect:
        rows = []
        for number in numbers:
            self.dissent.pop(number, None)
            self.items.batches.pop(number, None)
            self._unlist(number)
            rows.append(settlement.settle(number))
        return SaveUnits(settlement.job, tuple(rows))

    def _count(self, **more: int) -> None:
        # A crash between a verdict and its Audit entry has a unit counted twice.
        most = self.lots.units
        sums = {name: min(most, getattr(self.tally, name) + count) for name, count in more.items()}
        self.tally = msgspec.structs.replace(self.tally, **sums)

    def save(self, settlement: Settlement) -> list[Effect]:
        """Have the tally written down, if it has changed."""
        if self.tally.level != self.lots.level:
            self.tally = msgspec.structs.replace(self.tally, level=self.lots.level)
        if self.tally == self.saved:
            return []
        self.saved = self.tally
        return [SaveAudits(settlement.job, self.tally)]

    def open_ringers(self) -> list[Entry]:
        """The job is over: say which units were ringers."""
        if self.ringers_opened or not self.ringers:
            return []
        self.ringers_opened = True
        return [OpenRingers(self.secret, ringer_list(self.ringers))]


def ringer_list(ringers: dict[int, Digest]) -> tuple[Ringer, ...]:
    """Ringers as they are told: by unit."""
    return tuple(Ringer(number, ringers[number]) for number in sorted(ringers))


def _fail(settlement: Settlement, number: int, reason: str) -> list[Effect]:
    outcome = Outcome()
    settlement.fail(number, reason, outcome)
    return [SaveUnits(settlement.job, tuple(outcome.rows))] if outcome.rows else []
