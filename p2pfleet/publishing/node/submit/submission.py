"""Convert a request into the terms of a manifest."""

from decimal import ROUND_FLOOR, Decimal
from typing import Final

import msgspec

from p2pfleet.core.errors import Malformed, option, suggest, usage_error
from p2pfleet.core.model.comparison import MAX_OUTPUTS, Tolerance
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.model.job import (
    MAX_CHOSEN,
    MAX_EXPIRY_MS,
    PLAIN,
    Comparison,
    Confidence,
    Exact,
    FixedQuorum,
    Limits,
    PrivateTable,
    QuorumOrOwn,
    StopRule,
    Trust,
    UnitTable,
)
from p2pfleet.core.model.needs import CLASS
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.rules import audit, error_bound, terms
from p2pfleet.core.rules.comparison import FLOATS, misplaced
from p2pfleet.core.rules.credibility import replicas_missing
from p2pfleet.core.rules.terms import ASSUME_FAULTY, REPLICAS_MAX
from p2pfleet.core.state.job import neighbours
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import needs_of, options_of
from p2pfleet.ports.replies.jobs import TermsView
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.term_groups import (
    LEAST_LIMITS,
    TRUSTED,
    Checking,
    JobLimits,
    Privacy,
    Schedule,
)
from p2pfleet.runtime.executor.comparison import suggested
from p2pfleet.runtime.views.jobs import effort_view

KEPT_MS: Final = 14 * 24 * 3_600_000
"""How long a job outlives its expected end, so that its results can be collected."""
NEARLY_ALL: Final = 0.9
EXPIRY_MARGIN: Final = 4
"""For slower cores, and for the part of a long task that runs before."""


def limits_of(limits: JobLimits) -> Limits:
    """Return the limits that a request gives, and ``LEAST_LIMITS`` for the others."""
    return Limits(
        memory_bytes=_scaled(limits, "memory_mb", 2**20),
        cpu_ms=_scaled(limits, "cpu_s", 1000),
        output_bytes=_scaled(limits, "output_mb", 2**20),
    )


def lease_ms(limits: JobLimits) -> int:
    """Return the lease that a request gives, or the shortest fitted one, in milliseconds."""
    return _scaled(limits, "lease_s", 1000)


