"""Credit for settled work, and validation of receipts (``protocol/credit.md``).

Credit counts the operations in the model's graph, not elapsed time, so being slow gains nothing. A
unit earns credit once, when it is settled, and each volunteer whose answer supports the result
earns the full amount. Answering soon after claiming earns up to twice as much.

The bonus follows Folding@home's quick return bonus, ``base * max(1, sqrt(k * deadline /
elapsed))``, in integers, with k = 3/4 and a cap.
"""

from collections.abc import Collection
from math import isqrt

from p2pfleet.core.errors import ACCEPT, Ignore, Reject, Verdict
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import NetworkTerms
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.wire.messages import WORK_MAX, Manifest, Receipt

MILLI = 1_000
BONUS_MAX_MILLI = 2_000
BONUS_SHARE = (3, 4)
"""k: answers that take less than this share of the lease earn a bonus."""


def base(work: int, units: int) -> int:
    """Return one unit's base credit: ``work``, at least 1, capped so that no receipt overflows."""
    return max(1, min(work, WORK_MAX // units))


def bonus_milli(lease_ms: int, elapsed_ms: int | None) -> int:
    """Return the quick-answer factor in thousandths, 1000 to 2000, rounded down.

    ``elapsed_ms`` runs from the claim to the commitment, as the publisher saw them. If it did not
    see both (``None``), there is no bonus.
    """
    if elapsed_ms is None:
        return MILLI
    share, whole = BONUS_SHARE
    square = MILLI * MILLI * share * lease_ms // (whole * max(1, elapsed_ms))
    return min(BONUS_MAX_MILLI, max(MILLI, isqrt(square)))


def earned(work: int, units: int, lease_ms: int, elapsed_ms: int | None) -> int:
    """Return the credit that one voter earns with one settled unit, rounded down."""
    return base(work, units) * bonus_milli(lease_ms, elapsed_ms) // MILLI


def earners(
    voters: Collection[PeerId], right: Collection[PeerId], wrong: Collection[PeerId]
) -> list[PeerId]:
    """Return who earns credit for a settled unit, sorted.

    ``voters`` are in the certificate, ``right`` were confirmed by the publisher's execution, and
    ``wrong`` were caught with a wrong answer or a false commitment.
    """
    return sorted({*voters, *right} - {*wrong})


def receipt_fault(receipt: Receipt, manifest: Manifest) -> str:
    """Return why a receipt's figures are impossible for the job; empty if they are possible."""
    if receipt.units > manifest.units:
        return "the receipt counts more units than the job has"
    if receipt.work != receipt.units * base(manifest.work, manifest.units):
        return "the receipt counts other work than its units are worth"
    if not receipt.work <= receipt.credit <= receipt.work * BONUS_MAX_MILLI // MILLI:
        return "the receipt gives other credit than its work can earn"
    return ""


def judge_receipt(
    receipt: Receipt,
    me: PeerId,
    manifest: Manifest | None,
    held: Receipt | None,
    terms: NetworkTerms,
) -> Verdict:
    """Validate a receipt for ``me`` against its job's manifest and the receipt ``held``."""
    if receipt.network != terms.id:
        return Reject("the receipt belongs to another network")
    if not fits(terms, receipt.publisher):
        return Reject("the publisher's key does not fit the network")
    if receipt.peer != me:
        return Reject("the receipt is for somebody else")
    if receipt.publisher == me:
        return Reject("a publisher earns nothing with its own job")
    if manifest is None:
        return Ignore("the receipt's job is not known here")
    if receipt.publisher != manifest.publisher:
        return Reject("somebody else than the job's publisher signed the receipt")
    fault = receipt_fault(receipt, manifest)
    if fault:
        return Reject(fault)
    if held is not None:
        if receipt.number <= held.number:
            return Ignore("a receipt of this number or a later one is here already")
        if receipt.units < held.units or receipt.work < held.work or receipt.credit < held.credit:
            return Ignore("the receipt says less than the one that is here")
    return ACCEPT
