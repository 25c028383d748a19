"""Verify a file of credit receipts: one signed receipt per line (``protocol/credit.md``)."""

import errno
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, cast

import msgspec

from p2pfleet.core.errors import Malformed, usage_error
from p2pfleet.core.model.ids import JobId, NetworkId, PeerId, peer_text
from p2pfleet.core.rules.credit import BONUS_MAX_MILLI, MILLI
from p2pfleet.core.wire.messages import Receipt
from p2pfleet.core.wire.verified import VerifiedReceipt
from p2pfleet.evidence.writer import SealedText
from p2pfleet.ports.replies.peers import CreditSum
from p2pfleet.runtime.crypto.signing import open_sealed

LINE_MAX_BYTES = 8 * 1024
PROBLEMS_MAX = 100


class Sum(msgspec.Struct):
    """The totals of some receipts from one publisher."""

    units: int = 0
    work: int = 0
    credit: int = 0
    receipts: int = 0

    def add(self, receipt: Receipt) -> None:
        """Add a receipt to the totals."""
        self.units += receipt.units
        self.work += receipt.work
        self.credit += receipt.credit
        self.receipts += 1


def credit_sum(sums: Collection[Sum]) -> CreditSum:
    totals = {name: sum(getattr(each, name) for each in sums) for name in Sum.__struct_fields__}
    return cast("CreditSum", totals)


class CheckedReceipts(msgspec.Struct, frozen=True):
    """The totals in a receipt file, by publisher. The file is valid if ``problems`` is empty."""

    receipts: int
    peers: int
    sums: dict[PeerId, dict[JobId, Sum]]
    problems: tuple[str, ...]


class _Check:
    """The state of checking a receipt file line by line."""

    def __init__(self) -> None:
        self.problems: list[str] = []
        self.newest: dict[tuple[JobId, PeerId], Receipt] = {}
        self.jobs: dict[JobId, Receipt] = {}
        self.network: NetworkId | None = None

    def problem(self, number: int, text: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(f"line {number}: {text}")

    def line(self, number: int, line: bytes) -> None:
        """Check one line."""
        try:
            verified = open_sealed(msgspec.json.decode(line, type=SealedText).sealed())
        except msgspec.MsgspecError, UnicodeDecodeError:
            return self.problem(number, "not a signed receipt")
        except Malformed as error:
            return self.problem(number, f"{error}")
        if not isinstance(verified, VerifiedReceipt):
            return self.problem(number, "the signed message is not a receipt")
        fault = self._fault(verified.receipt)
        if fault:
            return self.problem(number, fault)
        return self._keep(number, verified.receipt)

    def _fault(self, receipt: Receipt) -> str:
        if self.network is None:
            self.network = receipt.network
        if receipt.network != self.network:
            return "the receipt is from a different network than the previous ones"
        if receipt.publisher == receipt.peer:
            return "a publisher cannot earn credit from its own job"
        if receipt.work % receipt.units:
            return "its work is not a multiple of its units"
        if not receipt.work <= receipt.credit <= receipt.work * BONUS_MAX_MILLI // MILLI:
            return "its credit is outside the range allowed for its work"
        other = self.jobs.setdefault(receipt.job, receipt)
        if other.publisher != receipt.publisher:
            return "another publisher signed a receipt for the same job"
        if other.work * receipt.units != receipt.work * other.units:
            return "its work per unit differs from another receipt for the same job"
        return ""

    def _keep(self, number: int, receipt: Receipt) -> None:
        key = (receipt.job, receipt.peer)
        other = self.newest.get(key)
        if other is not None:
            same = other.number == receipt.number
            self.problem(
                number,
                "duplicate receipt number for this job and peer"
                if same
                else "another receipt covers the same job and peer; only the last one counts",
            )
        if other is None or other.number < receipt.number:
            self.newest[key] = receipt


def check_receipts(file: Path) -> CheckedReceipts:
    """Check the signature, signer, amounts and uniqueness of every receipt in ``file``.

    It needs only the file, and so cannot tell who owns a publisher's key.

    Raises:
        P2pfleetError: The file is unreadable or empty.
    """
    check = _Check()
    count = 0
    for count, line in enumerate(_lines(file), 1):
        if len(line) > LINE_MAX_BYTES:
            check.problem(count, "the line is too long for a receipt")
            break
        check.line(count, line)
    if not count:
        raise usage_error(f"{file} is empty.", "Give a file written by 'p2pfleet credit --export'.")
    sums: dict[PeerId, dict[JobId, Sum]] = {}
    for receipt in check.newest.values():
        jobs = sums.setdefault(receipt.publisher, {})
        jobs.setdefault(receipt.job, Sum()).add(receipt)
    return CheckedReceipts(
        receipts=len(check.newest),
        peers=len({peer for _, peer in check.newest}),
        sums={peer: sums[peer] for peer in sorted(sums, key=peer_text)},
        problems=tuple(check.problems),
    )


def checked_view(checked: CheckedReceipts) -> dict[str, Any]:
    """Convert the result of :func:`check_receipts` for JSON."""
    return {
        "receipts": checked.receipts,
        "peers": checked.peers,
        "publishers": [
            {
                "publisher": peer_text(publisher),
                **credit_sum(jobs.values()),
                "jobs": [
                    {"job": job.hex(), **credit_sum([total])} for job, total in sorted(jobs.items())
                ],
            }
            for publisher, jobs in checked.sums.items()
        ],
        "problems": list(checked.problems),
    }


def _lines(file: Path) -> Iterator[bytes]:
    """Yield the lines of a file, each cut off one byte beyond ``LINE_MAX_BYTES``."""
    try:
        with file.open("rb") as stream:
            while line := stream.readline(LINE_MAX_BYTES + 1):
                yield line
    except OSError as error:
        why = "it does not exist" if error.errno == errno.ENOENT else error.strerror or str(error)
        raise usage_error(
            f"{file} cannot be read: {why}.", "Give a file written by 'p2pfleet credit --export'."
        ) from error
