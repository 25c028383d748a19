"""Read sensors from an MQTT broker, using one of five profiles or a custom map.

The node subscribes to exact topics only, never publishes to them and never wakes a car. It reports
``alive`` only after a sign of life from the source.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable
from typing import Annotated, Literal, NoReturn

import msgspec
import trio
from msgspec import Meta

from p2pfleet.adapters.telemetry import payloads
from p2pfleet.adapters.telemetry.backoff import BackOff
from p2pfleet.adapters.telemetry.broker import Broker, BrokerLink, Ended, Handler, Short
from p2pfleet.adapters.telemetry.conversions import conversion
from p2pfleet.adapters.telemetry.departures import departure
from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.profiles import (
    Beat,
    Make,
    Presence,
    Profile,
    evcc,
    fleet_telemetry,
    openevse,
    ovms,
    teslamate,
)
from p2pfleet.adapters.telemetry.topics import check_no_place, check_topic
from p2pfleet.core.model.energy import KINDS, Source
from p2pfleet.ports.telemetry import Listener, SourceState

_log = logging.getLogger(__name__)

PRESENCE_S = 5.0
"""How often a source that is connected to the broker is said to live."""

QUIET_S = 120.0
"""After so long without a sign of life the state says so."""

PROFILES: dict[str, Make] = {
    "teslamate": teslamate.profile,
    "fleet-telemetry": fleet_telemetry.profile,
    "ovms": ovms.profile,
    "evcc": evcc.profile,
    "openevse": openevse.profile,
}

Words = Annotated[tuple[Annotated[str, Meta(max_length=64)], ...], Meta(max_length=32)]
Factor = Annotated[float, Meta(ge=-1e9, le=1e9)]


class Mapped(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A topic of the owner's own, and what it tells: value x ``scale`` + ``offset``, in ``unit``.

    ``pointer`` picks a part of JSON. ``true_words`` and ``false_words`` are for yes and no.
    """

    topic: Short
    sensor: Short
    unit: Short = ""
    scale: Factor = 1.0
    offset: Factor = 0.0
    invert: bool = False
    true_words: Words = payloads.YES
    false_words: Words = payloads.NO
    pointer: Short = ""

    def __post_init__(self) -> None:
        check_topic(self.topic)
        check_no_place(self.pointer)
        payloads.check_pointer(self.pointer)
        conversion(self.sensor, self.unit)

    def field(self) -> Field:
        """How it is read, in the sensor's unit."""
        factor, base = conversion(self.sensor, self.unit)
        return Field(
            topic=self.topic,
            sensor=self.sensor,
            scale=self.scale * factor,
            offset=self.offset * factor + base,
            invert=self.invert,
            yes=self.true_words,
            no=self.false_words,
            pointer=self.pointer,
        )


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What shows that the sources of a map live: any message on ``topic`` that the broker had not
    kept, or only one of ``words``. ``vouches_for``: for what they told of."""

    topic: Short
    words: Words = ()
    pointer: Short = ""
    vouches_for: Annotated[tuple[Literal["car", "house"], ...], Meta(min_length=1)] = ("car",)

    def __post_init__(self) -> None:
        check_topic(self.topic)
        check_no_place(self.pointer)
        payloads.check_pointer(self.pointer)


class MqttSource(
    Broker, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="mqtt"
):
    """``[[telemetry]]`` with ``kind = "mqtt"``; raises ValueError if it cannot be."""

    profile: Literal["teslamate", "fleet-telemetry", "ovms", "evcc", "openevse", "custom"]
    name: Short = ""
    base: Short = ""
    car: Short = ""
    announce: Short = ""
    map: Annotated[tuple[Mapped, ...], Meta(max_length=100)] = ()
    heartbeat: Heartbeat | None = None

    def __post_init__(self) -> None:
        Broker.__post_init__(self)
        profile_of(self)


def profile_of(source: MqttSource) -> Profile:
    """What a source listens to. Raises ValueError with a sentence for people."""
    if source.profile != "custom":
        if source.map or source.heartbeat is not None:
            raise ValueError('map and heartbeat are for profile = "custom" only')
        return PROFILES[source.profile]((source.base, source.car, source.announce))
    if not source.map:
        raise ValueError('profile = "custom" needs at least one [[telemetry.map]]')
    if source.base or source.car or source.announce:
        raise ValueError('profile = "custom" takes full topics; remove base, car and announce')
    beat = source.heartbeat
    sources: tuple[Source, ...] = beat.vouches_for if beat is not None else ()
    words = tuple(word.lower() for word in beat.words) if beat is not None else ()
    return Profile(
        fields=tuple(mapped.field() for mapped in source.map),
        beats=(Beat(topic=beat.topic, words=words, pointer=beat.pointer),) if beat else (),
        vouches_for=sources,
    )


class MqttTelemetry:
    """One broker and one profile, as a :class:`Telemetry`."""

    def __init__(self, source: MqttSource) -> None:
        self._source = source
        self._profile = profile_of(source)
        self._told: set[str] = set()
        self._connected = False
        self._ended = Ended("It has not connected yet.", "")
        self._link = BrokerLink(source, {})
        self._hearing: _Hearing

    @property
    def state(self) -> SourceState:
        """How it is doing now; a password that others can read is told while all else is well."""
        told = tuple(sorted(self._told))
        name = self._source.name or self._source.profile
        if self._connected:
            trouble, advice = self._hearing.silence(time.monotonic())
            if not trouble:
                trouble, advice = self._link.secret.warning, self._link.secret.advice
            return SourceState(name, True, trouble, advice, told)
        return SourceState(name, False, self._ended.trouble, self._ended.advice, told)

    async def run(self, listener: Listener) -> NoReturn:
        """Listen until cancelled."""
        back_off = BackOff(self._source.retry_min_s)
        while True:
            hearing = self._hearing = _Hearing(self._profile, listener, self._told)
            self._link = BrokerLink(self._source, hearing.handlers())
            began = time.monotonic()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._vouch, hearing)
                self._ended = await self._link.session(self._up)
                nursery.cancel_scope.cancel()
            was_up, self._connected = self._connected, False
            back_off.lasted(time.monotonic() - began if was_up else 0)
            _log.info("%s: %s", self.state.name, self._ended.trouble)
            await trio.sleep(back_off.wait_s())

    def _up(self) -> None:
        self._connected = True

    async def _vouch(self, hearing: _Hearing) -> NoReturn:
        """While the source is connected to a broker that answers, say so."""
        heard_at = 0.0
        while True:
            await trio.sleep(PRESENCE_S)
            if self._link.heard_at > heard_at:
                heard_at = self._link.heard_at
                hearing.present()


class _Hearing:
    """What was heard in one connection: a broker that begins anew may know things of long ago."""

    def __init__(self, profile: Profile, listener: Listener, told: set[str]) -> None:
        self._signed_at = time.monotonic()
        self._profile = profile
        self._listener = listener
        self._told = told
        self._latest: dict[str, float | bool | None] = {}
        self._is_present: bool | None = None
        self._was_fresh = False

    def handlers(self) -> dict[str, Handler]:
        """What is to be done with a message, by its topic."""
        jobs: dict[str, list[Handler]] = {topic: [] for topic in self._profile.topics}
        presence = self._profile.presence
        if presence is not None:
            # First, for what the same message says of a source that left is not a sign of life.
            jobs[presence.topic].append(functools.partial(self._presence, presence))
        for field in self._profile.fields:
            jobs[field.topic].append(functools.partial(self._field, field))
        for beat in self._profile.beats:
            jobs[beat.topic].append(functools.partial(self._beat, beat))
        if not self._profile.beats:
            for job in jobs.values():
                job.append(self._any)
        return {topic: _each(job) for topic, job in jobs.items()}

    def present(self) -> None:
        """Time has passed in which the broker was heard; it would have told of a source's loss."""
        presence = self._profile.presence
        lasts = presence is not None and presence.is_will and not self._profile.beats
        if lasts and self._is_present and self._was_fresh:
            self._alive()

    def silence(self, now: float) -> tuple[str, str]:
        """A sentence, and advice, if the source itself is not there; ``now``: time.monotonic."""
        advice = (
            "Check that it is running and publishes to this broker. Check base, car and announce."
        )
        if self._is_present is False:
            return (
                "The broker is reachable, but the source reports that it is not connected.",
                advice,
            )
        quiet_s = now - self._signed_at
        if quiet_s > QUIET_S:
            return (
                f"The broker is reachable, but the source has been silent for {quiet_s:.0f} s.",
                advice,
            )
        return "", ""

    def _field(self, field: Field, payload: bytes, kept: bool) -> None:
        if field.sensor == "plan":
            self._listener.plan(departure(payloads.scalar(payload, field.pointer)))
            return
        value = payloads.said(field, payload)
        self._latest[field.sensor] = value
        if value is not None:
            self._told.add(field.sensor)
        self._listener.say(field.sensor, value, fresh=not kept)

    def _presence(self, presence: Presence, payload: bytes, kept: bool) -> None:
        word = (payloads.scalar(payload, presence.pointer) or "").lower()
        self._is_present = word in presence.words

    def _beat(self, beat: Beat, payload: bytes, kept: bool) -> None:
        word = (payloads.scalar(payload, beat.pointer) or "").lower()
        if not kept and word and (not beat.words or word in beat.words):
            self._sign()

    def _any(self, payload: bytes, kept: bool) -> None:
        if not kept and payload:
            self._sign()

    def _sign(self) -> None:
        self._was_fresh = True
        presence = self._profile.presence
        if presence is None or self._is_present is not False:
            self._alive()

    def _alive(self) -> None:
        self._signed_at = time.monotonic()
        for source in self._profile.vouches_for:
            if not (self._profile.restates and source == "car"):
                self._listener.alive(source)
        if self._profile.restates:
            for field in self._profile.fields:
                self._restate(field)

    def _restate(self, field: Field) -> None:
        if field.sensor not in KINDS or KINDS[field.sensor].source != "car":
            return
        value = self._latest.get(field.sensor)
        if value is not None and (not field.while_yes or self._latest.get(field.while_yes)):
            self._listener.say(field.sensor, value)


def _each(jobs: list[Handler]) -> Callable[[bytes, bool], None]:
    def handle(payload: bytes, kept: bool) -> None:
        for job in jobs:
            job(payload, kept)

    return handle
