"""Read sensors from Home Assistant's REST API, one configured entity per sensor.

Only these entities are requested, never a location, and nothing is changed. Stale values are
dropped.
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, NoReturn

import msgspec
import trio
from msgspec import Meta

from p2pfleet.adapters.telemetry import payloads
from p2pfleet.adapters.telemetry.backoff import BackOff
from p2pfleet.adapters.telemetry.broker import FilePath, Short
from p2pfleet.adapters.telemetry.conversions import conversion
from p2pfleet.adapters.telemetry.departures import moment_ms
from p2pfleet.adapters.telemetry.http_client import NoAnswer, NotThere, Url, ask, check_url, client
from p2pfleet.adapters.telemetry.mqtt import Words
from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.secret_files import Secret, read_secret
from p2pfleet.adapters.telemetry.topics import check_no_place
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.telemetry import Listener, SourceState

if TYPE_CHECKING:
    import httpx

_ENTITY = re.compile(r"[a-z0-9_]{1,64}\.[a-z0-9_]{1,180}")
_PLACE_DOMAINS = ("device_tracker.", "person.", "zone.", "proximity.", "geo_location.")
_UNKNOWN = frozenset({"unknown", "unavailable", "none", ""})


class Entity(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entity, and the sensor that it tells; ``unit`` only where it names none itself.

    ``max_age_s``: how old its last report may be to be told as new; 0: any age, for what Home
    Assistant hears only when it changes and is known to hear at once.
    """

    entity: Short
    sensor: Short
    unit: Short = ""
    invert: bool = False
    true_words: Words = payloads.YES
    false_words: Words = payloads.NO
    max_age_s: Annotated[float, Meta(ge=0, le=86_400)] = 300.0

    def __post_init__(self) -> None:
        if _ENTITY.fullmatch(self.entity) is None:
            raise ValueError(f"{self.entity!r} is not an entity id, such as sensor.car_battery")
        if self.entity.startswith(_PLACE_DOMAINS):
            raise ValueError(f"{self.entity!r} is location data, which a node never requests")
        check_no_place(self.entity)
        conversion(self.sensor, self.unit)


class HomeAssistantSource(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    tag_field="kind",
    tag="home-assistant",
):
    """``[[telemetry]]`` with ``kind = "home-assistant"``; ``url`` as http://ha.example:8123."""

    url: Url
    token_file: FilePath
    entities: Annotated[tuple[Entity, ...], Meta(min_length=1, max_length=50)]
    name: Short = "home-assistant"
    every_s: Annotated[float, Meta(ge=0.05, le=3600)] = 15.0

    def __post_init__(self) -> None:
        check_url(self.url)


class _Attributes(msgspec.Struct):
    unit_of_measurement: str | None = None


class EntityState(msgspec.Struct):
    """What ``GET /api/states/<entity>`` answers, as far as it matters here."""

    state: str
    attributes: _Attributes = msgspec.field(default_factory=_Attributes)
    last_reported: str | None = None
    last_updated: str | None = None


def said(entity: Entity, state: EntityState) -> float | bool | None:
    """What an entity says of its sensor, in the sensor's unit; raises ValueError if its own unit
    is not one of that."""
    if state.state.lower() in _UNKNOWN or len(state.state) > 255:
        return None
    if entity.sensor.startswith("is_"):
        factor, base = 1.0, 0.0
    else:
        factor, base = conversion(
            entity.sensor, entity.unit or (state.attributes.unit_of_measurement or "")[:40]
        )
    field = Field(
        topic="",
        sensor=entity.sensor,
        scale=factor,
        offset=base,
        invert=entity.invert,
        yes=entity.true_words,
        no=entity.false_words,
    )
    return payloads.meant(field, state.state.strip())


def is_new(entity: Entity, state: EntityState, now_ms: int) -> bool:
    """Whether what it says was reported lately enough to hold now; not, if that is not told."""
    if entity.max_age_s == 0:
        return True
    at = moment_ms(state.last_reported or state.last_updated or "")
    return at is not None and -60_000 <= now_ms - at <= entity.max_age_s * 1000


class HomeAssistantTelemetry:
    """Asks for each entity in turn, as a :class:`Telemetry`."""

    def __init__(self, source: HomeAssistantSource) -> None:
        self._source = source
        self._told: set[str] = set()
        self._connected = False
        self._trouble = "It has not been polled yet."
        self._advice = ""

    @property
    def state(self) -> SourceState:
        """How it is doing now."""
        told = tuple(sorted(self._told))
        name = self._source.name
        return SourceState(name, self._connected, self._trouble, self._advice, told)

    async def run(self, listener: Listener) -> NoReturn:
        """Ask every ``every_s`` until cancelled; more seldom while there is no answer."""
        back_off = BackOff(self._source.every_s, 300.0)
        async with client() as asking:
            while True:
                began = time.monotonic()
                try:
                    path = self._source.token_file
                    secret = await trio.to_thread.run_sync(
                        read_secret, path, "Home Assistant's token"
                    )
                    self._trouble, self._advice = secret.warning, secret.advice
                    await self._round(asking, secret, listener)
                except P2pfleetError as error:
                    self._failed(error.message, error.advice)
                except NoAnswer as error:
                    self._failed(error.trouble, error.advice)
                else:
                    self._connected = True
                    back_off = BackOff(self._source.every_s, 300.0)
                    await trio.sleep(max(0.0, self._source.every_s - time.monotonic() + began))
                    continue
                await trio.sleep(back_off.wait_s())

    def _failed(self, trouble: str, advice: str) -> None:
        self._connected, self._trouble, self._advice = False, trouble, advice

    async def _round(self, asking: httpx.AsyncClient, secret: Secret, listener: Listener) -> None:
        base = check_url(self._source.url)
        for entity in self._source.entities:
            url = f"{base}/api/states/{entity.entity}"
            try:
                state = await ask(asking, url, EntityState, token=secret.value)
            except NotThere:  # the others are all the same
                self._trouble = f"Home Assistant has no {entity.entity}."
                self._advice = "Look its name up there, and correct it in node.toml."
                listener.say(entity.sensor, None)
                continue
            try:
                value = said(entity, state)
            except ValueError as error:
                value = None
                self._trouble = f"{entity.entity}: {error}."
                self._advice = "Set unit for this entity, or name another one."
            now_ms = round(datetime.now(UTC).timestamp() * 1000)
            if value is None:
                listener.say(entity.sensor, None)
            elif is_new(entity, state, now_ms):
                self._told.add(entity.sensor)
                listener.say(entity.sensor, value)
