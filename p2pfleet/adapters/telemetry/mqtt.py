"""Read sensors from an MQTT broker, using one of five profiles or a custom map.

A source subscribes to exact topics only, never publishes to them and never wakes a car. It reports
``alive`` only after a sign of life from the source.
"""

import functools
import logging
import re
import time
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
from p2pfleet.adapters.telemetry.secret_files import Secret
from p2pfleet.adapters.telemetry.topics import check_no_place, check_topic
from p2pfleet.core.model.energy import KINDS, Source
from p2pfleet.ports.telemetry import Listener, SourceState

_log = logging.getLogger(__name__)

PRESENCE_S = 5.0
"""Seconds between checks of whether a silent source's car is still asleep."""

DEVICES_ASSUMED = 8
"""How many devices take turns, until the source has said it."""
MAX_LINKS = 8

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


class MqttSource(Broker, frozen=True, kw_only=True, tag_field="kind", tag="mqtt"):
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
        return PROFILES[source.profile](source.base, source.car, source.announce)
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

    def __init__(self, source: MqttSource, password: Secret | None = None) -> None:
        self._source, self._password = source, password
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
            hints = self._profile.hints
            hints = {
                field.sensor: hint
                for field in self._profile.fields
                if (hint := hints.get(field.sensor, hints.get("")))
            }
            trouble, advice = self._hearing.silence(time.monotonic())
            if not trouble:
                trouble, advice = self._link.secret.warning, self._link.secret.advice
            return SourceState(name, True, trouble, advice, told, hints)
        return SourceState(name, False, self._ended.trouble, self._ended.advice, told)

    async def run(self, listener: Listener) -> NoReturn:
        """Listen until cancelled."""
        back_off = BackOff(self._source.retry_min_s)
        while True:
            hearing = self._hearing = _Hearing(self._profile, listener, self._told)
            presence = self._profile.presence
            events = (presence.topic,) if presence is not None and presence.link_pointer else ()
            self._link = BrokerLink(
                self._source, hearing.handlers(), events=events, password=self._password
            )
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
        """Tell ``hearing`` whenever the broker has answered."""
        heard_at = 0.0
        while True:
            await trio.sleep(PRESENCE_S)
            if self._link.heard_at > heard_at:
                heard_at = self._link.heard_at
                hearing.present()


