"""Single-use, expiring tickets that authorize a connection of the bulk channel.

A ticket is issued over the authenticated libp2p connection. The client signs it together with the
server's certificate, using the identity it was issued to, so a stolen ticket is useless.
"""

import hashlib
import secrets
from collections import OrderedDict
from collections.abc import Callable

import trio
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from p2pfleet.core.model.ids import PeerId

TICKET_BYTES = 32
OPENING_BYTES = TICKET_BYTES + 64
_SIGNED_PREFIX = b"p2pfleet-bulk-1:"


def opening(ticket: bytes, certificate: bytes, sign: Callable[[bytes], bytes]) -> bytes:
    """Build the client's first message: the ticket, and a signature over the ticket and the SHA-256
    of the server's certificate."""
    return ticket + sign(_SIGNED_PREFIX + ticket + certificate)


class Tickets:
    """The outstanding tickets. ``certificate`` is the SHA-256 of this node's certificate."""

    def __init__(
        self,
        certificate: bytes,
        lifetime_s: float,
        most: int,
        most_per_peer: int,
        now: Callable[[], float] = trio.current_time,
    ) -> None:
        self._certificate = certificate
        self._lifetime_s = lifetime_s
        self._most = most
        self._most_per_peer = most_per_peer
        self._now = now
        # Keyed by hash, so that the time of a look-up reveals nothing about a ticket.
        self._out: OrderedDict[bytes, tuple[PeerId, float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._out)

    def issue(self, peer: PeerId) -> bytes | None:
        """Return a new ticket for ``peer``; ``None`` while too many are outstanding."""
        now = self._now()
        while self._out and next(iter(self._out.values()))[1] <= now:
            self._out.popitem(last=False)
        own = sum(owner == peer for owner, _ in self._out.values())
        if len(self._out) >= self._most or own >= self._most_per_peer:
            return None
        ticket = secrets.token_bytes(TICKET_BYTES)
        self._out[hashlib.sha256(ticket).digest()] = peer, now + self._lifetime_s
        return ticket

    def redeem(self, said: bytes) -> PeerId | None:
        """Consume the ticket of an opening and return its owner; ``None`` if it is not valid."""
        ticket, signature = said[:TICKET_BYTES], said[TICKET_BYTES:]
        key = hashlib.sha256(ticket).digest()
        found = self._out.get(key)
        if found is None:
            return None
        peer, until = found
        try:
            Ed25519PublicKey.from_public_bytes(peer).verify(
                signature, _SIGNED_PREFIX + ticket + self._certificate
            )
        except InvalidSignature, ValueError:
            return None  # the ticket stays valid for its owner
        del self._out[key]
        return peer if self._now() < until else None

    def withdraw(self, peer: PeerId) -> None:
        """Revoke all tickets of ``peer``."""
        for key in [key for key, (owner, _) in self._out.items() if owner == peer]:
            del self._out[key]