def lifetime_ms(schedule: Schedule, work_ms: int = 0, cores: int = 1) -> int:
    """Return how long a job lives whose ``work_ms`` are shared by ``cores``."""
    if schedule.expires_h is not None:
        return round(schedule.expires_h * 3_600_000)
    return min(MAX_EXPIRY_MS, KEPT_MS + EXPIRY_MARGIN * work_ms // max(1, cores))


def stop_of(checking: Checking) -> StopRule:
    """Return the rule that decides a unit."""
    if checking.quorum == TRUSTED:
        most = checking.replicas_max or terms.TRUSTED_STOP.replicas_max
        return msgspec.structs.replace(terms.TRUSTED_STOP, replicas_max=most)
    if checking.confidence is None:
        quorum, rule = checking.least_votes, QuorumOrOwn if checking.accepts_own else FixedQuorum
        return rule(quorum, checking.replicas_max or terms.replicas_for_quorum(quorum))
    error_ppb = _parts(1 - Decimal(str(checking.confidence)), 10**9)
    faulty_ppm = max(1, _parts(Decimal(str(checking.assume_faulty or ASSUME_FAULTY)), 10**6))
    most = checking.replicas_max or terms.replicas_for_confidence(faulty_ppm, error_ppb)
    return Confidence(error_ppb, faulty_ppm, most)


def shortage(stop: StopRule) -> str:
    """Explain why volunteers without a reputation cannot decide a unit; empty if they can."""
    if isinstance(stop, FixedQuorum):
        return ""
    needed = replicas_missing({}, 0, stop.faulty_ppm, stop.error_ppb)
    if needed is not None and needed <= stop.replicas_max:
        return ""
    votes = f"{needed} votes" if needed is not None else f"more than {REPLICAS_MAX} votes"
    return (
        f"volunteers without a reputation need {votes} in agreement, but a unit has "
        f"{stop.replicas_max} replicas at most: units will fail. Raise {option('replicas_max')}, "
        f"or lower {option('confidence')} or {option('assume_faulty')}"
    )


def comparison_of(
    checking: Checking, outputs: bytes, signature: ModelSignature
) -> tuple[Comparison, tuple[str, ...]]:
    """Return how results are compared, and any warnings. Reads ``outputs``: call it in a thread.

    A model without floating-point outputs is always compared exactly.

    Args:
        outputs: The result of one unit.

    Raises:
        P2pfleetError: Too many outputs have a tolerance, or there is a warning with ``strict``.
    """
    if checking.exact:
        return Exact(), ()
    named = {one.name: one for one in checking.tolerances}
    if len(named) > MAX_OUTPUTS:
        raise usage_error(
            f"{option('tolerance')} names {len(named)} outputs; the limit is {MAX_OUTPUTS}.",
            "Leave the others at their default.",
        )
    others = [one for one in suggested(outputs).outputs if one.name not in named]
    chosen = {one.name: one for one in others[: MAX_OUTPUTS - len(named)]} | named
    tolerance = Tolerance(tuple(chosen[name] for name in sorted(chosen)))
    dtypes = {spec.name: spec.dtype for spec in signature.outputs}
    warnings = []
    for name in misplaced(tolerance, dtypes):
        why = (
            f"it is {dtypes[name]}, which is compared exactly"
            if name in dtypes
            else "there is no such output"
        )
        warnings.append(f"{option('tolerance')} for the output {name!r} has no effect: {why}")
    if warnings and checking.strict:
        raise usage_error(
            f"The job was not published: {'; '.join(warnings)}.",
            "The floating-point outputs are: "
            + (", ".join(repr(name) for name, dtype in dtypes.items() if dtype in FLOATS) or "none")
            + f". Omit {option('strict')} to publish it anyway.",
        )
    floating = any(dtype in FLOATS for dtype in dtypes.values())
    return tolerance if floating else Exact(), tuple(f"{text}." for text in warnings)


def audit_ppm(request: SubmitRequest, units: int = 1) -> int:
    """Return the share of a job's results that its publisher executes again, in millionths.

    ``units`` are its rows, or else its items. A job of a series has the rate of the whole series.
    """
    units = max(units, 0 if request.series is None else request.series.items)
    if request.checking.max_wrong is not None:
        block = error_bound.block_for(request.checking.max_wrong, units)
        # Of the rates that give this block, the highest is the share that is really executed.
        return audit.MILLION // audit.block_units(audit.ppm_for_block(block))
    if request.checking.audit is None:
        return (audit.own_gpu_ppm if request.has_only_own_gpu else audit.default_ppm)(units)
    return _parts(Decimal(str(request.checking.audit)), 10**6)


def audited_share(request: SubmitRequest, layout: RowLayout, items: int) -> float:
    """Return the share of a job that its audits execute, if volunteers compute all of it."""
    results = sum(layout.counts) or items
    if not (ppm := audit_ppm(request, results)):
        return 0.0
    block = audit.block_units(ppm)
    if results > items and not layout.step:  # an audit executes the row's whole item
        return sum(count * min(1, count / block) for count in layout.counts) / results
    return min(1, (layout.step or 1) / block)


def needs_no_volunteers(request: SubmitRequest, layout: RowLayout, items: int, cores: int) -> bool:
    """Whether a publisher with own ``cores`` would execute all that volunteers compute.

    Its GPU still saves it the generating. A part of a task of unknown size starts the model's
    transfer for the later ones.
    """
    if not cores or request.gpu or (request.series is not None and request.series.open_ended):
        return False
    return audited_share(request, layout, items) >= NEARLY_ALL


def audit_notes(
    request: SubmitRequest, layout: RowLayout, items: int, cores: int
) -> tuple[str, ...]:
    """Return a note if the audits make the publisher execute half of the job or more."""
    share, noun = audited_share(request, layout, items), "row" if layout.counts else "unit"
    series = request.series
    is_local = request.is_local and cores and not request.gpu
    if (
        share < 1 / 2
        or request.checking.audit is not None
        or is_local
        or (series and series.open_ended)
    ):
        return ()
    results = sum(layout.counts) or items
    bound = 0.01 if request.checking.max_wrong is None else request.checking.max_wrong
    why = f"for a bound of {100 * bound:g} %"
    if share > 1 / audit.block_units(audit_ppm(request, results)) + 0.01:
        why = "rows cannot be checked one by one with this model and these options, so"
    part, gain = f"about {share:.0%} of the {noun}s", "volunteers save it little work"
    if needs_no_volunteers(request, layout, items, cores):
        part, gain = f"every {noun}", "it asks no volunteer"
    elif share >= NEARLY_ALL:
        part, gain = f"every {noun}", gain if request.decoding else "volunteers save it no work"
    other = (
        f"a larger {option('max_wrong')}" if request.checking.max_wrong else option("audit", 0.1)
    )
    return (
        f"{why} this machine executes {part} itself, and {gain}; {other} leaves more to "
        "volunteers, and widens the error bound",
    )


def plan_of(
    request: SubmitRequest, table: UnitTable, unit_ms: int, supply: neighbours.Supply
) -> neighbours.Plan:
    """Return a job's shards, and who is to take part.

    Raises:
        P2pfleetError: The request asks for more shards than there are units.
    """
    units = len(table.units)
    if request.privacy.private:
        return neighbours.Plan(1, supply.crowd)
    if request.schedule.shards is None:
        size = sum(unit.length for unit in table.units)
        replicas = terms.QUORUM if request.checking.confidence else request.checking.least_votes
        return neighbours.plan(supply, units, unit_ms, replicas, size)
    if request.schedule.shards > units:
        noun = "batches" if (request.schedule.batch or 1) > 1 else "units"
        raise usage_error(
            f"A job of {units} {noun} cannot be split into {request.schedule.shards} shards.",
            f"Set {option('shards')} to at most the number of {noun}, or omit it.",
        )
    return neighbours.Plan(request.schedule.shards, supply.crowd)


def window_ms(schedule: Schedule) -> int:
    """Return how long a volunteer waits for other commitments before it reveals."""
    return Trust().window_ms if schedule.window_s is None else round(schedule.window_s * 1000)


def chosen_of(request: SubmitRequest) -> tuple[PeerId, ...]:
    """Return the peers that may run a private job, in ascending order; empty if all may.

    Raises:
        P2pfleetError: A peer id is invalid, or there are too many or too few.
    """
    if not request.privacy.volunteers:
        return ()
    named = {_peer("volunteers", text) for text in request.privacy.volunteers}
    # The key delegate can read everything anyway, and must take part to receive the claims.
    chosen = tuple(sorted(named.union(filter(None, [delegate_of(request.privacy)]))))
    if len(chosen) > MAX_CHOSEN:
        raise usage_error(f"{len(chosen)} volunteers are named.", f"The limit is {MAX_CHOSEN:,}.")
    if len(chosen) < request.checking.least_votes:
        raise usage_error(
            f"The quorum is {request.checking.least_votes}, but {option('volunteers')} names only "
            f"{len(chosen)}.",
            f"Name more of them, or lower {option('quorum')}.",
        )
    return chosen


def delegate_of(privacy: Privacy) -> PeerId | None:
    """Return the key delegate, if any. Raises :class:`P2pfleetError` for an invalid peer id."""
    return None if privacy.key_delegate is None else _peer("key_delegate", privacy.key_delegate)


def _peer(term: str, text: str) -> PeerId:
    try:
        return parse_peer(text)
    except Malformed as error:
        raise usage_error(
            f"{option(term)} names {text[:80]!r}, which is not a peer id: {error}.",
            suggest("`{}` lists peer ids.", "peers"),
        ) from error


def told(
    manifest: Manifest, ringers: int, table: UnitTable | None = None, weighted: bool = False
) -> TermsView:
    """Return the ``terms`` that ``--json`` and the Python API show. All counts are of items.

    A task with the rule ``TRUSTED`` is ``weighted``. Its ``quorum`` is that of newcomers.
    """
    options = PLAIN if table is None else options_of(table)
    batch, budget = options.batch or 1, manifest.effort.budget
    private = table if isinstance(table, PrivateTable) else None
    chosen = () if private is None else private.chosen
    delegate = None if private is None else private.delegate
    stop, comparison, trust = manifest.stop, manifest.comparison, manifest.trust
    decided: TermsView
    if isinstance(stop, FixedQuorum):
        own = isinstance(stop, QuorumOrOwn)
        decided = {"stop": "quorum or own" if own else "quorum", "quorum": stop.quorum}
    else:
        decided = {
            "stop": "confidence",
            "confidence": float(1 - Decimal(stop.error_ppb) / 10**9),
            "assume_faulty": stop.faulty_ppm / 10**6,
        }
        if weighted:
            decided["quorum"] = terms.QUORUM
    tolerances = comparison.outputs if isinstance(comparison, Tolerance) else ()
    needs = () if table is None else needs_of(table)
    pinned = [need.removeprefix(CLASS) for need in needs if need.startswith(CLASS)]
    return {
        **decided,
        "replicas_max": stop.replicas_max,
        "comparison": "exact" if isinstance(comparison, Exact) else "tolerance",
        "tolerances": {
            one.name: [float(Decimal(one.absolute).scaleb(-12)), one.relative / 10**9]
            for one in tolerances
        },
        "audit": trust.audit_ppm / 10**6,
        "ringers": ringers,
        "model_class": trust.model_class,
        "snapshot": None if trust.snapshot is None else trust.snapshot.hex(),
        "crowd": trust.crowd,
        "window_s": trust.window_ms / 1000,
        "work": manifest.work,
        "expires_ms": manifest.expires_ms,
        "memory_mb": manifest.limits.memory_mb,
        "cpu_s": manifest.limits.cpu_ms / 1000,
        "output_mb": manifest.limits.output_bytes // 2**20,
        "lease_s": manifest.lease_ms / 1000,
        **effort_view(manifest.effort),
        "budget": None if budget is None else budget * batch,
        "batch": batch,
        "full_optimization": options.full_optimization,
        "numeric_class": pinned[0] if pinned else None,
        "private": private is not None,
        "volunteers": None if not chosen else [peer_text(peer) for peer in chosen],
        "key_delegate": None if delegate is None else peer_text(delegate),
    }


def check_bounds(value: Manifest | Decoding) -> None:
    """Raise :class:`P2pfleetError` if peers would reject ``value`` as out of bounds."""
    try:
        msgspec.msgpack.decode(encode(value), type=type(value))
    except (msgspec.ValidationError, OverflowError) as error:
        raise usage_error(
            f"The job cannot be published: {error}.",
            "Choose a value within the bounds (p2pfleet submit --help).",
        ) from error


def _parts(share: Decimal, whole: int) -> int:
    """Return ``share`` of ``whole``, rounded down so that no more error is accepted than asked."""
    return int((share * whole).to_integral_value(ROUND_FLOOR))


def _scaled(limits: JobLimits, limit: str, times: int) -> int:
    given: float | None = getattr(limits, limit)
    return round((LEAST_LIMITS[limit] if given is None else given) * times)
