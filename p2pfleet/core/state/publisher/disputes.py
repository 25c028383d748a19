"""Choose the units that the publisher executes outside the audit sample (``protocol/audits.md``).

The error bound does not depend on these executions. They settle units that votes cannot, and expose
liars sooner than the sample would.
"""

from typing import Literal

import msgspec

from p2pfleet.core.model.ids import Digest, PeerId
from p2pfleet.core.rules import audit as plan
from p2pfleet.core.rules import terms
from p2pfleet.core.state.publisher.conduct import Conduct
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.core.state.publisher.repeats import lacks_checks
from p2pfleet.core.state.publisher.settling import Settling
from p2pfleet.core.state.publisher.trials import OutputComparison
from p2pfleet.core.state.voting import ballots
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.state.voting.units import Unit

Doubt = Literal["", "optional", "needed"]


class Disputes(msgspec.Struct):
    """The doubts about one job's units.

    Attributes:
        uncompared: Units with dissenting answers that wait for a comparison.
        dissent: The finished comparisons of such answers, by unit.
        doubted: Units that wait to be executed.
        checking: Units whose execution or comparison may yet expose a voter.
        optional: How many results the optional executions have taken.
        introduced: How many rows of a task were executed so that their voters earn trust.
    """

    uncompared: dict[int, bool] = {}
    dissent: dict[int, OutputComparison] = {}
    doubted: dict[int, bool] = {}
    checking: dict[int, bool] = {}
    optional: int = 0
    introduced: int = 0

    @property
    def pending(self) -> bool:
        """Whether an execution is due or under way that may make other checks needless."""
        return bool(self.doubted or self.checking)

    def unknown(
        self, settlement: Settlement, number: int, digest: Digest, context: Context
    ) -> list[Digest]:
        """Return the dissenting answers that have not been compared with the certified one."""
        others = ballots.dissenters(settlement, number, digest, context.now, context.counts)
        if number in self.dissent and self.dissent[number].digest != digest:
            del self.dissent[number]
        known = self.dissent[number].verdicts if number in self.dissent else {}
        return sorted({other for other in others.values() if other not in known})

    def compared(self, number: int, trial: OutputComparison) -> None:
        """Keep the verdicts on a unit's dissenting answers."""
        earlier = self.dissent.get(number)
        if earlier is not None and earlier.digest == trial.digest:
            trial.verdicts.update(earlier.verdicts)
        self.dissent[number] = trial

    def doubt(
        self,
        settlement: Settlement,
        number: int,
        context: Context,
        conduct: Conduct,
        settling: Settling,
        refuted: bool,
    ) -> Doubt:
        """Return whether to execute a unit, whose certified output may be ``refuted``.

        Fresh keys can cause the optional executions at will, so a job has a limited number.
        """
        if number in settlement.stuck:
            return "needed"
        unit, lots = settlement.units[number], settling.lots
        limit = plan.optional_checks(lots.units, -(-lots.units // settlement.manifest.units))
        if unit.certificate is None:
            if not unit.votes_against or unit.used <= settlement.of_newcomers:
                limit = 0
        elif not refuted:
            disputing = self._disputing(settlement, number, unit.certificate.digest, context)
            if any(map(conduct.proven, disputing)):
                return "needed"
            if not disputing:  # a quarter is kept for disputes, each of which exposes somebody
                qualifies = not lots.in_parts and self.qualifies(settlement, unit, context, lots)
                # Once a cheat is found, keys that have passed few checks may be its others.
                alarmed = lots.audit_ppm and (settlement.caught or settling.tally.wrong)
                untested = alarmed and not any(map(conduct.established, unit.voters_for))
                limit = limit * 3 // 4 if qualifies or untested else 0
        return "optional" if self.optional < limit else ""

    def _disputing(
        self, settlement: Settlement, number: int, digest: Digest, context: Context
    ) -> list[PeerId]:
        trial = self.dissent.get(number)
        if trial is None or trial.digest != digest:
            return []
        disputing = []
        others = ballots.dissenters(settlement, number, digest, context.now, context.counts)
        for peer, other in others.items():
            left = context.is_foreign(peer) and not context.present(peer)
            verdict = trial.verdict(other)
            if verdict in ("different", "discrete") or (verdict == "unavailable" and not left):
                disputing.append(peer)
        return disputing

    def qualifies(self, settlement: Settlement, unit: Unit, context: Context, lots: Lots) -> bool:
        """Whether to check a result now, so that its voters are trusted early in the job."""
        trusted = terms.trusted_checks(settlement.manifest.stop)
        if trusted and settlement.vets_voters:
            spent = self.introduced if lots.in_parts else self.optional
            return spent < plan.newcomer_checks(lots.units) and any(
                lacks_checks(settlement, peer, context) for peer in unit.voters_for
            )
        crowd = settlement.manifest.trust.crowd
        return (
            bool(lots.audit_ppm)
            and self.optional < plan.qualifying_checks(lots.units, trusted, crowd)
            and any(context.checks(peer) < trusted for peer in unit.voters_for)
        )

    def spend(self, settlement: Settlement, results: int) -> None:
        """Count parts of a unit that :meth:`qualifies` has chosen."""
        if settlement.vets_voters:
            self.introduced += results
        else:
            self.optional += results
