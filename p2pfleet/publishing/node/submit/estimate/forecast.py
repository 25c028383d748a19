"""Compute the figures of an estimate from a job's trial and the network's capacity."""

import math
import os
from decimal import ROUND_CEILING, Context, Decimal
from functools import partial
from statistics import median_high
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.job import PLAIN, FixedQuorum, QuorumOrOwn, RunOptions
from p2pfleet.core.model.memory import UNSHARED, Sharing, slots_that_fit
from p2pfleet.core.model.metering import MeterConfig
from p2pfleet.core.model.notes import Note
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.rules import audit, certificate, error_bound
from p2pfleet.core.rules.custody import COPIES
from p2pfleet.core.rules.energy.metering import cpu_w
from p2pfleet.core.rules.terms import TRUSTED_STOP, trusted_checks
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.node.survey import ABLE, JobNeeds, Survey, survey
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.replies.jobs import Estimate, Figures, Findings, Forecast, QuorumForecast
from p2pfleet.ports.sandbox import Execution
from p2pfleet.publishing.node.submit.estimate.duration import LIMITS, Split, split
from p2pfleet.publishing.node.submit.estimate.line import Line, Shrinking
from p2pfleet.publishing.node.submit.no_volunteer_timeout import cores_text
from p2pfleet.publishing.node.submit.sizing import COST_MS
from p2pfleet.publishing.records.term_groups import TRUSTED
from p2pfleet.runtime.executor.slots import divide_cores
from p2pfleet.runtime.waiting import waiting_view
from p2pfleet.system import memory_for_own_jobs, usable_cores

MEAN_PROMPT = (
    "CPU time of a mean prompt on this machine if its answer reaches the token limit; answers "
    "that end earlier take less"
)
J_A_KWH = 3_600_000
SETTLED_A_SECOND = 30
"""So many units a second one publisher settles at most, roughly (``protocol/shards.md``)."""
VOLUNTEER_SLOTS = 4
MODEL_COPIES, INPUT_COPIES = 1.1, 1.1
"""The copies that the publisher uploads when volunteers fetch from each other."""


