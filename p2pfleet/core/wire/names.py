"""Protocol names, topics, DHT keys and message size limits."""

from p2pfleet.core.model.ids import NetworkId, sha256

# The range of supported major versions, and the minor version of the newest.
PROTOCOL_OLDEST = 1
PROTOCOL_VERSION = 1
PROTOCOL_MINOR = 9
PROTOCOL_OLDEST_MINOR = 9
"""A node with an earlier minor version of ``PROTOCOL_OLDEST`` takes no part."""

FRAME_PROTOCOL = "/p2pfleet/frames/1.0.0"
BLOB_PROTOCOL = "/p2pfleet/blobs/1.0.0"
COMPRESSED_PROTOCOL = "/p2pfleet/compressed-blobs/1.0.0"
BULK_PROTOCOL = "/p2pfleet/bulk/1.0.0"
MACHINES_PROTOCOL = "/p2pfleet/own-machines/1.0.0"
COPIES_PROTOCOL = "/p2pfleet/copies/1.0.0"
FULL_PROTOCOL = "/p2pfleet/full/1.0.0"
ADDRESS_FULL_PROTOCOL = "/p2pfleet/address-full/1.0.0"
NOT_MEMBER_PROTOCOL = "/p2pfleet/not-member/1.0.0"

MAX_FRAME_BYTES = 32 * 1024
MAX_MESSAGE_BYTES = 68 * 1024  # a proof is two frames
MAX_ANNOUNCEMENT_BYTES = 8 * 1024
MAX_TABLE_BYTES = 64 * 2**20
BLOB_CHUNK_BYTES = 64 * 1024
SMALL_RANGE_BYTES = 16 * 1024  # the largest range in a RangesRequest
RANGES_MAX = 256
RANGES_BYTES = 256 * 1024
BLOCK_BYTES = 256 * 1024  # of a compressed transfer, when unpacked
PIECE_BYTES = 2**20
MAX_PIECES = 16 * 1024
PIECES_A_GRANT = 16
REQUESTS_AHEAD = 8


def announcements_topic(network: NetworkId) -> str:
    """Return a network's GossipSub topic for manifests and closures."""
    return f"/p2pfleet/1/{network.hex()[:32]}/announcements"


def rendezvous_key(network: NetworkId) -> bytes:
    """Return a network's DHT provider key: a SHA-256 multihash, as many libraries require."""
    return b"\x12\x20" + sha256(b"p2pfleet-rendezvous-1:" + network)
