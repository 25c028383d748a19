"""Reject non-members of a closed network during the handshake.

A peer with the swarm key reaches the Noise handshake. The dialler continues only with a member, and
checks before revealing its own identity. The listener aborts once it reads an identity that is not
a member and has no proof of invitation. It says why, but opens no muxer and no stream.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from libp2p.io.trio import TrioTCPStream
from libp2p.peer.id import ID
from libp2p.security.exceptions import HandshakeFailure
from libp2p.security.noise.exceptions import InvalidSignature, NoiseStateError
from libp2p.security.noise.io import NoiseHandshakeReadWriter, NoiseTransportReadWriter
from libp2p.security.noise.messages import (
    NoiseExtensions,
    NoiseHandshakePayload,
    verify_handshake_payload_sig,
)
from libp2p.security.noise.patterns import PatternXX
from libp2p.security.noise.transport import Transport
from libp2p.security.secure_session import SecureSession

from p2pfleet.adapters.network.guard.fault_isolation import refused
from p2pfleet.adapters.network.guard.socket_meter import meter_stream
from p2pfleet.adapters.network.guard.swarm_key import ProtectedConnection
from p2pfleet.adapters.network.identity import peer_of
from p2pfleet.ports.network import MemberGate
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit

WRONG_KEY = "swarm key"
NO_MEMBER = "not a member"


class NotAMember(HandshakeFailure):  # type: ignore[misc]
    """The other side does not belong to this closed network."""


class ConnectionGater:
    """Checks the swarm key and membership of a closed network; in an open one, admits everybody.

    ``refused`` counts the refusals, by reason.
    """

    def __init__(
        self, gate: MemberGate | None, swarm_key: bytes | None, traffic: TrafficLimit = UNLIMITED
    ) -> None:
        self.traffic = traffic
        self._gate = gate
        self._key = swarm_key
        self.refused: Counter[str] = Counter()
        self.explain: Callable[[Any, Any, bytes], Awaitable[None]] | None = None
        """Tells a refused caller why, given its connection, its identity and its proof."""

    def protected(self, raw: Any) -> Any:
        """Meter a raw connection, and put it under the swarm key if there is one."""
        if type(raw.stream) is TrioTCPStream:  # any other is counted with its carrier
            meter_stream(raw.stream.stream, self.traffic)
        if self._key is None:
            return raw
        return ProtectedConnection(raw, self._key, self._wrong_key)

    def _wrong_key(self) -> None:
        self.refused[WRONG_KEY] += 1
        refused(None, "it does not have the network's swarm key")

    def admits(self, identity: Any) -> bool:
        """Whether a peer is a known member, or the network is open."""
        peer = peer_of(identity)
        return self._gate is None or (peer is not None and self._gate.admits(peer))

    def lets_in(self, identity: Any, proof: bytes) -> bool:
        """Whether an inbound peer is a member or has a valid ``proof``; counts a refusal."""
        if self.admits(identity):
            return True
        peer = peer_of(identity)
        if peer is not None and self._gate is not None and self._gate.proves(peer, proof):
            return True
        self.turn_away(identity)
        return False

    def turn_away(self, identity: Any) -> None:
        """Count and log a refusal."""
        self.refused[NO_MEMBER] += 1
        refused(identity, "it does not belong to this closed network")

    def proof(self) -> bytes:
        """Return the proof of invitation that this node sends when it dials."""
        return b"" if self._gate is None else self._gate.proof()

    def noise(self, pair: Any, exchange: Any) -> Any:
        """The security transport of this node."""
        if self._gate is None:
            return Transport(pair, noise_privkey=exchange)
        return _MemberNoise(pair, exchange, self)


class _MemberNoise(Transport):  # type: ignore[misc]
    """A Noise transport that aborts the handshake with a non-member."""

    def __init__(self, pair: Any, exchange: Any, gater: ConnectionGater) -> None:
        super().__init__(pair, noise_privkey=exchange)
        self._gater = gater

    def get_pattern(self) -> Any:
        """The XX handshake, with the gater in it."""
        return _MemberPattern(self._gater, self.local_peer, self.libp2p_privkey, self.noise_privkey)


class _MemberPattern(PatternXX):  # type: ignore[misc]
    def __init__(self, gater: ConnectionGater, *keys: Any) -> None:
        super().__init__(*keys)
        self._gater = gater

    async def handshake_outbound(self, conn: Any, remote_peer: Any) -> Any:
        """Do the handshake as the initiator, with members only.

        libp2p verifies that the responder is ``remote_peer`` before it sends our identity, so
        checking ``remote_peer`` beforehand is enough.
        """
        if remote_peer is None or not self._gater.admits(remote_peer):
            self._gater.turn_away(remote_peer)
            raise NotAMember("the peer does not belong to this closed network")
        return await super().handshake_outbound(conn, remote_peer)

    def make_handshake_payload(self, extensions: Any = None) -> Any:
        """Build the initiator's payload: its identity, and its proof of invitation."""
        proof = self._gater.proof()
        if extensions is None and proof:
            extensions = NoiseExtensions(early_data=proof)
        return super().make_handshake_payload(extensions)

    async def handshake_inbound(self, conn: Any) -> Any:
        """Do the XX handshake as the responder, and then ask the gater."""
        state = self.create_noise_state(prologue=self.prologue)
        state.set_as_responder()
        state.start_handshake()
        handshake = state.noise_protocol.handshake_state
        messages = NoiseHandshakeReadWriter(conn, state)
        await messages.read_msg()
        # The initiator may be a non-member, so it gets the identity without the proof.
        await messages.write_msg(super().make_handshake_payload().serialize())
        payload = NoiseHandshakePayload.deserialize(await messages.read_msg())
        if handshake.rs is None or not state.handshake_finished:
            raise NoiseStateError("the handshake did not end")
        static = self._get_pubkey_from_noise_keypair(handshake.rs)
        if not verify_handshake_payload_sig(payload, static):
            raise InvalidSignature
        identity = ID.from_pubkey(payload.id_pubkey)
        extensions = payload.extensions
        proof = b"" if extensions is None else extensions.early_data or b""
        secured = SecureSession(
            local_peer=self.local_peer,
            local_private_key=self.libp2p_privkey,
            remote_peer=identity,
            remote_permanent_pubkey=static,
            is_initiator=False,
            conn=NoiseTransportReadWriter(conn, state),
        )
        if self._gater.lets_in(identity, proof):
            return secured
        if self._gater.explain is not None:
            await self._gater.explain(secured, identity, proof)
        raise NotAMember("the peer does not belong to this closed network")
