"""Sum and export a node's credit receipts. Each publisher issues its own, so totals stay apart."""

import logging
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import cast

import msgspec

from p2pfleet.core.errors import Malformed, P2pfleetError, suggest
from p2pfleet.core.model.amounts import amount_text, known_kind
from p2pfleet.core.model.ids import JobId, PeerId, peer_text
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import AnyManifest, JobAmount, Manifest, Receipt, Sealed
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.durable_file import replace_file
from p2pfleet.evidence.receipts import Sum, credit_sum
from p2pfleet.evidence.writer import SealedText
from p2pfleet.ports.replies.peers import CreditView, JobCredit
from p2pfleet.ports.store import Store

log = logging.getLogger(__name__)


def stored_receipts(
    store: Store, publishers: Collection[PeerId]
) -> Iterator[tuple[Sealed, Receipt]]:
    """Yield the stored receipts in job order; only those of ``publishers``, if any are given."""
    for sealed in store.receipts():
        try:
            receipt: Receipt = decode(sealed.body, Receipt, MAX_FRAME_BYTES)
        except Malformed as error:
            log.warning("skipping a damaged receipt in the store: %s", error)
            continue
        if not publishers or receipt.publisher in publishers:
            yield sealed, receipt


def credit_view(
    store: Store,
    me: PeerId,
    publishers: Collection[PeerId] = (),
    amounts: Mapping[JobId, JobAmount] = MappingProxyType({}),
) -> CreditView:
    """Sum the credit that this node earned, and issued for its own jobs, by publisher and job.

    Blocks. Raises :class:`P2pfleetError` when the store cannot be read.
    """
    sums: dict[PeerId, dict[JobId, Sum]] = {}
    issued: dict[JobId, int] = {}
    for _, receipt in stored_receipts(store, publishers):
        jobs = sums.setdefault(receipt.publisher, {})
        jobs.setdefault(receipt.job, Sum()).add(receipt)
        issued[receipt.job] = max(issued.get(receipt.job, 0), receipt.issued_ms)
    return {
        "peer": peer_text(me),
        "publishers": [
            {
                "publisher": text,
                "own": publisher == me,
                **credit_sum(sums[publisher].values()),
                "jobs": [
                    _job_credit(store, job, total, issued[job], amounts.get(job))
                    for job, total in sums[publisher].items()
                ],
            }
            for text, publisher in sorted((peer_text(each), each) for each in sums)
        ],
    }


def _job_credit(
    store: Store, job: JobId, total: Sum, issued_ms: int, told: JobAmount | None
) -> JobCredit:
    fields = {"job": job.hex(), "name": _name(store, job), **credit_sum([total])}
    view = cast("JobCredit", {**fields, "issued_ms": issued_ms})
    if told is not None:  # it may be ahead of the receipts, which are signed once a minute
        kind, exact = known_kind(told.kind), told.units >= total.units
        amount = told.amount if exact else told.amount * total.units // told.units
        text = amount_text(kind, amount, exact)
        view["task"] = told.task.hex()
        view["did"] = {"kind": kind, "amount": amount, "exact": exact, "text": text}
    return view


def _name(store: Store, job: JobId) -> str:
    stored = store.job(job)
    if stored is None:
        return ""
    try:
        manifest: Manifest = decode(stored.manifest.body, AnyManifest, MAX_FRAME_BYTES)
    except Malformed:
        return ""
    return manifest.name


def export_receipts(store: Store, file: Path, publishers: Collection[PeerId] = ()) -> int:
    """Write the stored receipts to ``file`` atomically, and return their number.

    Blocks. Raises :class:`P2pfleetError` when there are none, or the file cannot be written.
    """
    lines = [
        msgspec.json.encode(SealedText.of(sealed)) + b"\n"
        for sealed, _ in stored_receipts(store, publishers)
    ]
    if not lines:
        raise P2pfleetError(
            "There are no receipts to export.",
            suggest(
                "A publisher signs the first receipt a minute after a result is final; '{}' lists "
                "those received.",
                "credit",
            ),
        )
    try:
        replace_file(file, b"".join(lines))
    except OSError as error:
        raise P2pfleetError(
            f"{file} cannot be written: {error.strerror or error}.",
            "Choose another path for --export.",
        ) from error
    return len(lines)
