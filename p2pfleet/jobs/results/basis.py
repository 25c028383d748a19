"""The ``basis`` in ``report.json``: the publisher's audit tally and the error bound it gives."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.jobs.results.batches import Batching
from p2pfleet.runtime.basis import basis_view


def tally_of(basis: Mapping[str, Any] | None) -> AuditTally:
    """Return the counts that a ``basis_view`` was made from; an empty tally for ``None``."""
    counts = basis or {}
    return AuditTally(
        **{name: counts[name] for name in AuditTally.__struct_fields__ if name in counts}
    )


def item_basis(
    manifest: Manifest, batching: Batching, tally: AuditTally, settled: int
) -> dict[str, Any]:
    """Return the ``basis_view`` of ``settled`` items that have an output."""
    return basis_view(manifest, tally, settled, batching.items)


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
    tally = tally_of(claimed)
    for name in AuditTally.__struct_fields__:
        count = getattr(tally, name)
        if type(count) is not int or not 0 <= count <= batching.items:
            raise Malformed(f"{name!r} is not a number from 0 to {batching.items}")
    if claimed.get("settled") != settled:
        raise Malformed(f"it does not refer to the {settled} settled units")
    # The items that were drawn from a batch leave no entry in its certificate.
    if tally.checked > (tally.executed if batching.size else 0):
        raise Malformed(f"it cannot have checked {tally.checked} single items of batches")
    if tally.executed - tally.checked > audited:
        raise Malformed(
            f"it claims {tally.executed - tally.checked} executions by the publisher, but "
            f"{audited} settled units have a certificate with an audit"
        )
    if tally.executed + tally.covered > settled:
        raise Malformed(f"it covers more than the {settled} settled units")
    if tally.covered and not manifest.trust.audit_ppm:
        raise Malformed("it claims a sample in a job without audits")
    basis = item_basis(manifest, batching, tally, settled)
    if claimed.get("wrong_share_max") != basis["wrong_share_max"]:
        raise Malformed("its error bound does not follow from its counts")
    return basis