class NetworkCapacity(msgspec.Struct, frozen=True):
    """What a publisher sees of the network now.

    ``slots`` has the slots of each volunteer or tab that can take the job, and ``survey``
    says why the others cannot. ``publishers`` is how many others have open jobs. ``checks`` is the
    median in the publisher's trust snapshot, ``None`` without one. ``cpu_w`` is the power of a busy
    thread, and ``told`` whether this machine's owner configured it. ``auditors`` is how many
    cores this machine can use, and ``publisher_cores`` how many it gives the job. A ``weighted``
    job has the rule ``trusted``. ``hosts`` of the project are connected. ``own_slots`` are
    those of the publisher's own machines. A ``withheld`` job is offered to no volunteer.
    """

    slots: tuple[int, ...]
    publishers: int
    checks: int | None
    cpu_w: float
    told: bool
    survey: Survey | None = None
    auditors: int = 1
    publisher_cores: int = 0
    line: Line = Line()
    weighted: bool = False
    hosts: int = 0
    own_slots: int = 0
    withheld: bool = False

    @classmethod
    def of(
        cls,
        node: Node,
        terms: JobNeeds,
        meter: MeterConfig,
        now: Millis,
        sharing: Sharing = UNSHARED,
        weighted: bool = False,
        most_threads: int = 1,
    ) -> NetworkCapacity:
        """Return the capacity that the running ``node`` sees for a job with these ``terms``."""
        records = node.membership.records
        others = {job.manifest.publisher for job in node.jobs.values() if not job.own}
        snapshot = node.snapshot_for(terms.manifest.trust.model_class)
        checks = [] if snapshot is None else [one.checks for one in snapshot.snapshot.records]
        middle = median_high(checks or [0]) if snapshot is not None else None
        seconded = weighted or isinstance(terms.manifest.stop, QuorumOrOwn)
        found = survey(node, terms, 1 if seconded else _replicas(terms.manifest, middle), now)
        own = node.reputations.own_machines().intersection(found.peers(*ABLE))
        fitting = slots_that_fit(memory_for_own_jobs(), terms.manifest.limits.memory_bytes, sharing)
        return cls(
            (*(max(1, records[peer].slots) for peer in found.peers(*ABLE)), *[1] * found.able_tabs),
            len(others),
            middle,
            cpu_w(meter, os.cpu_count() or 1),
            meter.full_w is not None,
            found,
            math.prod(divide_cores(usable_cores(), fitting, most_threads)),
            weighted=weighted,
            hosts=len(node.connected_hosts()),
            own_slots=sum(max(1, records[peer].slots) for peer in own),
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
    if network.withheld:
        pass  # a note on the audits says why volunteers do not matter
    elif "lone" in view:
        told["notes"].append(Note(view["lone"]))
    elif view["connected"] and not network.enough:
        who = "too few volunteers" if view["able"] else "no volunteer"
        told["warnings"].append(f"{who} can take the job now; {why}")
    elif view["able"] < view["connected"]:
        told["notes"].append(Note(f"not every volunteer can take the job now; {why}"))
    elif not view["connected"] and network.survey.entry is not None:
        told["notes"].append(Note(why))
    return {**figures, **told, "offers": view}


def _limited_by(job: _Job, found: Split | None) -> str | None:
    if found is None:
        return None
    running_s = found.seconds - (0 if found.share else job.overlapped_s)
    return "preparation" if job.prepared_s > running_s else found.limit


def _replicas(manifest: Manifest, checks: int | None) -> int:
    stop = manifest.stop
    trusting = checks is not None and not isinstance(stop, FixedQuorum)
    typical = checks or 0 if trusting else 0
    return min(certificate.missing(stop, (), (), typical, trusting), stop.replicas_max)


def estimate(
    manifest: Manifest,
    first: Execution,
    network: NetworkCapacity,
    options: RunOptions = PLAIN,
    ratchet: bool = False,
    layout: RowLayout = NO_ROWS,
    shrinking: Shrinking = Shrinking(),  # noqa: B008
    prepared_s: float = 0.0,
    overlapped_s: float = 0.0,
    scale: float = 1.0,
) -> Figures:
    """Estimate a job ``scale`` times as large as this one, with every unit like the ``first``.

    ``executions`` without the audits, with ``cpu_hours`` in all: one for each unit of the
    publisher's ``own_share``, and ``replicas`` for the others. ``transfer_bytes`` over the network;
    ``energy_kwh``; ``seconds`` until it is over, ``None`` if nobody can compute it now, and
    ``seconds_alone`` on this machine only; both include ``prepared_s``, of which ``overlapped_s``
    pass while the job runs. ``rests_on`` has the assumption behind each figure.
    The publisher executes ``audits`` units; if none is wrong, the job prints the bound
    ``wrong_share_max``, which ``ratchet`` (a bound was asked for) affects. ``quorums`` repeats
    these figures for other quorums. Units and executions count items. If ``layout`` counts
    ``rows``, the bound refers to them, and ``audits`` is the work of auditing them, in units.
    """
    if scale != 1:
        items = round((options.items or manifest.units) * scale)
        units, size = -(-items // (options.batch or 1)), round(manifest.total_bytes * scale)
        manifest = replace(manifest, units=units, total_bytes=size)
        options = replace(options, items=items) if options.batch else options
        layout = replace(layout, counts=(round(sum(layout.counts) * scale),))
    replicas = _replicas(manifest, network.checks)
    network = replace(network, slots=(), hosts=0) if network.withheld else network
    items, volunteers, line = options.items or manifest.units, len(network.slots), network.line
    # The trial has one thread, so its processor time is what a unit takes on an idle machine.
    unit_s = first.cpu_us / 1e6 if options.batch else max(1, first.cpu_ms) / 1000
    outputs = items * len(first.outputs)
    job = _Job(
        manifest, options, layout, ratchet, unit_s, outputs, shrinking, prepared_s, overlapped_s
    )
    course = partial(_course, job, network)
    mean, is_task = _mean_replicas(manifest, network), isinstance(manifest.stop, QuorumOrOwn)
    forecast, found = course(mean, network.weighted or is_task)
    replicas = round(mean)
    executions, share = forecast["executions"], 1.0 if found is None else found.share
    theirs = executions / items - (1 - share)
    moved = _moved(job, share, theirs, volunteers) if share else 0
    moved += network.hosts * job.copy_bytes
    quorums: list[QuorumForecast] = [{"quorum": one, **course(one)[0]} for one in (2, 1)]
    if is_task:
        quorums.append({"quorum": TRUSTED, **course(_trusted_replicas(manifest, network), True)[0]})
    short = (manifest.effort.budget or math.inf) * job.batch < items * replicas
    limit = _limited_by(job, found)
    return {
        "units": items,
        "rows": sum(layout.counts) or None,
        "unit_seconds": unit_s,
        "replicas": replicas if share else 1,
        **forecast,
        "cpu_hours": _digits(executions * unit_s / 3600),
        "transfer_bytes": round(_digits(moved)),
        "energy_kwh": _digits(executions * unit_s * network.cpu_w / J_A_KWH),
        "volunteers": volunteers,
        "quorums": [_if_reachable(one, network) for one in quorums],
        "seconds_alone": _digits(prepared_s + job.here_s(network.auditors)),
        "preparation_seconds": _digits(prepared_s),
        "own_cores": min(network.publisher_cores, network.auditors),
        "own_share": round(1 - share, 2),
        "limited_by": limit,
        "line": None
        if line.source == "none"
        else {
            "upload_mbit": line.upload_mbit,
            "source": line.source,
            "download_mbit": line.download_mbit,
            "model_seconds": _digits(job.model_s(network)),
            "input_seconds": _digits(job.inputs_s(network)),
            "output_seconds": _digits(line.download_s(outputs)),
            "volunteers_fed": job.volunteers_fed(network, replicas),
        },
        "rests_on": {
            **_reasons(manifest, network, short),
            **({} if share else {"replicas": "this machine's own results need no vote"}),
            **({"unit_seconds": MEAN_PROMPT} if options.decoding else {}),
            "limited_by": LIMITS.get(limit or "", "nobody can compute the job now"),
        },
    }


def _if_reachable(forecast: QuorumForecast, network: NetworkCapacity) -> QuorumForecast:
    """Remove the duration of a quorum of two if nobody can give the second vote."""
    can = forecast["quorum"] != 2 or len(network.slots) > 1 or network.publisher_cores
    return forecast if can else {**forecast, "seconds": None}


def _mean_replicas(manifest: Manifest, network: NetworkCapacity) -> float:
    """Return the mean executions of a unit by volunteers. An own machine needs no second."""
    replicas = _replicas(manifest, network.checks)
    if network.weighted:
        return _trusted_replicas(manifest, network)
    own = network.own_slots if isinstance(manifest.stop, QuorumOrOwn) else 0
    return replicas / (1 + (replicas - 1) * own / max(1, sum(network.slots)))


def _trusted_replicas(manifest: Manifest, network: NetworkCapacity) -> float:
    """Return the mean executions of a unit under the rule ``trusted``.

    A batch earns each of its two voters a check. The publisher seconds a lone volunteer.
    """
    lacking = max(0, trusted_checks(TRUSTED_STOP) - (network.checks or 0))
    return 1 + min(1, lacking * max(2, len(network.slots)) / 2 / manifest.units)


class _Job(NamedTuple):
    """What is known of a job. ``output_bytes`` are those of all its items."""

    manifest: Manifest
    options: RunOptions
    layout: RowLayout
    ratchet: bool
    unit_s: float
    output_bytes: int
    shrinking: Shrinking
    prepared_s: float
    overlapped_s: float

    @property
    def items(self) -> int:
        return self.options.items or self.manifest.units

    @property
    def batch(self) -> int:
        return self.options.batch or 1

    @property
    def model_bytes(self) -> int:
        return self.manifest.model_bytes + self.options.weights_bytes

    @property
    def copy_bytes(self) -> float:
        """The bytes that a host downloads: the model and all inputs."""
        inputs = self.manifest.total_bytes * self.shrinking.inputs
        return inputs + self.model_bytes * self.shrinking.model

    def audited_in_full(self) -> _Job:
        trust = replace(self.manifest.trust, audit_ppm=audit.MILLION)
        return self._replace(manifest=replace(self.manifest, trust=trust))

    def here_s(self, cores: int) -> float:
        """Return the time of the whole job on ``cores`` of this machine."""
        return -(-self.items // cores) * self.unit_s

    def total_s(self, found: Split) -> float:
        """Return the time of the job with its preparation."""
        return self.prepared_s - self.overlapped_s + max(self.overlapped_s, found.seconds)

    def model_s(self, network: NetworkCapacity) -> float:
        """Return the time to upload the model to volunteers that do not have it."""
        return network.line.upload_s(MODEL_COPIES * self.shrinking.model * self.model_bytes)

    def inputs_s(self, network: NetworkCapacity) -> float:
        """Return the time to upload all inputs."""
        copies = INPUT_COPIES * self.shrinking.inputs
        return network.line.upload_s(copies * self.manifest.total_bytes)

    def volunteers_fed(self, network: NetworkCapacity, replicas: float) -> int:
        """Return how many usual volunteers compute the inputs as fast as they are uploaded."""
        work_s = self.items * replicas * self.unit_s / VOLUNTEER_SLOTS
        return int(_digits(work_s / max(self.inputs_s(network), 1e-9)))

    def audits(self, settled: int, own: int = 0) -> tuple[int, float | None]:
        """Return the audits of ``settled`` items, and the bound with ``own`` further ones."""
        if not (ppm := self.manifest.trust.audit_ppm):
            return 0, None if settled or not own else 0.0
        total = sum(self.layout.counts) or self.items
        block = min(audit.block_units(ppm), total)
        results, own = settled * total // self.items, own * total // self.items
        together = self.layout.step or -(-total // self.items)
        executed = min(results, -(-results // block) * together)
        tally = AuditTally(
            executed + own, covered=results - executed, ratchet=self.ratchet, own=own
        )
        bound = error_bound.wrong_share_max(tally, block, results + own)
        return -(-executed * self.items // total), bound


def _course(
    job: _Job, network: NetworkCapacity, replicas: float, weighted: bool = False
) -> tuple[Forecast, Split | None]:
    """Return the executions, time, audits and bound of the job with ``replicas`` for each unit.

    In a ``weighted`` job single votes can suffice, and the publisher seconds the others if it must.
    """
    if weighted and replicas == 2 and len(network.slots) == 1:
        job, replicas = job.audited_in_full(), 1
        network = replace(network, slots=()) if network.publisher_cores else network
    budget, executions = job.manifest.effort.budget, math.ceil(job.items * replicas)
    if budget is not None:
        executions = min(budget * job.batch, executions)
    settled, needs_s = int(executions / replicas + 1e-6), {}
    audits, cores = job.audits(settled)[0], min(network.publisher_cores, network.auditors)
    repeated = (2 - replicas) * audit.REPEATED_PERCENT / 100 if weighted else 0
    audits = min(settled, audits + round(repeated * settled))
    if (slots := sum(network.slots)) and (weighted or len(network.slots) >= replicas or not cores):
        turns, part = -(-executions // (slots * job.batch)), settled / job.items
        turn_s = (job.batch * job.unit_s + COST_MS / 1000) * (1 + network.publishers)
        auditing = Decimal(f"{-(-audits // network.auditors) * job.unit_s:.6f}")
        needs_s = {
            "volunteers": turns * turn_s,
            "upload": part * job.inputs_s(network),
            "download": part * network.line.download_s(job.output_bytes),
            "publisher": job.manifest.units / SETTLED_A_SECOND,
            "audits": float(Context(2, ROUND_CEILING).plus(auditing)),
        }
    own_s = job.here_s(cores) + job.overlapped_s if cores else None
    found = split(needs_s, job.model_s(network), own_s, audits / max(1, settled))
    own = 0 if found is None else round((1 - found.share) * settled)
    audits, bound = job.audits(settled - own, own)
    forecast: Forecast = {
        "executions": executions - round(own * (replicas - 1)),
        "seconds": None if found is None else _digits(job.total_s(found)),
        "audits": min(settled - own, audits + round(repeated * (settled - own))),
        "wrong_share_max": bound,
    }
    return forecast, found


def _moved(job: _Job, share: float, executions: float, volunteers: int) -> float:
    """Return the bytes among all nodes, if volunteers get a ``share`` of the job.

    They are the inputs of the ``executions`` for each item, the model for every volunteer, the
    outputs, and the copies that volunteers keep.
    """
    inputs, outputs = job.manifest.total_bytes * job.shrinking.inputs, share * job.output_bytes
    kept = min(COPIES, volunteers) * (inputs + outputs)
    models = max(1, volunteers) * job.model_bytes * job.shrinking.model
    return executions * inputs + models + outputs + kept


def _reasons(manifest: Manifest, network: NetworkCapacity, short: bool) -> dict[str, str]:
    volunteers, slots = len(network.slots), sum(network.slots)
    who = "from this machine's configuration" if network.told else "a guess"
    known = ""
    if network.checks is not None and not isinstance(manifest.stop, FixedQuorum):
        known = ", with reputations as in your earlier jobs"
    votes = "the minimum if all volunteers agree"
    if network.weighted:
        votes = "two until a volunteer is trusted and then one"
    elif isinstance(manifest.stop, QuorumOrOwn):
        votes = "two, or one by your own machines"
    busy = f", shared with {network.publishers} other publishers" if network.publishers else ""
    found = network.survey or Survey((), 1)
    tabs, nodes = sum(group.count for group in found.tabs), volunteers - found.able_tabs
    connected = max(nodes, found.connected)
    some = f"{_some(nodes, connected)} volunteers"
    if tabs:
        some += f" and {_some(found.able_tabs, tabs)} browser tab{'s' * (tabs > 1)}"
    busy += "; a tab counts as one core of this machine, but is slower" if found.able_tabs else ""
    cores = min(network.publisher_cores, network.auditors)
    own = f"; {cores_text(cores)} here" if cores else ""
    here = (
        f"{some} connected now, {slots} units at once{busy}{own}; includes preparation, "
        f"transfers, settlement and the audits here, on {cores_text(network.auditors)}"
    )
    nobody = "no connected volunteer can take it" if connected else "no volunteer is connected now"
    if network.withheld:
        nobody = "no volunteer is asked"
    elif found.not_for_tabs:
        nobody = (
            f"browser tabs skip the job because {found.not_for_tabs}, and no volunteer can take it"
        )
    return {
        "unit_seconds": "CPU time of the first unit on this machine; others may take longer",
        "replicas": f"{votes}{known}; more if results differ",
        "cpu_hours": "the budget, which does not cover all units"
        if short
        else "every unit like the first, every volunteer as fast as this machine",
        "transfer_bytes": "inputs, model, outputs the size of the first unit's, and the copies "
        "that volunteers store if this machine leaves",
        "energy_kwh": f"{network.cpu_w:g} W for a busy thread, {who}",
        "seconds": here if slots else nobody + own,
        "seconds_alone": f"{cores_text(network.auditors)} here, as memory allows",
        "preparation_seconds": "reading the inputs and trying the model, as timed just now",
        "line": network.line.basis(),
        "audits": "units that this machine executes again; more if it finds a wrong result"
        + (" or checks newcomers" if network.weighted else ""),
        "wrong_share_max": f"with {100 * error_bound.CONFIDENCE:g} % confidence, if the audits "
        "find no wrong result",
    }


def _some(able: int, connected: int) -> str:
    return f"{able} of {connected}" if able < connected else f"{able}"


def _digits(value: float) -> float:
    """Round to two digits, since an estimate is no more precise."""
    return float(f"{value:.2g}")
