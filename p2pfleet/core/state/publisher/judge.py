"""The publisher's judge: the next step for each unit, from its certificate to the ledger.

A certified unit is provisional. Its output is fetched, its commitments are opened (``outputs``) and
it is screened (``items``). A disputed unit (``disputes``), or one that tests its voters
(``repeats``), is then executed here (``executions``); any other waits in a lot until the lot's
sample has passed (``settling``). Only a local execution counts against a volunteer (``verdicts``)
or fails a unit (``protocol/audits.md``). Idle cores compute further units, which need no votes
(``own_share``).

The review of a unit does not depend on whether it was drawn, so peers cannot tell that from what
the publisher asks of them.
"""

from collections.abc import Collection
from itertools import islice

from msgspec.structs import replace

from p2pfleet.core.effects import CheckItems, Effect, Execute, ReputationUpdate, SaveUnits, Withdraw
from p2pfleet.core.events import CommitmentsChecked
from p2pfleet.core.model.ids import Digest, Millis
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.rules import audit as plan
from p2pfleet.core.rules.reputation import DIFFERED, OWN_CHECKS
from p2pfleet.core.state.publisher import verdicts
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.publisher.disputes import Doubt
from p2pfleet.core.state.publisher.executions import (
    LOCAL_FAULTS,
    ON_EVERY_MACHINE,
    UNAVAILABLE,
    Fault,
)
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.core.state.publisher.own_share import REOPEN_MS
from p2pfleet.core.state.publisher.repeats import lacks_checks
from p2pfleet.core.state.publisher.settling import Settling
from p2pfleet.core.state.publisher.state import JudgeState, Ringers
from p2pfleet.core.state.publisher.trials import OutputComparison
from p2pfleet.core.state.voting import budget
from p2pfleet.core.state.voting.settlement import Outcome, Settlement
from p2pfleet.core.state.voting.units import Unit
from p2pfleet.core.wire.messages import Entry, Manifest, Ringer

AUDITS_A_SLOT = 2
COMPARED_AT_ONCE = 8
OTHER_BYTES = "no peer delivered the output that was audited, and this machine computes other bytes"


