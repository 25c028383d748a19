"""The publisher's line: its rates, and the bytes of a job that must cross it."""

import math
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pfleet.core.model.ids import Cid
from p2pfleet.ports.bulk import BlobReader
from p2pfleet.publishing.node.submit.prepared import PreparedJob
from p2pfleet.runtime.uploads import ASSUMED_MBIT, LineRate

DOWNLOAD_MBIT: Final = 100.0
"""The assumed download, unless the upload is faster."""
HEADERS: Final = 1.05
"""TCP, IP and encryption, which a measured rate does not include."""
SAMPLES, SAMPLE_BYTES = 8, 256 * 1024


class Line(NamedTuple):
    """An upload rate in 10^6 bit/s. ``source`` is given, measured, assumed, or none without one."""

    upload_mbit: float = math.inf
    source: str = "none"
    measured_ms: int = 0

    @classmethod
    def of(cls, given: float | None, remembered: LineRate) -> Line:
        """Prefer the rate that the user gives to that of earlier jobs, and that to a home line."""
        if given is not None:
            return cls(given, "given")
        if remembered.upload_mbit:
            return cls(remembered.upload_mbit, "measured", remembered.measured_ms)
        return cls(ASSUMED_MBIT, "assumed")

    @property
    def download_mbit(self) -> float:
        """The download rate, which is always assumed."""
        return max(DOWNLOAD_MBIT, self.upload_mbit)

    def upload_s(self, size: float) -> float:
        """Return the time to send ``size`` bytes."""
        return size * (1 if self.source == "measured" else HEADERS) / self.upload_mbit / 125_000

    def download_s(self, size: float) -> float:
        """Return the time to receive ``size`` bytes."""
        return size * HEADERS / self.download_mbit / 125_000

    def basis(self) -> str:
        """Say where the rates come from."""
        day = time.strftime("%Y-%m-%d", time.localtime(self.measured_ms // 1000))
        up = {
            "given": "as you gave it",
            "measured": f"measured in an earlier job, on {day}",
            "assumed": "assumed, since no job has measured it yet",
        }.get(self.source)
        if up is None:
            return "nothing leaves this machine"
        return f"upload {up}; a download of {self.download_mbit:g} Mbit/s is assumed"


class Shrinking(NamedTuple):
    """The share of its size that each kind of blob keeps on the wire."""

    model: float = 1.0
    inputs: float = 1.0

    @classmethod
    def of(cls, job: PreparedJob, packs: BlobReader, line: Line) -> Shrinking:
        """Compress samples of a prepared job's blobs as a transfer would. Blocks."""
        if line.source == "none":
            return cls()
        # These modules import libp2p, which only open_network loads without its HTTP clients.
        from p2pfleet.adapters.network.bulk.compression_policy import FAST_BYTES_PER_S

        if line.upload_mbit * 125_000 > FAST_BYTES_PER_S:
            return cls()
        assert job.table is not None
        model = [(job.manifest.model, 0, job.manifest.model_bytes)]
        model += [(blob.cid, 0, blob.length) for blob in job.options.weights]
        inputs = [(job.table.packs[one.pack], one.offset, one.length) for one in job.table.units]
        return cls(_kept_share(model, packs), _kept_share(inputs, packs))


def _kept_share(ranges: Sequence[tuple[Cid, int, int]], packs: BlobReader) -> float:
    """Sample evenly over the bytes of ``ranges``."""
    from p2pfleet.adapters.network.bulk.compression import wire_bytes

    step = max(1, sum(length for _, _, length in ranges) // SAMPLES)
    chosen, at = [], step // 2
    for cid, offset, length in ranges:
        while at < length:
            start = max(0, min(at, length - SAMPLE_BYTES))
            chosen.append((cid, offset + start, min(length, SAMPLE_BYTES)))
            at += step
        at -= length
    shares = [wire_bytes(data) / len(data) for data in packs.ranges(chosen) if data]
    return sum(shares) / len(shares) if shares else 1.0
