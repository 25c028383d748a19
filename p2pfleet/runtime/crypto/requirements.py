"""Sign and verify the requirements that a network's owner sets."""

import msgspec

from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile, SignedRequirement
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Requirement, Sealed
from p2pfleet.core.wire.verified import VerifiedRequirement
from p2pfleet.runtime.crypto.signing import Signer, open_sealed


def opened_requirement(network: NetworkFile) -> VerifiedRequirement:
    """Verify and return the requirement of a network file that has one, and an owner.

    Raises:
        P2pfleetError: The owner did not sign it.
    """
    asked, owner = network.requirement, network.owner
    assert asked is not None
    assert owner is not None
    body = Requirement(network.id, owner, asked.sequence, asked.issued_ms, asked.onnxruntime)
    try:
        verified = open_sealed(Sealed(encode(body), owner, asked.signature))
    except Malformed as error:
        raise P2pfleetError(
            f"The requirement in the file of the network {network.parameters.name} is not signed "
            f"by its owner, {peer_text(owner)}: {error}.",
            "Ask the network's owner for its file, or remove [requirement] from it.",
            ExitCode.DAMAGED,
        ) from error
    assert isinstance(verified, VerifiedRequirement)
    return verified


def with_requirement(
    network: NetworkFile, signer: Signer, onnxruntime: str, now_ms: int
) -> NetworkFile:
    """Return the network file with a new requirement, signed by ``signer``.

    Raises:
        P2pfleetError: ``signer`` is not the owner, the version is invalid, or the owner did not
            sign the existing requirement.
    """
    owner = network.owner
    if owner != signer.peer:
        named = "has no owner" if owner is None else f"belongs to {peer_text(owner)}"
        raise usage_error(
            f"The network {network.parameters.name} {named}; this key is {peer_text(signer.peer)}.",
            "Run the command with the --data-dir of the owner's node. The owner is set when a "
            "network is created (p2pfleet network create --owned).",
        )
    before = -1
    if network.requirement is not None:
        # Verify it first: a forged sequence number could exhaust the range.
        before = opened_requirement(network).requirement.sequence
    body = Requirement(network.id, signer.peer, max(before + 1, now_ms), now_ms, onnxruntime)
    try:
        body = msgspec.msgpack.decode(encode(body), type=Requirement)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise usage_error(
            f"{onnxruntime!r:.60} is not a valid version.",
            "Use numbers separated by dots, such as 1.32.0.",
        ) from error
    signature = signer.seal(body).signature
    return msgspec.structs.replace(
        network,
        requirement=SignedRequirement(onnxruntime, body.sequence, body.issued_ms, signature),
    )
