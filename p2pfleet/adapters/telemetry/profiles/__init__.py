"""MQTT profiles, one table per product (``docs/volunteering/telemetry.md``).

A profile is a fixed list of exact topics. Retained messages have an unknown age, so each profile
also defines a liveness signal.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.topics import check_topic
from p2pfleet.core.model.energy import Source


class Beat(msgspec.Struct, frozen=True, kw_only=True):
    """A message that says that its source lives, if it was not retained.

    ``words``: what it has to say for that, in lower case; none: anything but nothing.
    """

    topic: str
    words: tuple[str, ...] = ()
    pointer: str = ""


class Presence(msgspec.Struct, frozen=True, kw_only=True):
    """A message that tells whether its source is connected. Nothing lives after it has said
    anything but yes (``words``, in lower case).

    ``is_will``: the broker itself says so when the source is lost, so that yes holds until then.
    """

    topic: str
    words: tuple[str, ...]
    pointer: str = ""
    is_will: bool = True


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """What is listened to, and what keeps it alive.

    ``vouches_for``: what a sign of life says of all that these told. ``restates``: a sign of life
    rather repeats what this source itself said of the car: a charger knows nothing of what others
    say of it. ``signs`` are topics of which only the arrival matters. Without ``beats`` every
    message that was not retained is one, and after the first of them a last will is, too, as long
    as it says that the source is connected.
    """

    fields: tuple[Field, ...]
    signs: tuple[str, ...] = ()
    beats: tuple[Beat, ...] = ()
    presence: Presence | None = None
    vouches_for: tuple[Source, ...] = ("car",)
    restates: bool = False

    @property
    def topics(self) -> tuple[str, ...]:
        """All of them, each once, in order."""
        own = [field.topic for field in self.fields] + list(self.signs)
        own += [beat.topic for beat in self.beats]
        own += [self.presence.topic] if self.presence is not None else []
        return tuple(dict.fromkeys(own))


Place = tuple[str, str, str]
"""Where in the broker the source is: the base topic, the car, and the announcements, as configured;
empty: the profile's default."""

Make = Callable[[Place], Profile]


def under(base: str, *names: str) -> tuple[str, ...]:
    """Topics below a base topic that the owner named, each checked."""
    topics = tuple(f"{base}/{name}" for name in names)
    for topic, name in zip(topics, names, strict=True):
        check_topic(topic, asked=name)
    return topics


def part(text: str, what: str, *, parts: int = 1) -> str:
    """What the owner named, if it can be part of a topic. Raises ValueError with a sentence."""
    given = text.strip("/").split("/") if text else []
    if len(given) != parts or not all(given) or any(one.strip() != one for one in given):
        raise ValueError(f"car has to be {what}")
    check_topic(text.strip("/"), asked="")
    return text.strip("/")


def base_of(text: str, default: str) -> str:
    """The base topic, without the slash at its end."""
    base = text.rstrip("/") or default
    check_topic(base, asked="")
    return base
