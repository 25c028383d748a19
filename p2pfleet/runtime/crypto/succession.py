"""Verify the key changes in a network file."""

from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.state.peers.succession import chain_fault, owner_after
from p2pfleet.core.wire.verified import KeyChain, key_chain
from p2pfleet.runtime.crypto.signing import open_bytes


def checked_changes(network: NetworkFile) -> KeyChain:
    """Return a file's key changes. Raises :class:`Malformed` unless they lead to its owner."""
    chain, terms = key_chain(map(open_bytes, network.changes)), network.terms
    if not chain and network.successor is None:
        return ()
    if terms.owner is None:
        raise Malformed("the network has no owner")
    if fault := chain_fault(chain, terms.id, terms.owner, terms.recovery):
        raise Malformed(fault)
    if owner_after(terms.owner, chain) != network.successor:
        raise Malformed("they end in another key")
    return chain


def opened_changes(network: NetworkFile) -> KeyChain:
    """As :func:`checked_changes`, but raises :class:`P2pfleetError`."""
    try:
        return checked_changes(network)
    except Malformed as error:
        raise P2pfleetError(
            f"The key changes in the file of the network {network.parameters.name} are not valid: "
            f"{error}.",
            "Ask the network's owner for its file.",
            ExitCode.DAMAGED,
        ) from error
