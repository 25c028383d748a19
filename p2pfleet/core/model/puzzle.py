"""The proof of work that a key needs to be accepted on a network.

This is S/Kademlia's static crypto puzzle (Baumgart and Mies, 2007, section 4.1), bound to the
network: the hash of a fixed prefix, the network id and the public key must start with a number of
zero bits. Only the key is transmitted, one hash verifies it, and the work cannot be reused on
another network.
"""

from p2pfleet.core.model.ids import NetworkId, PeerId, sha256
from p2pfleet.core.model.network import NetworkTerms

PREFIX = b"p2pfleet-puzzle-1:"
# The default difficulty for a new network; protocol/identity.md gives its cost.
DEFAULT_BITS = 18
DEFAULT_TIME = "about ten seconds, at times a minute or more"


def work(network: NetworkId, peer: PeerId) -> int:
    """Count the leading zero bits of a key's puzzle hash: ``n`` or more with chance ``2**-n``."""
    return 256 - int.from_bytes(sha256(PREFIX + network + peer), "big").bit_length()


def fits(terms: NetworkTerms, peer: PeerId) -> bool:
    """Whether the key ``peer`` solves the network's puzzle."""
    return terms.puzzle_bits == 0 or work(terms.id, peer) >= terms.puzzle_bits
