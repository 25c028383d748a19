"""The submit request, and its conversion into the terms of a manifest."""

from __future__ import annotations

import math
from collections.abc import Mapping
from decimal import ROUND_FLOOR, Decimal
from typing import Any, Final

import msgspec

from p2pfleet.core.errors import Malformed, usage_error
from p2pfleet.core.model.comparison import MAX_OUTPUTS, OutputTolerance, Tolerance
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.model.job import (
    MAX_CHOSEN,
    MAX_SHARDS,
    NORMAL,
    PLAIN,
    PRIORITIES,
    WINDOW_MAX_MS,
    WINDOW_MIN_MS,
    Comparison,
    Confidence,
    Exact,
    FixedQuorum,
    Limits,
    PrivateTable,
    StopRule,
    Trust,
    UnitTable,
)
from p2pfleet.core.model.labels import OTHER
from p2pfleet.core.model.needs import CLASS
from p2pfleet.core.rules import audit, error_bound, terms
from p2pfleet.core.rules.comparison import FLOATS, misplaced
from p2pfleet.core.rules.credibility import replicas_missing
from p2pfleet.core.rules.shards import CROWD, count_for
from p2pfleet.core.rules.terms import ASSUME_FAULTY, QUORUM, REPLICAS_MAX
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import RINGERS_MAX, Manifest
from p2pfleet.core.wire.tables import needs_of, options_of
from p2pfleet.jobs.submit.request import check_max_wrong
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.runtime.executor.comparison import suggested
from p2pfleet.runtime.views import effort_view

_HELP = "See p2pfleet submit --help."

LEAST_LIMITS: Final[Mapping[str, float]] = {
    "memory_mb": 512,
    "cpu_s": terms.CPU_MS / 1000,
    "output_mb": 64,
    "lease_s": terms.LEASE_MS / 1000,
}
"""The lowest value that a fitted limit takes. Release 0.1.0 had these as fixed defaults."""


class SubmitRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a researcher asks for. Paths are absolute; each input file is one unit unless split.

    ``quorum`` votes settle a unit, or as many as make it right with probability ``confidence``
    where a share ``assume_faulty`` of all volunteers is faulty; not both, and without either a
    quorum of 2. Floating outputs are compared with the default tolerance, or with their entry in
    ``tolerances``; ``tolerance=False`` without such entries compares every byte instead.
    ``audit`` of all certified units are
    executed here once more; ``ringers`` units are executed here beforehand. ``model_class`` names
    the kind of work by which records of peers are kept. ``window_s`` seconds a volunteer waits for
    others before it says what it committed to (default: 5). ``shards``: in so many parts the units
    are worked on (default: by how many volunteers are here). ``strict``: refuse what would
    otherwise only be warned of. ``purpose``, ``subject`` and ``licence`` are told to volunteers.
    ``private``: inputs and outputs are encrypted, and only who runs a unit gets its key; only
    ``volunteers``, if any are named by their peer ids. ``key_delegate`` (likewise) gives out keys
    while the publisher is away. ``priority``, ``deadline`` and ``budget``: see ``effort``.
    ``unit_seconds``: inputs are split so that a unit takes about that long here. ``resume``: if the
    same job is under way already, it is meant, and nothing is published. ``units``: of the units
    that the inputs give only these, in ascending order. ``memory_mb``, ``cpu_s``, ``output_mb`` and
    ``lease_s`` are fitted from the trial where they are ``None``. ``rows`` is the path of a row
    index that the client made; the node copies it. ``columns`` chooses the columns of input tables.
    ``batch`` is how many units travel as one; by default it is chosen from the trial.
    With ``decoding`` the inputs are prompts, and the job generates text. ``max_wrong`` replaces
    ``audit``: the share of wrong results that the job's error bound may state at most.
    """

    model: str
    inputs: tuple[str, ...]
    name: str
    quorum: int | None = None
    confidence: float | None = None
    assume_faulty: float | None = None
    replicas_max: int | None = None
    tolerance: bool | None = None
    tolerances: tuple[OutputTolerance, ...] = ()
    audit: float | None = None
    ringers: int | None = None
    model_class: str = "any"
    split: str | None = None
    memory_mb: int | None = None
    cpu_s: float | None = None
    output_mb: int | None = None
    lease_s: float | None = None
    window_s: float | None = None
    shards: int | None = None
    expires_h: float = 24.0
    strict: bool = False
    purpose: str = ""
    subject: str = OTHER
    licence: str = ""
    private: bool = False
    volunteers: tuple[str, ...] = ()
    key_delegate: str | None = None
    priority: str = PRIORITIES[NORMAL]
    deadline: str | None = None
    budget: int | None = None
    unit_seconds: float | None = None
    resume: bool = False
    units: tuple[int, ...] = ()
    rows: str | None = None
    columns: str | None = None
    batch: int | None = None
    decoding: Decoding | None = None
    max_wrong: float | None = None

    @property
    def exact(self) -> bool:
        """Whether outputs are to be compared byte for byte."""
        return self.tolerance is False and not self.tolerances


def limits_of(request: SubmitRequest) -> Limits:
    """Return the limits that a request gives, and ``LEAST_LIMITS`` for the others.

    Raises:
        P2pfleetError: A limit is out of bounds.
    """
    limits = Limits(
        memory_bytes=_scaled(request, "memory_mb", 2**20),
        cpu_ms=_scaled(request, "cpu_s", 1000),
        output_bytes=_scaled(request, "output_mb", 2**20),
    )
    check_bounds(limits)
    return limits


def lease_ms(request: SubmitRequest) -> int:
    """Return the lease that a request gives, or the shortest fitted one, in milliseconds."""
    return _scaled(request, "lease_s", 1000)


def comparable(request: SubmitRequest) -> dict[str, Any]:
    """Return a request's fields as release 0.1.0 stored them, to compare two requests.

    A limit that is not given has its old default. The path of the row index is left out, and so are
    ``columns``, ``batch``, ``decoding`` and ``max_wrong`` unless they are used.
    """
    fields: dict[str, Any] = msgspec.to_builtins(request)
    del fields["rows"]
    for newer in ("columns", "batch", "decoding", "max_wrong"):
        if fields[newer] is None:
            del fields[newer]
    return fields | {name: least for name, least in LEAST_LIMITS.items() if fields[name] is None}


def stop_of(request: SubmitRequest) -> StopRule:
    """When a unit is decided. Raises :class:`P2pfleetError` for what contradicts itself."""
    theta = request.confidence
    if theta is None:
        if request.assume_faulty is not None:
            raise usage_error("--assume-faulty requires --confidence.", "Give both.")
        quorum = QUORUM if request.quorum is None else request.quorum
        most = terms.replicas_for_quorum(quorum)
        stop: StopRule = FixedQuorum(quorum, _given(request.replicas_max, most))
        check_bounds(stop)
        if stop.replicas_max < quorum:
            raise usage_error(
                f"At most {stop.replicas_max} replicas cannot reach a quorum of {quorum}.",
                "Raise --replicas-max or lower --quorum.",
            )
        return stop
    if request.quorum is not None:
        raise usage_error("--confidence and --quorum cannot be combined.", "Use only one of them.")
    faulty = ASSUME_FAULTY if request.assume_faulty is None else request.assume_faulty
    if not 0.5 <= theta < 1:
        raise usage_error(
            f"A confidence of {theta:g} is out of range.",
            "Give a number from 0.5 to below 1, as in --confidence 0.999.",
        )
    if not 0 < faulty <= 0.5:
        raise usage_error(
            f"A faulty share of {faulty:g} is out of range.",
            "Give a number above 0 and at most 0.5, as in --assume-faulty 0.1.",
        )
    error_ppb = _parts(1 - Decimal(str(theta)), 10**9)
    faulty_ppm = max(1, _parts(Decimal(str(faulty)), 10**6))
    if error_ppb < 1:
        raise usage_error(
            f"A confidence of {theta!r} is too high.",
            "The maximum is 0.999999999.",
        )
    most = terms.replicas_for_confidence(faulty_ppm, error_ppb)
    stop = Confidence(error_ppb, faulty_ppm, _given(request.replicas_max, most))
    check_bounds(stop)
    return stop


def shortage(stop: StopRule) -> str:
    """Why a first job, whose volunteers nobody knows, cannot be decided; empty if it can."""
    if isinstance(stop, FixedQuorum):
        return ""
    needed = replicas_missing({}, 0, stop.faulty_ppm, stop.error_ppb)
    if needed is not None and needed <= stop.replicas_max:
        return ""
    votes = f"{needed} votes" if needed is not None else f"more than {REPLICAS_MAX} votes"
    return (
        f"volunteers without a reputation need {votes} in agreement, but a unit has "
        f"{stop.replicas_max} replicas at most: units will fail. Raise --replicas-max, or lower "
        "--confidence or --assume-faulty"
    )


def comparison_of(
    request: SubmitRequest, outputs: bytes, signature: ModelSignature
) -> tuple[Comparison, tuple[str, ...]]:
    """How answers are compared, and what to warn of.

    ``outputs`` is the result of one unit, ``signature`` that of its model. Reads all of ``outputs``
    unless the request is exact: call it in a thread. A model without floating outputs is always
    compared exactly. Raises :class:`P2pfleetError` if an output is named twice, or for warnings
    with ``strict``.
    """
    if request.exact:
        return Exact(), ()
    named = {one.name: one for one in request.tolerances}
    if len(named) < len(request.tolerances):
        raise usage_error("--tolerance names an output twice.", "Name each output once.")
    if len(named) > MAX_OUTPUTS:
        raise usage_error(
            f"--tolerance names {len(named)} outputs; the limit is {MAX_OUTPUTS}.",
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
        warnings.append(f"--tolerance for the output {name!r} has no effect: {why}")
    if warnings and request.strict:
        raise usage_error(
            f"The job was not published: {'; '.join(warnings)}.",
            "The floating-point outputs are: "
            + (", ".join(repr(name) for name, dtype in dtypes.items() if dtype in FLOATS) or "none")
            + ". Omit --strict to publish it anyway.",
        )
    floating = any(dtype in FLOATS for dtype in dtypes.values())
    return tolerance if floating else Exact(), tuple(f"{text}." for text in warnings)


def audit_ppm(request: SubmitRequest, units: int = 1) -> int:
    """The share of a job's ``units`` that its publisher executes again, in millionths."""
    share = request.audit
    if request.max_wrong is not None:
        block = error_bound.block_for(check_max_wrong(request.max_wrong, share), units)
        # Of the rates that give this block, the highest is the share that is really executed.
        return audit.MILLION // audit.block_units(audit.ppm_for_block(block))
    if share is None:
        return audit.default_ppm(units)
    if not 0 <= share <= 1:
        raise usage_error(
            f"An audit share of {share:g} is out of range.",
            "Give a number from 0 to 1, as in --audit 0.1.",
        )
    return _parts(Decimal(str(share)), 10**6)


