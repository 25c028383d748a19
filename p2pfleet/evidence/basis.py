"""The ``basis`` in ``report.json``: the publisher's audit tally and the error bound it gives."""

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.audit import COUNTS, AuditTally, RowTally, SamplingHistory
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.ports.replies.jobs import BasisView
from p2pfleet.runtime.basis import basis_view

_EVENTS = ("wrong", "findings", "skipped")
_EVENTS_ALLOWED = 1_000
"""A unit can add to ``_EVENTS`` repeatedly, so in a small job they can outnumber the units."""


def tally_of(basis: Mapping[str, Any] | None) -> AuditTally:
    """Return the counts that a ``basis_view`` was made from; an empty tally for ``None``."""
    counts = basis or {}
    rows = counts.get("rows")
    return AuditTally(
        **{name: counts[name] for name in COUNTS if name in counts},
        rows=rows and _rows_of(rows),
        history=msgspec.convert(counts.get("history"), SamplingHistory | None),
    )


def _rows_of(counts: Mapping[str, int]) -> RowTally:
    """Return the tally of these counts. Raises ``KeyError`` if one is missing."""
    known = {"own": 0, **counts}
    return RowTally(**{name: known[name] for name in RowTally.__struct_fields__})


def restated(
    basis: Mapping[str, Any] | None, manifest: Manifest, batching: Batching, settled: int
) -> BasisView:
    """Return a ``basis_view`` again, for the ``settled`` items that have an output.

    The tally may cover more: malformed items settle, but are failures to a reader. They were among
    the wrong results that the bound allows for, so it holds for the rest.
    """
    tally = tally_of(basis)
    # The malformed ones may be the publisher's own; to assume so never narrows the bound.
    own = min(tally.own, max(0, tally.executed + tally.covered - settled))
    tally = replace(tally, executed=tally.executed - own, own=tally.own - own)
    covered = max(0, min(tally.covered, settled - tally.executed))
    token_gap = (basis or {}).get("token_gap", 0.0)
    return basis_view(manifest, replace(tally, covered=covered), settled, batching.items, token_gap)


def checked_basis(
    claimed: Any, manifest: Manifest, batching: Batching, settled: int, audited: int
) -> dict[str, Any]:
    """Cross-check a signed basis against the certificates and compute it again from its counts.

    The tally may be lower than the certificates show, which only weakens the bound.

    Args:
        claimed: The value of ``basis`` in the report.
        manifest: The job's manifest.
        batching: The job's items and batches.
        settled: How many items the folder lists as settled.
        audited: How many of those have a valid certificate with the publisher's ``audit``.

    Raises:
        Malformed: The basis claims more than the certificates support.
    """
    if not isinstance(claimed, dict):
        raise Malformed("it is missing")
    if claimed.get("rows") is not None:
        _check_rows(claimed["rows"], settled, bool(manifest.trust.audit_ppm))
    try:
        tally = tally_of(claimed)
    except msgspec.ValidationError:
        raise Malformed("'history' is not a set of counts") from None
    for name in COUNTS:
        count = getattr(tally, name)
        most = max(batching.items, _EVENTS_ALLOWED if name in (*_EVENTS, "level") else 0)
        if type(count) is not int or not 0 <= count <= most:
            raise Malformed(f"{name!r} is not a number from 0 to {most}")
    token_gap = claimed.get("token_gap", 0.0)
    if type(token_gap) not in (int, float) or not 0 <= token_gap <= 1:
        raise Malformed("'token_gap' is not a number from 0 to 1")
    if claimed.get("settled") != settled:
        raise Malformed(f"it does not refer to the {settled} settled units")
    # The items that were drawn from a batch leave no entry in its certificate.
    if tally.checked > (tally.executed if batching.size or tally.rows else 0):
        raise Malformed(f"it cannot have checked {tally.checked} single units of batches")
    if tally.executed - tally.checked > audited:
        raise Malformed(
            f"it claims {tally.executed - tally.checked} executions by the publisher, but "
            f"{audited} settled units have a certificate with an audit"
        )
    if tally.own > tally.executed - tally.checked:
        raise Malformed(f"it claims {tally.own} own results, more than the publisher executed")
    if tally.executed + tally.covered > settled:
        raise Malformed(f"it covers more than the {settled} settled units")
    if tally.covered and not manifest.trust.audit_ppm:
        raise Malformed("it claims a sample in a job without audits")
    basis = restated(claimed, manifest, batching, settled)
    if claimed.get("wrong_share_max") != basis["wrong_share_max"]:
        raise Malformed("its error bound does not follow from its counts")
    return dict(basis)


def _check_rows(claimed: Any, settled: int, sampled: bool) -> None:
    """Raise :class:`Malformed` unless the counts in rows fit each other and the settled items."""
    try:
        counts = msgspec.convert(claimed, dict[str, Annotated[int, msgspec.Meta(ge=0, lt=2**53)]])
        rows = _rows_of(counts)
    except msgspec.ValidationError, KeyError:
        raise Malformed("'rows' is not a set of counts") from None
    if rows.items != settled or not settled <= rows.settled <= rows.total:
        raise Malformed(f"its rows are not those of the {settled} settled units")
    if rows.own > rows.executed:
        raise Malformed(f"it claims {rows.own} own rows, more than the publisher executed")
    if rows.executed + rows.covered > rows.settled or (rows.covered and not sampled):
        raise Malformed(f"it covers more than the sample can of {rows.settled} settled rows")