class _Hearing:
    """Turn the messages of one broker connection into readings.

    ``told`` collects the sensors that had a value, over all connections.
    """

    def __init__(self, profile: Profile, listener: Listener, told: set[str]) -> None:
        self._signed_at = time.monotonic()
        self._profile = profile
        self._listener = listener
        self._told = told
        self._parts: dict[str, dict[str, float | bool | None]] = {}
        self._latest: dict[str, float | bool | None] = {}
        self._links: list[str] = []
        self._is_present: bool | None = None
        self._is_away = self._was_alive = False
        self._devices, self._cycles_left = DEVICES_ASSUMED, 0

    def handlers(self) -> dict[str, Handler]:
        """Return the handler of each topic."""
        profile, presence = self._profile, self._profile.presence
        jobs: dict[str, list[Handler]] = {topic: [] for topic in profile.topics}
        if presence is not None:
            # First, so that the message of a source that left is not a heartbeat.
            jobs[presence.topic].append(functools.partial(self._presence, presence))
        for field in profile.fields:
            jobs[field.topic].append(functools.partial(self._field, field))
        for beat in profile.beats:
            jobs[beat.topic].append(functools.partial(self._beat, beat))
            if beat.cycle:
                jobs[beat.cycle].append(self._cycle)
                jobs[beat.devices].append(self._count_devices)
        if not profile.beats:
            for job in jobs.values():
                job.append(self._any)
        if presence is not None and presence.link_pointer:
            jobs[presence.topic] = [functools.partial(self._connectivity, presence)]
        return {topic: functools.partial(_each, job) for topic, job in jobs.items()}

    def present(self) -> None:
        """Keep "asleep" as the reason for a pause while the source is expected to be silent."""
        is_last_will = self._is_away and not self._profile.beats  # nothing follows it
        if is_last_will or self._sleeps(time.monotonic()):
            self._listener.say("is_awake", False)

    def _sleeps(self, now: float) -> bool:
        is_told_away = self._is_away and bool(self._profile.beats)
        is_asleep = is_told_away or self._latest.get("is_awake") is False
        return is_asleep and now - self._signed_at < self._profile.sleeps_s

    def silence(self, now: float) -> tuple[str, str]:
        """Return trouble and advice if the source itself is missing; ``now``: time.monotonic."""
        if self._sleeps(now):
            return "", ""
        advice = (
            "Check that it is running and publishes to this broker. Check base, car and announce."
        )
        if self._is_present is False:
            return (
                "The broker is reachable, but the source reports that it is not connected.",
                "Check that it is running and can reach the car.",
            )
        quiet_s = now - self._signed_at
        if quiet_s > QUIET_S:
            return (
                f"The broker is reachable, but the source has been silent for {quiet_s:.0f} s.",
                f"{advice} {self._profile.hints.get('', '')}".rstrip(),
            )
        return "", ""

    def _field(self, field: Field, payload: bytes, kept: bool) -> None:
        if field.sensor == "plan":
            self._listener.plan(departure(payloads.scalar(payload, field.pointer)))
            return
        value = payloads.said(field, payload)
        if field.while_yes:
            is_current = self._latest.get(field.while_yes) or not field.is_cached
            if kept or value is None or not is_current:
                # Not reported as unknown: another source may read the car itself.
                self._latest.pop(field.sensor, None)
                return
        if field.sensor in self._profile.merges:
            parts = self._parts.setdefault(field.sensor, {})
            parts[field.topic] = value
            known = [part for part in parts.values() if part is not None]
            value = (max if field.sensor.startswith("is_") else min)(known, default=None)
        self._say(field.sensor, value, kept)

    def _say(self, sensor: str, value: float | bool | None, kept: bool) -> None:
        self._latest[sensor] = value
        if value is not None:
            self._told.add(sensor)
        is_outdated = sensor == "is_awake" and self._is_away
        self._listener.say(sensor, False if is_outdated else value, fresh=not kept)

    def _presence(self, presence: Presence, payload: bytes, kept: bool) -> None:
        word = (payloads.scalar(payload, presence.pointer) or "").lower()
        self._is_present = word in presence.words
        was_away, self._is_away = self._is_away, word in presence.away
        if was_away != self._is_away:
            self._say("is_awake", self._latest.get("is_awake"), kept)

    def _connectivity(self, presence: Presence, payload: bytes, kept: bool) -> None:
        """Track the car's connections; it is awake while one is open."""
        self._presence(presence, payload, kept)
        opened, link = self._is_present, payloads.scalar(payload, presence.link_pointer) or ""
        if time.monotonic() - self._signed_at > QUIET_S:
            self._links.clear()  # their end was never reported
        self._links = [other for other in self._links[-MAX_LINKS:] if other != link]
        self._links += [link] if opened else []
        self._is_present = bool(self._links)
        if opened or not self._links:
            self._say("is_awake", self._is_present, kept)
        if opened and not kept:
            self._alive()

    def _beat(self, beat: Beat, payload: bytes, kept: bool) -> None:
        word = (payloads.scalar(payload, beat.pointer) or "").lower()
        if not kept and word and (not beat.words or word in beat.words):
            self._cycles_left = self._devices - 1
            self._alive()

    def _cycle(self, payload: bytes, kept: bool) -> None:
        if payload and not kept and self._cycles_left > 0:
            self._cycles_left -= 1
            self._alive()

    def _count_devices(self, payload: bytes, kept: bool) -> None:
        if re.fullmatch(r"[0-9]{1,3}", word := payloads.scalar(payload) or ""):
            self._devices = int(word)

    def _any(self, payload: bytes, kept: bool) -> None:
        if kept or not payload:
            return
        presence = self._profile.presence
        if presence is not None and presence.link_pointer and not self._latest.get("is_awake"):
            self._is_present = True
            self._say("is_awake", True, kept)
        self._alive()

    def _alive(self) -> None:
        if self._is_present is False:
            if self._is_away:  # the source lives, so its word on the car holds
                self._signed_at = time.monotonic()
            return
        profile = self._profile
        self._signed_at = time.monotonic()
        if not self._was_alive and not profile.retains:
            # These may have changed while there was no connection.
            for sensor in sorted(self._told - self._latest.keys()):
                if KINDS[sensor].source in profile.vouches_for:
                    self._listener.say(sensor, None)
        self._was_alive = True
        for source in profile.vouches_for:
            self._listener.alive(source)
        if profile.restates:
            for field in {field.sensor: field for field in profile.fields}.values():
                self._restate(field)

    def _restate(self, field: Field) -> None:
        if field.sensor not in KINDS or KINDS[field.sensor].source != "car":
            return
        if field.while_yes and not self._latest.get(field.while_yes):
            self._latest.pop(field.sensor, None)  # the car may be driven before it charges again
        elif (value := self._latest.get(field.sensor)) is not None:
            self._listener.say(field.sensor, value)


def _each(jobs: list[Handler], payload: bytes, kept: bool) -> None:
    for job in jobs:
        job(payload, kept)
