"""Track the places and the health of a project's hosts (``protocol/hosts.md``)."""

import msgspec

from p2pfleet.core.events import PlacesCounted
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.hosts import HOST_PEERS
from p2pfleet.core.wire.messages import HostHealth, Places


class HostPlaces(msgspec.Struct):
    """The last ``reports`` of the connected hosts.

    Attributes:
        own: On a host, its places and the machines that wait for one.
        spread: On a host, whether it has asked volunteers to keep to one host.
        named_at: By host, when it was sent this node's current name.
    """

    reports: dict[PeerId, Places] = {}
    own: PlacesCounted = PlacesCounted(HOST_PEERS, 0, 0)
    spread: bool = False
    named_at: dict[PeerId, Millis] = {}


class HostState(msgspec.Struct):
    """What ``handlers/hosts.py`` and ``handlers/places.py`` keep.

    Attributes:
        health: What this node, if it is a host, tells the owner and the publishers of itself.
    """

    places: HostPlaces = msgspec.field(default_factory=HostPlaces)
    health: HostHealth | None = None
