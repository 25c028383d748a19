"""Validate topics, JSON pointers and entities: no wildcards and no location data.

A wildcard would bring everything that a car publishes into this process, including its route.
"""

import re

MAX_TOPIC_CHARS = 200

_PLACES = (
    "latitude", "longitude", "location", "geofence", "geohash", "activeroute", "gps", "position",
    "destination", "heading", "altitude", "elevation", "waypoint", "whereabouts", "device_tracker",
    "address", "odometer", "itinerary", "navigation", "/v/p/",
)  # fmt: skip
_PLACE_WORDS = frozenset(
    {"lat", "lon", "lng", "geo", "nav", "place", "trip", "route", "routes", "located", "zone"}
)
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


def place_in(text: str) -> str | None:
    """The part of a topic, a JSON pointer or an entity that tells where something is, if any.

    ``/v/p/`` is how OVMS groups all that it knows of a place.
    """
    lowered = text.lower()
    for word in _PLACES:
        if word in lowered:
            return word
    words = {found.lower() for found in _WORD.findall(text)}
    return min(words & _PLACE_WORDS, default=None)


def check_topic(topic: str, *, asked: str | None = None) -> None:
    """Refuse a topic that is not exact, or that tells a place.

    ``asked`` is the part that is looked at for places (a prefix that the owner chose may be called
    anything); the whole topic if it is not given. Raises ValueError with a sentence for people.
    """
    if not topic or len(topic) > MAX_TOPIC_CHARS:
        raise ValueError(f"a topic must have 1 to {MAX_TOPIC_CHARS} characters: {topic[:40]!r}")
    if "#" in topic or "+" in topic:
        raise ValueError(
            f"the topic {topic!r} has a wildcard; a node subscribes to exact topics only, so that "
            "it never receives a car's location"
        )
    if topic.startswith("$") or any(ord(char) < 32 or ord(char) == 127 for char in topic):
        raise ValueError(f"the topic {topic!r} is not one that a device publishes")
    check_no_place(topic if asked is None else asked, whole=topic)


def check_no_place(text: str, *, whole: str | None = None) -> None:
    """Refuse what tells a place. Raises ValueError with a sentence for people."""
    word = place_in(text)
    if word is not None:
        raise ValueError(
            f"{whole or text!r} is location data ({word!r}), which a node never requests"
        )