class Judge(JudgeState):
    @classmethod
    def create(cls, sampling_secret: bytes, manifest: Manifest) -> Judge:
        """Return the judge of a job in which nothing has happened yet."""
        return cls(Settling(sampling_secret, Lots(manifest.trust.audit_ppm, manifest.units)))

    def is_behind(self) -> bool:
        """Whether audits or second executions pile up."""
        slots, repeats = self.executions.slots, len(self.repeats.queue) + len(self.repeats.running)
        lots, unit_ms = self.settling.lots, self.repeats.unit_ms
        rows = len(self.disputes.doubted) + sum(len(c.items) for c in self.items.running.values())
        rows += 0 if lots.in_parts else len(lots.drawn)
        if len(lots.drawn) >= AUDITS_A_SLOT * slots:  # further draws wait for these
            rows += len(lots.waiting) * lots.largest // plan.block_units(lots.audit_ppm, lots.level)
        if rows > slots and rows * unit_ms // lots.largest > plan.AUDITS_MS * slots:
            return True
        return plan.is_behind(repeats, unit_ms, slots)

    # ---- events ------------------------------------------------------------------------------

    def learn(self, settlement: Settlement, options: RunOptions, needs: Collection[str]) -> None:
        """Note what the unit table declares."""
        self.settling.learn(settlement, options)
        self.conduct.pin(needs)

    def know(self, secret: bytes, ringers: tuple[Ringer, ...]) -> None:
        """Note the job's ringers, whose outputs are here."""
        self.ringers = Ringers(secret, {each.unit: each.digest for each in ringers})
        for each in ringers:
            self.outputs.here.setdefault(each.digest, 0)

    def commitments_checked(self, settlement: Settlement, event: CommitmentsChecked) -> None:
        """Record which commitments matched. Those to a lost output wait until it is refetched."""
        self.outputs.opened(settlement, event.good, held=True)
        self.outputs.opened(settlement, event.bad, held=False)
        self.conduct.updates += [
            ReputationUpdate(unit, peer, "false commitment") for unit, _, peer in event.bad
        ]
        for key in event.lost:
            self.outputs.here.pop(event.digest, None)
            self.outputs.checking.pop(key, None)
            self.settling.remove(key[0])

    def not_opened(self, settlement: Settlement, reason: str) -> list[Effect]:
        """Note that the model or table is unavailable."""
        self.items.not_opened()
        fault = Fault(UNAVAILABLE, reason)
        waited = self.executions.not_opened()
        return [effect for number in waited for effect in self.faulted(settlement, number, fault)]

    def compute(self, settlement: Settlement, cores: int, unit_ms: int) -> None:
        """Let the own share take ``cores`` from now on."""
        self.share.cores, self.share.unit_ms = cores, max(1, unit_ms)
        self.repeats.has_share = bool(cores)
        if cores:
            self.share.charge(settlement)

    def halt(self, settlement: Settlement) -> list[Effect]:
        """Stop the executions that check no result: the own share, and those of stalled units."""
        self.stalls.queue = []
        stopped = tuple(n for n in sorted(self.share.taken) if self.executions.cancel(n))
        for number in stopped:
            del self.share.taken[number]
        return [Withdraw(settlement.job, stopped, kill=False)] if stopped else []

    def executed(self, number: int, digest: Digest, length: int, wall_ms: int = 0) -> None:
        """Note an execution's answer, whose bytes are durably here."""
        if self.executions.executed(number, digest):
            self.outputs.here[digest] = length
            if number in self.share.taken:
                self.share.timed(wall_ms)

    def faulted(self, settlement: Settlement, number: int, fault: Fault) -> list[Effect]:
        """Note that an execution failed. Unless this machine may be the cause, the unit fails."""
        if not self.executions.faulted(number, fault):
            return []
        self.disputes.checking.pop(number, None)
        if self.share.taken.pop(number, False) and fault.kind in LOCAL_FAULTS:
            self.share.unable[number] = True
        settlement.touched[number] = True
        unit, invented = settlement.unit(number), fault.kind in ON_EVERY_MACHINE
        if number in self.settling.drawn and not self.settling.lots.in_parts:
            self.settling.judge(settlement, number, "different" if invented else "unable")
        if self.repeats.running.pop(number, False) and not invented:
            return []  # volunteers can still decide it
        if unit.certificate is not None:
            if not invented:  # this machine may be too small for it
                return []
            self.conduct.updates += [
                ReputationUpdate(number, peer, DIFFERED) for peer in unit.voters_for
            ]
            self.settling.overturn(settlement, number, unit.certificate.digest)
        if fault.kind != UNAVAILABLE and (unit.failures or fault.kind not in LOCAL_FAULTS):
            return _fail(settlement, number, str(fault))
        if unit.used >= settlement.manifest.stop.replicas_max:
            said = f"{unit.used} replicas gave no answers that count together"
            return _fail(settlement, number, settlement.stuck.get(number, said))
        return []

    # ---- a unit has changed ------------------------------------------------------------------

    def review(self, settlement: Settlement, number: int, context: Context) -> list[Effect]:
        """Take the next step for a unit that has changed."""
        unit, listed = settlement.units[number], self.settling.listed.get(number)
        digest = None if unit.certificate is None else unit.certificate.digest
        if listed is not None and (unit.state != "certified" or listed != digest):
            self.settling.remove(number)
        if unit.final or digest in self.outputs.here:
            self.stalls.stranded.pop(number, None)
            self.share.unable.pop(number, None)
        if unit.final or not self.conduct.admits(settlement, unit.votes, context.numeric_class):
            return []
        stuck, audited = number in settlement.stuck, number in self.audited
        if unit.audit is None and not audited and not self.under_way(number):
            if number in self.ringers.answers and (stuck or unit.state != "open"):
                self.disputes.checking[number] = True
                trial = OutputComparison(self.ringers.answers[number], "ringer")
                return verdicts.begin(self, settlement, number, trial, context)
            if stuck and number in self.executions.unable:
                return _fail(settlement, number, settlement.stuck[number])
            if digest is None and self._doubt(settlement, number, context):
                self.disputes.doubted[number] = True
            elif digest is None:
                self._repeats(settlement, number, context)
        if digest is None or digest not in self.outputs.here:
            return []
        checks = self.outputs.open(settlement, number, digest)
        if checks is not None:
            return checks
        if unit.audit is not None:
            return self._settle_executed(settlement, number, digest, context)
        if settlement.drafting and number in self.share.taken and self.executions.cancel(number):
            del self.share.taken[number]  # it may be minutes from its turn in a group
            settlement.touched[number] = True
            return [Withdraw(settlement.job, (number,), kill=False)]
        if audited or self.under_way(number):
            return []
        return self._review_certified(settlement, number, digest, context)

    def _review_certified(
        self, settlement: Settlement, number: int, digest: Digest, context: Context
    ) -> list[Effect]:
        """Compare, dispute, screen or list an output that is here and opens its commitments."""
        disputes, refuted = self.disputes, self.items.refuted(number, digest)
        unknown = [] if refuted else disputes.unknown(settlement, number, digest, context)
        if unknown:
            self.settling.remove(number)
            # One execution may expose the dissenter, and make all further downloads needless.
            if len(self.trials) < COMPARED_AT_ONCE and not disputes.pending:
                return verdicts.dissent(self, settlement, number, digest, unknown)
            disputes.uncompared[number] = True
        elif refuted or self._doubt(settlement, number, context):
            self.settling.remove(number)
            disputes.doubted[number] = True
        elif self._repeats(settlement, number, context):
            return []
        elif self._screened(settlement, number, digest, context):
            disputes.doubted.pop(number, None)
            self.settling.add(number, digest, self.items.outputs[number].checkable)
        return []

    def _repeats(self, settlement: Settlement, number: int, context: Context) -> bool:
        """Queue a unit that is outside the sample for a second execution, if it needs one."""
        if number in self.settling.listed or number in self.executions.unable or self.tries(number):
            return False
        return self.repeats.consider(settlement, number, context, self.settling.sampling_secret)

    def _doubt(self, settlement: Settlement, number: int, context: Context) -> Doubt:
        unit = settlement.units[number]
        if unit.final or number in self.executions.unable or number in self.audited:
            return ""
        refuted = self._refuted(settlement, number)
        return self.disputes.doubt(
            settlement, number, context, self.conduct, self.settling, refuted
        )

    def _refuted(self, settlement: Settlement, number: int) -> bool:
        certificate = settlement.units[number].certificate
        return certificate is not None and self.items.refuted(number, certificate.digest)

    def _screened(
        self, settlement: Settlement, number: int, digest: Digest, context: Context
    ) -> bool:
        """Whether a certified output has been screened; if not, start that when possible."""
        if self.items.output(number, digest).screened:
            return True
        if self.items.may_screen(number, self.outputs.here[digest]):
            unit, lots = settlement.units[number], self.settling.lots
            items: tuple[int, ...] = ()
            # The failures of a batch that was executed here only have to be counted.
            failures = unit.audit is None
            drawn_soon = not lots.audit_ppm or (
                lots.always_drawn(number) and not self.settling.follows
            )
            early = failures and lots.in_parts and not drawn_soon
            early = early and (
                not self.repeats.behind or self._goes_ahead(settlement, unit, context)
            )
            if early and self.disputes.qualifies(settlement, unit, context, lots):
                secret = self.settling.sampling_secret + settlement.job
                place = lots.chance(secret, lots.size(number))
                items = self.settling.executed_with(number, [place])
                self.disputes.spend(settlement, len(items))
            check = CheckItems(settlement.job, number, digest, items, failures)
            self.items.start(check, screening=True)
        return False

    def _goes_ahead(self, settlement: Settlement, unit: Unit, context: Context) -> bool:
        """Whether a busy publisher checks a result for the sake of its voters' records."""
        queued = sum(bool(self.items.running[one].items) for one in self.items.screenings)
        lacking = (one for one in unit.voters_for if lacks_checks(settlement, one, context))
        return queued < plan.newcomers_queue(
            map(context.checks, lacking), OWN_CHECKS, self.executions.slots
        )

    # ---- a round -----------------------------------------------------------------------------

    def conclude(
        self, settlement: Settlement, context: Context
    ) -> tuple[list[Entry], list[Effect]]:
        """Process the runtime's finished work; return Audit entries and further comparisons."""
        events, self.items.finished = self.items.finished, []
        for event in events:
            check = self.items.finish(event, context.now)
            if check is not None:
                verdicts.items_checked(self, settlement, check, event.verdict, context)
        answers, self.executions.answers = self.executions.answers, {}
        effects = [
            effect
            for number, digest in answers.items()
            for effect in verdicts.answered(self, settlement, number, digest, context)
        ]
        entries, more = verdicts.conclude(self, settlement, context)
        return entries, effects + more

    def advance(self, settlement: Settlement, context: Context) -> list[Effect]:
        """Start the executions that are due, and settle the lot if its sample has passed."""
        disputes, effects = self.disputes, []
        self._execute_doubted(settlement, context)
        secret = self.settling.sampling_secret
        for number in self.repeats.start(settlement, context, secret, self.executions.slots):
            self.executions.start(number)
        due = self.items.due(context.now)
        if not disputes.pending:
            room = max(0, COMPARED_AT_ONCE - len(self.trials))
            for number in list(islice(disputes.uncompared, room)):
                del disputes.uncompared[number]
                due.append(number)
        settlement.touched.update(dict.fromkeys(due, True))
        if not ((disputes.pending or self.settling.follows) and self.settling.lots.audit_ppm):
            effects += self._sample(settlement, context)
        if self.stalls.queue and not disputes.doubted:
            effects += self._take_over(settlement, context)
        if self.share.cores:
            effects += self._take_own_share(settlement, context)
        if not (self.executions.unstarted or self.items.unsent):
            return effects
        sources = context.sources()
        if not self.executions.opened:
            return effects + self.executions.open_job(settlement, sources)
        checks = [
            replace(check, layout=self.settling.layout_of(check.unit))
            for check in self.items.send(sources)
        ]
        executions = [
            self._shared(each, settlement) for each in self.executions.send(settlement, sources)
        ]
        return [*effects, *executions, *checks]

    def _shared(self, execution: Execute, settlement: Settlement) -> Execute:
        """Tell the runtime if an execution belongs to the own share, so that audits go first."""
        if execution.unit not in self.share.taken:
            return execution
        left_ms = round(settlement.count("open") * self.share.unit_ms)
        return replace(execution, cores=self.share.cores, left_ms=left_ms)

    def _take_own_share(self, settlement: Settlement, context: Context) -> list[Effect]:
        """Fill the idle cores with units that no certificate has decided yet."""
        share, executions = self.share, self.executions
        share.wake_at = None
        if context.late:
            share.cursor = settlement.manifest.units
        if context.late or share.waits:
            return []
        if not executions.opened:
            if context.now < share.open_at:
                return []
            share.open_at = Millis(context.now + REOPEN_MS)
            return executions.open_job(settlement, context.sources())
        batch = self.settling.lots.options.batch
        depth = share.depth(settlement, executions.slots, batch, context.volunteers)
        room = depth - sum(map(executions.running.__contains__, share.taken))
        effects: list[Effect] = []
        candidates = share.candidates(settlement, context, self.ringers.answers)
        for number in islice((n for n in candidates if self._free(settlement, n)), max(0, room)):
            room -= 1
            share.taken[number] = True
            if number in self.ringers.answers:
                trial = OutputComparison(self.ringers.answers[number], "ringer")
                effects += verdicts.begin(self, settlement, number, trial, context)
                settlement.touched[number] = True
            else:
                budget.executed(settlement, context.me, number)
                executions.start(number)
        if room > 0 and (settlement.begun or settlement.count("certified")):
            share.wake_at = max(share.look_at, Millis(context.now + 1))
        return effects

    def _free(self, settlement: Settlement, number: int) -> bool:
        """Whether the own share may take a unit. An output that is here belongs to the sample."""
        unit = settlement.units.get(number)
        if unit is not None:
            arrived = unit.certificate is not None and unit.certificate.digest in self.outputs.here
            if arrived or unit.final or unit.audit is not None:
                return False
        return not (
            self.tries(number) or number in self.audited or number in self.executions.unable
        )

    def _execute_doubted(self, settlement: Settlement, context: Context) -> None:
        """Execute one at a time: each may exclude a peer, and so remove the reason for others.

        Where a task's voters earn trust by these executions, all cores take them until one does.
        """
        disputes, whole = self.disputes, not self.settling.lots.in_parts
        together = whole and settlement.vets_voters and not settlement.caught
        at_once = self.executions.slots if together else 1
        while disputes.doubted and len(disputes.checking) < at_once:
            number = next(iter(disputes.doubted))
            del disputes.doubted[number]
            unit, doubt = settlement.units[number], self._doubt(settlement, number, context)
            idle = not (self.under_way(number) or number in self.audited)
            if doubt and idle:
                disputes.optional += self.settling.lots.size(number) if doubt == "optional" else 0
                self._execute(number)
                continue
            if idle and unit.state == "certified" and self._refuted(settlement, number):
                assert unit.certificate is not None
                verdicts.expel(self, settlement, number, unit.certificate.digest, context)
            settlement.touched[number] = True

    def _execute(self, number: int) -> None:
        self.settling.remove(number)
        self.disputes.checking[number] = True
        if number not in self.draws:
            self.executions.start(number)

    def _sample(self, settlement: Settlement, context: Context) -> list[Effect]:
        settling = self.settling
        last = self._has_last_results(settlement, context)
        while len(settling.drawn) < AUDITS_A_SLOT * self.executions.slots:
            number = settling.draw(settlement, last)
            if number is None:
                break
            if settling.lots.in_parts:
                output = self.items.outputs[number]  # some items may have passed before a finding
                places = (n for n in settling.lots.drawn[number].items if n not in output.passed)
                items = settling.executed_with(number, places)
                check = CheckItems(settlement.job, number, output.digest, items, False)
                self.items.start(check, screening=False)
            else:
                self.executions.start(number, fetch=False)
        return self.settle_lot(settlement, context, last and settling.lots.sampled)

    def _has_last_results(self, settlement: Settlement, context: Context) -> bool:
        """Whether no further result is expected, so that the last block and lot may be short.

        Stranded units and lost outputs may never come, and must not hold up the others.
        """
        listed = len(self.settling.listed)
        if context.lost is not None:
            return listed + len(context.lost()) >= settlement.count("certified")
        unsettled = sum(map(settlement.count, ("open", "contested", "certified")))
        return listed + len(self.stalls.stranded) == unsettled

    def _take_over(self, settlement: Settlement, context: Context) -> list[Effect]:
        """Execute stalled units, or fail those that cannot be executed here either."""
        effects: list[Effect] = []
        while len(self.disputes.checking) < self.executions.slots:
            number = self.stalls.next(settlement, context.now)
            if number is None:
                break
            audited = number in self.audited
            if self.under_way(number) or (audited and settlement.units[number].audit is None):
                continue
            # An earlier Audit entry is final, also if executing again gave other bytes.
            fault = Fault("lost", OTHER_BYTES) if audited else self.executions.unable.get(number)
            reason = (
                "" if fault is None else self.stalls.failure(settlement, number, fault, context)
            )
            if reason:
                effects += _fail(settlement, number, reason)
            elif fault is None or self.stalls.retries(number, fault, context.now):
                self._execute(number)
        return effects

    # ---- settled -----------------------------------------------------------------------------

    def settle_lot(self, settlement: Settlement, context: Context, last: bool) -> list[Effect]:
        """Settle the results whose blocks have passed, if they fill a lot or are the ``last``."""
        if settlement.touched or self.conduct.updates or self.conduct.barred:
            return []  # some of them may just have lost their certificates
        numbers, updates = self.settling.take_lot(
            settlement, context, last, self.items.outputs, self.outputs.checking
        )
        self.conduct.updates += updates
        return [self._settle(settlement, numbers)] if numbers else []

    def _settle_executed(
        self, settlement: Settlement, number: int, digest: Digest, context: Context
    ) -> list[Effect]:
        batched = self.settling.lots.options.batch
        if batched and not self._screened(settlement, number, digest, context):
            return []
        own = bool(self.share.cores) and not self.settling.was_certified(settlement, number)
        self.settling.count_executed(number, self.items.outputs[number] if batched else None, own)
        return [self._settle(settlement, [number])]

    def _settle(self, settlement: Settlement, numbers: list[int]) -> Effect:
        for number in numbers:
            self.disputes.dissent.pop(number, None)
            self.items.outputs.pop(number, None)
        return self.settling.settle(settlement, numbers)


def _fail(settlement: Settlement, number: int, reason: str) -> list[Effect]:
    outcome = Outcome()
    settlement.fail(number, reason, outcome)
    settlement.touched[number] = True
    return [SaveUnits(settlement.job, tuple(outcome.rows))] if outcome.rows else []