def audit_notes(request: SubmitRequest, units: int) -> tuple[str, ...]:
    """Return a note if ``max_wrong`` makes the publisher execute half of the job or more."""
    if request.max_wrong is None or (block := audit.block_units(audit_ppm(request, units))) > 2:
        return ()
    part = "all" if block == 1 else "half"
    return (
        f"for a bound of {100 * request.max_wrong:g} %, this machine executes {part} of the "
        f"{units:,} units itself, so volunteers save it {'no' if block == 1 else 'little'} work; "
        "a larger --max-wrong needs fewer audits",
    )


def shards_of(request: SubmitRequest, units: int, volunteers: int, unit_ms: int = 0) -> int:
    """In how many shards a job of ``units`` of ``unit_ms`` is worked on, with ``volunteers`` seen.

    Raises :class:`P2pfleetError` if what is asked for is out of bounds.
    """
    if request.private:
        return 1
    if request.shards is None:
        return count_for(volunteers, units, unit_ms)
    if not 1 <= request.shards <= MAX_SHARDS:
        raise usage_error(
            f"A job cannot be split into {request.shards} shards.",
            f"Set --shards to a number from 1 to {MAX_SHARDS}: about one per {CROWD} expected "
            "volunteers.",
        )
    if request.shards > units:
        noun = "batches" if (request.batch or 1) > 1 else "units"
        raise usage_error(
            f"A job of {units} {noun} cannot be split into {request.shards} shards.",
            f"Set --shards to at most the number of {noun}, or omit it.",
        )
    return request.shards


def window_ms(request: SubmitRequest) -> int:
    """How long others are waited for before a commitment is revealed, in milliseconds.

    Raises :class:`P2pfleetError` if it is out of bounds.
    """
    if request.window_s is None:
        return Trust().window_ms
    least, most = WINDOW_MIN_MS / 1000, WINDOW_MAX_MS / 1000
    if not least <= request.window_s <= most:
        raise usage_error(
            f"A window of {request.window_s:g} s is out of range.",
            f"Set --window to a number from {least:g} to {most:g} seconds; it need not exceed the "
            "slowest volunteer's time per unit.",
        )
    return round(request.window_s * 1000)


def check_ringers(request: SubmitRequest) -> None:
    """Raises :class:`P2pfleetError` if more ringers are asked for than can be told."""
    if request.ringers is not None and not 0 <= request.ringers <= RINGERS_MAX:
        raise usage_error(
            f"{request.ringers} ringers are out of range.",
            f"Set --ringers to a number from 0 to {RINGERS_MAX}.",
        )


