"""Estimate a job's cost before publishing, and state the assumptions behind each figure.

It assumes that all units resemble the first, which has run here, that volunteers are as fast as
this machine, and that those connected now stay.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from decimal import ROUND_CEILING, Context, Decimal
from functools import partial

import msgspec

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.job import PLAIN, FixedQuorum, RunOptions
from p2pfleet.core.model.metering import MeterConfig
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.rules import audit, certificate, error_bound
from p2pfleet.core.rules.custody import COPIES
from p2pfleet.core.rules.energy.metering import cpu_w
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.node.survey import ABLE, JobNeeds, Survey, survey
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.jobs.submit.sizing import COST_MS
from p2pfleet.ports.sandbox import Execution
from p2pfleet.runtime.replies.jobs import Estimate, Figures, Findings, Forecast, QuorumForecast
from p2pfleet.runtime.waiting import waiting_view
from p2pfleet.system import memory_for_own_jobs, usable_cores

J_A_KWH = 3_600_000
SETTLED_A_SECOND = 30
"""So many units a second one publisher settles at most, roughly (``protocol/shards.md``)."""


class NetworkCapacity(msgspec.Struct, frozen=True):
    """What a publisher sees of the network now.

    ``slots`` has the number of slots of each volunteer that can take the job, and ``survey``
    says why the others cannot. ``publishers`` is how many others have open jobs. ``checks`` is the
    median in the publisher's trust snapshot, ``None`` without one. ``cpu_w`` is the power of a busy
    thread, and ``told`` whether this machine's owner configured it. ``auditors`` is how many
    audits this machine runs at once.
    """

    slots: tuple[int, ...]
    publishers: int
    checks: int | None
    cpu_w: float
    told: bool
    survey: Survey | None = None
    auditors: int = 1

    @classmethod
    def of(cls, node: Node, terms: JobNeeds, meter: MeterConfig, now: Millis) -> NetworkCapacity:
        """Return the capacity that the running ``node`` sees for a job with these ``terms``."""
        records = node.membership.records
        others = {job.manifest.publisher for job in node.jobs.values() if not job.own}
        snapshot = node.snapshot_for(terms.manifest.trust.model_class)
        checks = [] if snapshot is None else [one.checks for one in snapshot.snapshot.records]
        middle = _middle(checks) if snapshot is not None else None
        found = survey(node, terms, _replicas(terms.manifest, middle), now)
        fitting = memory_for_own_jobs() // terms.manifest.limits.memory_bytes
        return cls(
            tuple(max(1, records[peer].slots) for peer in found.peers(*ABLE)),
            len(others),
            middle,
            cpu_w(meter, os.cpu_count() or 1),
            meter.full_w is not None,
            found,
            max(1, min(usable_cores(), fitting)),
        )

    @property
    def enough(self) -> bool:
        """Whether as many volunteers can take the job as a unit needs."""
        return len(self.slots) >= (1 if self.survey is None else self.survey.needed)


def with_offers(
    figures: Figures, told: Findings, manifest: Manifest, network: NetworkCapacity, weights: int = 0
) -> Estimate:
    """Complete an estimate with the connected volunteers that cannot take the job.

    It gains a warning if too few volunteers are left, a note if some are lost and enough remain.
    """
    assert network.survey is not None
    view = waiting_view(network.survey, manifest.limits, published=False, weights_bytes=weights)
    why = f"{view['summary']}. {view['advice']}"
    if view["connected"] and not network.enough:
        who = "too few volunteers" if view["able"] else "no volunteer"
        told["warnings"].append(f"{who} can take the job now; {why}")
    elif view["able"] < view["connected"]:
        told["notes"].append(f"not every volunteer can take the job now; {why}")
    return {**figures, **told, "offers": view}


def _replicas(manifest: Manifest, checks: int | None) -> int:
    stop = manifest.stop
    trusting = checks is not None and not isinstance(stop, FixedQuorum)
    return min(certificate.missing(stop, (), (), checks or 0, trusting), stop.replicas_max)


def estimate(
    manifest: Manifest,
    first: Execution,
    network: NetworkCapacity,
    options: RunOptions = PLAIN,
    ratchet: bool = False,
    layout: RowLayout = NO_ROWS,
) -> Figures:
    """What the job would take, if every unit is like the ``first``, which has run here.

    ``executions`` by volunteers, ``replicas`` of them a unit, with ``cpu_hours`` in all;
    ``transfer_bytes`` over the network; ``energy_kwh``; ``seconds`` until it is over, ``None`` if
    no connected volunteer can take it. ``rests_on`` has the assumption behind each figure.
    The publisher executes ``audits`` units; if none is wrong, the job prints the bound
    ``wrong_share_max``, which ``ratchet`` (a bound was asked for) affects. ``quorums`` repeats
    these figures for quorum 2 and quorum 1. Units and executions count items. If ``layout`` counts
    ``rows``, the bound refers to them, and ``audits`` is the work of auditing them, in units.
    """
    replicas = _replicas(manifest, network.checks)
    items, volunteers = options.items or manifest.units, len(network.slots)
    # A model runs on one thread, so its processor time is what a unit takes on an idle machine.
    unit_s = first.cpu_us / 1e6 if options.batch else max(1, first.cpu_ms) / 1000
    course = partial(_course, manifest, network, options, unit_s, ratchet, layout)
    own = course(replicas)
    executions = own["executions"]
    moved = _moved(manifest, items * len(first.outputs), executions / items, volunteers)
    moved += max(1, volunteers) * options.weights_bytes
    quorums: list[QuorumForecast] = [{"quorum": quorum, **course(quorum)} for quorum in (2, 1)]
    return {
        "units": items,
        "rows": sum(layout.counts) or None,
        "unit_seconds": unit_s,
        "replicas": replicas,
        **own,
        "cpu_hours": _digits(executions * unit_s / 3600),
        "transfer_bytes": round(_digits(moved)),
        "energy_kwh": _digits(executions * unit_s * network.cpu_w / J_A_KWH),
        "volunteers": volunteers,
        "quorums": [
            one if volunteers >= one["quorum"] else {**one, "seconds": None} for one in quorums
        ],
        "rests_on": _reasons(manifest, network, items * replicas > executions),
    }


def _course(
    manifest: Manifest,
    network: NetworkCapacity,
    options: RunOptions,
    unit_s: float,
    ratchet: bool,
    layout: RowLayout,
    replicas: int,
) -> Forecast:
    """Return the executions, time, audits and bound of the job with ``replicas`` for each unit."""
    items, batch = options.items or manifest.units, options.batch or 1
    budget, executions = manifest.effort.budget, items * replicas
    if budget is not None:
        executions = min(budget * batch, executions)
    settled, audits, bound = executions // replicas, 0, None
    if manifest.trust.audit_ppm:
        total = sum(layout.counts) or items
        block = min(audit.block_units(manifest.trust.audit_ppm), total)
        results, together = settled * total // items, layout.step or -(-total // items)
        executed = min(results, -(-results // block) * together)
        audits = -(-executed * items // total)
        tally = AuditTally(executed=executed, covered=results - executed, ratchet=ratchet)
        bound = error_bound.wrong_share_max(tally, block, results)
    seconds = None
    if slots := sum(network.slots):
        turns = -(-executions // (slots * batch))
        seconds = turns * (batch * unit_s + COST_MS / 1000) * (1 + network.publishers)
        auditing = Decimal(f"{-(-audits // network.auditors) * unit_s:.6f}")
        seconds = max(
            _digits(max(seconds, manifest.units / SETTLED_A_SECOND)),
            float(Context(2, ROUND_CEILING).plus(auditing)),
        )
    return {
        "executions": executions,
        "seconds": seconds,
        "audits": audits,
        "wrong_share_max": bound,
    }


def _moved(manifest: Manifest, outputs: int, share: float, volunteers: int) -> float:
    """Bytes: inputs to whoever runs a unit, the model to every volunteer, outputs to the publisher;
    and the copies of all that volunteers keep for it."""
    kept = min(COPIES, volunteers) * (manifest.total_bytes + outputs)
    return share * manifest.total_bytes + max(1, volunteers) * manifest.model_bytes + outputs + kept


def _reasons(manifest: Manifest, network: NetworkCapacity, short: bool) -> dict[str, str]:
    volunteers, slots = len(network.slots), sum(network.slots)
    who = "from this machine's configuration" if network.told else "a guess"
    known = ""
    if network.checks is not None and not isinstance(manifest.stop, FixedQuorum):
        known = ", with reputations as in your earlier jobs"
    busy = f", shared with {network.publishers} other publishers" if network.publishers else ""
    connected = volunteers if network.survey is None else network.survey.connected
    some = f"{volunteers} of {connected}" if volunteers < connected else f"{volunteers}"
    here = (
        f"{some} volunteers connected now, {slots} units at once{busy}; includes scheduling "
        f"and settlement overhead, and the audits here, {network.auditors} at once"
    )
    nobody = "no connected volunteer can take it" if connected else "no volunteer is connected now"
    return {
        "unit_seconds": "CPU time of the first unit on this machine; others may take longer",
        "replicas": f"the minimum if all volunteers agree{known}; more if results differ",
        "cpu_hours": "the budget, which does not cover all units"
        if short
        else "every unit like the first, every volunteer as fast as this machine",
        "transfer_bytes": "inputs, model, outputs the size of the first unit's, and stored copies",
        "energy_kwh": f"{network.cpu_w:g} W for a busy thread, {who}",
        "seconds": here if slots else nobody,
        "audits": "units that this machine executes again; more if it finds a wrong result",
        "wrong_share_max": f"with {100 * error_bound.CONFIDENCE:g} % confidence, if the audits "
        "find no wrong result",
    }


def _digits(value: float) -> float:
    """Two of them: more would say what nobody knows."""
    return float(f"{value:.2g}")


def _middle(checks: Sequence[int]) -> int:
    return sorted(checks)[len(checks) // 2] if checks else 0
