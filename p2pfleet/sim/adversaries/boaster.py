"""Claim custody of a share ``rate`` of the assigned blobs without storing them."""

from __future__ import annotations

from p2pfleet.core.model.ids import Digest
from p2pfleet.sim.machine import Behaviour


class Boaster(Behaviour):
    """Its own answers it holds like anybody; what others rely on it for is not there."""

    def keeps(self, digest: Digest) -> bool:
        return int.from_bytes(digest[:4], "big") >= self.machine.kind.rate * 2**32