def chosen_of(request: SubmitRequest, stop: StopRule) -> tuple[PeerId, ...]:
    """Who may run a private job, in ascending order; empty: anybody.

    Raises :class:`P2pfleetError` if somebody is named wrongly, too few are to decide a unit, or the
    job is to have shards.
    """
    if request.private and request.shards not in (None, 1):
        raise usage_error(
            "A private job cannot be split into shards: every volunteer must be connected to the "
            "publisher.",
            "Omit --shards.",
        )
    delegate = delegate_of(request)
    if not request.volunteers:
        return ()
    if not request.private:
        raise usage_error(
            "--volunteers applies only to a private job.",
            "Add --private.",
        )
    try:
        named = {parse_peer(text) for text in request.volunteers}
    except Malformed as error:
        raise usage_error(
            f"--volunteers contains an invalid peer id: {error}.",
            "`p2pfleet peers` lists peer ids.",
        ) from error
    # Who can read all of it anyway may as well take part, and has to, to hear of claims.
    chosen = tuple(sorted(named if delegate is None else {*named, delegate}))
    if len(chosen) > MAX_CHOSEN:
        raise usage_error(f"{len(chosen)} volunteers are named.", f"The limit is {MAX_CHOSEN:,}.")
    needed = stop.quorum if isinstance(stop, FixedQuorum) else 1
    if len(chosen) < needed:
        raise usage_error(
            f"The quorum is {needed}, but --volunteers names only {len(chosen)}.",
            "Name more of them, or lower --quorum.",
        )
    return chosen


def delegate_of(request: SubmitRequest) -> PeerId | None:
    """Who gives out a private job's keys while its publisher is away, if anybody does.

    Raises :class:`P2pfleetError` if that is no peer, or the job is not private.
    """
    if request.key_delegate is None:
        return None
    if not request.private:
        raise usage_error(
            "--key-delegate applies only to a private job.",
            "Add --private.",
        )
    try:
        return parse_peer(request.key_delegate)
    except Malformed as error:
        raise usage_error(
            f"--key-delegate is not a peer id: {error}.", "`p2pfleet peers` lists peer ids."
        ) from error


def told(manifest: Manifest, ringers: int, table: UnitTable | None = None) -> dict[str, Any]:
    """The terms of a job in plain words and numbers, for people and programs.

    ``table`` says of a private job who may run it, and who gives out its keys. Counts are
    of items, and so is ``ringers``.
    """
    options = PLAIN if table is None else options_of(table)
    batch, budget = options.batch or 1, manifest.effort.budget
    private = table if isinstance(table, PrivateTable) else None
    chosen = () if private is None else private.chosen
    delegate = None if private is None else private.delegate
    stop, comparison, trust = manifest.stop, manifest.comparison, manifest.trust
    decided: Mapping[str, Any]
    if isinstance(stop, FixedQuorum):
        decided = {"stop": "quorum", "quorum": stop.quorum}
    else:
        decided = {
            "stop": "confidence",
            "confidence": float(1 - Decimal(stop.error_ppb) / 10**9),
            "assume_faulty": stop.faulty_ppm / 10**6,
        }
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
        "memory_mb": manifest.limits.memory_bytes // 2**20,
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


def check_bounds(value: Limits | StopRule | Trust | Manifest | Decoding) -> None:
    """Hold a value of our own making against the bounds that its receivers will enforce.

    Raises :class:`P2pfleetError`.
    """
    try:
        msgspec.msgpack.decode(encode(value), type=type(value))
    except (msgspec.ValidationError, OverflowError) as error:
        raise usage_error(
            f"The job cannot be published: {error}.",
            "Choose a value within the bounds (p2pfleet submit --help).",
        ) from error


def _parts(share: Decimal, whole: int) -> int:
    """``share`` of ``whole``, rounded down: never more is forgiven than was asked for."""
    return int((share * whole).to_integral_value(ROUND_FLOOR))


def _scaled(request: SubmitRequest, limit: str, times: int) -> int:
    given: float | None = getattr(request, limit)
    value = LEAST_LIMITS[limit] if given is None else given
    if not math.isfinite(value):
        raise usage_error(f"--{limit.replace('_', '-')} {value} is not a finite number.", _HELP)
    return round(value * times)


def _given(value: int | None, default: int) -> int:
    return default if value is None else value
