"""Requests to the supervisor and its replies, one JSON document per datagram."""

import msgspec

from p2pfleet.testnet.netns.link_conditions import LinkConditions

MAX_BYTES = 128 * 1024


class AddHost(msgspec.Struct, frozen=True, tag=True):
    """Add a host with one device; ``next_hop`` is its router's address, or empty."""

    address: str
    prefix: int
    segment: int
    lan: str
    next_hop: str
    weather: LinkConditions


class AddRouter(msgspec.Struct, frozen=True, tag=True):
    """Add a router between the public segment and ``segment``."""

    outside: str
    outside_prefix: int
    inside: str
    inside_prefix: int
    segment: int
    nat: str
    weather: LinkConditions


class ForwardPort(msgspec.Struct, frozen=True, tag=True):
    """Forward a router's port to a host behind it."""

    namespace: int
    protocol: str
    port: int
    address: str


class SetLinkConditions(msgspec.Struct, frozen=True, tag=True):
    port: int
    weather: LinkConditions


class Renumber(msgspec.Struct, frozen=True, tag=True):
    port: int
    address: str


class Connect(msgspec.Struct, frozen=True, tag=True):
    """Let a port's packets pass, or drop them all."""

    port: int
    connected: bool


class Cut(msgspec.Struct, frozen=True, tag=True):
    """Drop all packets between ports of different sides."""

    sides: tuple[tuple[int, ...], ...]


class Heal(msgspec.Struct, frozen=True, tag=True):
    pass


class Count(msgspec.Struct, frozen=True, tag=True):
    """Ask for the traffic counters of a port."""

    port: int


Order = (
    AddHost | AddRouter | ForwardPort | SetLinkConditions | Renumber | Connect | Cut | Heal | Count
)


class Request(msgspec.Struct, frozen=True):
    """A numbered order; the number exposes a stale reply to an interrupted request."""

    number: int
    order: Order


class Built(msgspec.Struct, frozen=True, tag=True):
    """A new namespace, as a descriptor in the supervisor, and its switch ports."""

    namespace: int
    ports: tuple[int, ...]


class Done(msgspec.Struct, frozen=True, tag=True):
    pass


class Traffic(msgspec.Struct, frozen=True, tag=True):
    """A host's bytes with headers, and its packets ``lost`` at random or ``overflowed``."""

    sent_bytes: int
    received_bytes: int
    lost: int
    overflowed: int


class Failed(msgspec.Struct, frozen=True, tag=True):
    """An ``OSError`` from the kernel: its errno and its message."""

    number: int
    text: str


Answer = Built | Done | Traffic | Failed


class Reply(msgspec.Struct, frozen=True):
    """The answer to the request with this number."""

    number: int
    answer: Answer
