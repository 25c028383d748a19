"""A network: the normative parameters that define its id, and how to reach it."""

import base64
import re
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfleet.core.model.capability import Version
from p2pfleet.core.model.ids import NetworkId, PeerId, PeerIdField, sha256
from p2pfleet.core.model.packed import Packed

MAX_PUZZLE_BITS = 40
MAX_VOTES_A_SUBNET = 64
DEFAULT_VOTES_A_SUBNET = 2
# The tolerated difference between the wall clocks of honest nodes.
CLOCK_SKEW_MS = 2 * 60 * 1000
MEMBER_PAGES = 16
MEMBERS_A_PAGE = 512
_RECOVERY_PREFIX = b"p2pfleet-recovery-1:"
_PROMISE = re.compile(r"\.r([a-z2-7]{26})\Z")


class NetworkParameters(Packed, frozen=True, tag="p2pfleet/1/network"):
    """The normative part of a network file. Changing any field makes it another network.

    Only on a ``testnet`` may nodes be told to misbehave. ``owner`` may sign requirements.
    ``puzzle_bits`` is the proof of work in every key (``model.puzzle``). ``votes_a_subnet`` caps
    the claims on a unit from one /24 or /48 (0: no cap). A ``closed`` network admits only peers
    that its owner listed or invited (``rules.closed``).
    """

    name: Annotated[str, Meta(min_length=1, max_length=64, pattern=r"^[a-z0-9][a-z0-9.-]*\Z")]
    testnet: bool = False
    owner: PeerIdField | None = None
    puzzle_bits: Annotated[int, Meta(ge=0, le=MAX_PUZZLE_BITS)] = 0
    votes_a_subnet: Annotated[int, Meta(ge=0, le=MAX_VOTES_A_SUBNET)] = 0
    closed: bool = False

    def __post_init__(self) -> None:
        if self.closed and self.owner is None:
            raise ValueError("a closed network must have an owner")


class NetworkTerms(msgspec.Struct, frozen=True):
    """The network's id and the parameters that nodes enforce (:class:`NetworkParameters`).

    ``recovery`` is the hash of the recovery key in the network's name, if it has one. ``successor``
    is the key that a project's key changes end in, if there are any.
    """

    id: NetworkId
    puzzle_bits: int = 0
    votes_a_subnet: int = 0
    closed: bool = False
    owner: PeerId | None = None
    recovery: str = ""
    successor: PeerId | None = None

    @property
    def signer(self) -> PeerId | None:
        """The key that has the owner's powers now."""
        return self.successor or self.owner


class SignedRequirement(msgspec.Struct, frozen=True):
    """The network owner's requirement as read from the network file, not yet verified."""

    onnxruntime: Version
    sequence: int
    issued_ms: int
    signature: bytes


class SignedPage(msgspec.Struct, frozen=True):
    """A membership page from the network file, not yet verified: (peer, name, admitted) by peer."""

    page: int
    sequence: int
    issued_ms: int
    entries: tuple[tuple[PeerId, str, bool], ...]
    signature: bytes


class NetworkFile(msgspec.Struct, frozen=True):
    """A network file. Only ``parameters`` define the network's id; the rest may change.

    If a project's key was replaced, ``successor`` has signed the requirement and the pages, and
    ``changes`` are the encoded key changes that lead to it, not yet verified. The ``members_key``
    of a closed project opens the jobs that were published before this node joined.
    """

    parameters: NetworkParameters
    bootstrap: tuple[str, ...] = ()
    requirement: SignedRequirement | None = None
    pages: tuple[SignedPage, ...] = ()
    swarm_key: bytes | None = None
    successor: PeerId | None = None
    changes: tuple[bytes, ...] = ()
    members_key: bytes | None = None

    @property
    def owner(self) -> PeerId | None:
        """The key that has the owner's powers now."""
        return self.successor or self.parameters.owner

    @property
    def has_project(self) -> bool:
        """Whether this file alone shows that the network belongs to a project."""
        return self.members_key is not None or bool(_PROMISE.search(self.parameters.name))

    @property
    def id(self) -> NetworkId:
        return network_id(self.parameters)

    @property
    def terms(self) -> NetworkTerms:
        return msgspec.structs.replace(network_terms(self.parameters), successor=self.successor)


def network_id(parameters: NetworkParameters) -> NetworkId:
    """Return the hash of the parameters' canonical encoding."""
    return NetworkId(sha256(msgspec.msgpack.encode(parameters)))


def network_terms(parameters: NetworkParameters) -> NetworkTerms:
    return NetworkTerms(
        network_id(parameters),
        parameters.puzzle_bits,
        parameters.votes_a_subnet,
        parameters.closed,
        parameters.owner,
        found[1] if (found := _PROMISE.search(parameters.name)) else "",
    )


def recovery_hash(key: PeerId) -> str:
    """Return the 130-bit hash by which a network's name commits to a recovery key."""
    return base64.b32encode(sha256(_RECOVERY_PREFIX + key)).decode().lower()[:26]


def with_recovery(name: str, key: PeerId) -> str:
    """Return a network's name that commits to the recovery key, and so puts it into the id."""
    return f"{name[:36].rstrip('-')}.r{recovery_hash(key)}"


def plain_name(name: str) -> str:
    """Return a network's name for people, without the hash of a recovery key."""
    return _PROMISE.sub("", name)
