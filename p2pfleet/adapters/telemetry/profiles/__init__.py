"""MQTT profiles, one table per product (``nodes/vehicle/sources.md``).

A profile is a fixed list of exact topics. Retained messages have an unknown age, so each profile
also defines a liveness signal.
"""

from collections.abc import Callable

import msgspec

from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.topics import check_topic
from p2pfleet.core.model.energy import Source


class Beat(msgspec.Struct, frozen=True, kw_only=True):
    """A message that says that its source lives, if it was not retained.

    ``words``: what it has to say for that, in lower case; none: anything but nothing.

    A source may send it for one device in each cycle, in turn. Then ``devices`` is the topic with
    their number, and ``cycle`` one of every cycle, which stands in until the device's turn is due.
    """

    topic: str
    words: tuple[str, ...] = ()
    pointer: str = ""
    cycle: str = ""
    devices: str = ""


class Presence(msgspec.Struct, frozen=True, kw_only=True):
    """A message that says whether the source is connected: one of ``words``, in lower case.

    After any other word, heartbeats do not count. A yes proves nothing by itself, because a broker
    may take most of an hour to notice a lost client.

    The words in ``away`` say that the car is asleep or out of reach, whatever it sent before.

    ``link_pointer`` picks a connection's id, for a car that has several connections. Such a car is
    awake until the last one ends, and whenever it sends data.
    """

    topic: str
    words: tuple[str, ...]
    pointer: str = ""
    link_pointer: str = ""
    away: tuple[str, ...] = ()


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The topics of one product, and the rules for how long their values hold.

    Attributes:
        fields: The values to read.
        signs: Topics of which only the arrival matters.
        beats: The heartbeats. Without any, every live message is one.
        presence: The source's own connection state.
        vouches_for: Whose values a heartbeat refreshes.
        restates: A heartbeat refreshes the car's values one by one, subject to ``while_yes``.
        merges: Sensors with several fields. The lowest known number counts, or any yes.
        retains: The source retains its values, so a new connection receives every missed change.
        sleeps_s: How long the source may be silent while the car sleeps.
        hints: What to do when the policy lacks a sensor; the key ``""`` is for all the others.
    """

    fields: tuple[Field, ...]
    signs: tuple[str, ...] = ()
    beats: tuple[Beat, ...] = ()
    presence: Presence | None = None
    vouches_for: tuple[Source, ...] = ("car",)
    restates: bool = False
    merges: tuple[str, ...] = ()
    retains: bool = False
    sleeps_s: float = 0.0
    hints: dict[str, str] = {}

    @property
    def topics(self) -> tuple[str, ...]:
        """All of them, each once, in order."""
        own = [field.topic for field in self.fields] + list(self.signs)
        own += [one for beat in self.beats for one in (beat.topic, beat.cycle, beat.devices) if one]
        own += [self.presence.topic] if self.presence is not None else []
        return tuple(dict.fromkeys(own))


Make = Callable[[str, str, str], Profile]
"""Takes the base topic, the car and the announcements as configured; empty for the default."""


def under(base: str, *names: str) -> tuple[str, ...]:
    """Topics below a base topic that the owner named, each checked."""
    topics = tuple(f"{base}/{name}" for name in names)
    for topic, name in zip(topics, names, strict=True):
        check_topic(topic, asked=name)
    return topics


def part(text: str, what: str, *, parts: int = 1) -> str:
    """What the owner named, if it is up to ``parts`` levels of a topic. Raises ValueError."""
    given = text.strip("/").split("/") if text else []
    if not 1 <= len(given) <= parts or not all(given) or any(one.strip() != one for one in given):
        raise ValueError(f"car has to be {what}")
    check_topic(text.strip("/"), asked="")
    return text.strip("/")


def base_of(text: str, default: str) -> str:
    """The base topic, without the slash at its end."""
    base = text.rstrip("/") or default
    check_topic(base, asked="")
    return base
