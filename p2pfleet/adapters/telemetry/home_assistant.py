"""Read sensors from Home Assistant's REST API, one configured entity per sensor.

Only these entities are requested, never a location, and nothing is changed. A stale value is
dropped, and the source's state names it.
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
from p2pfleet.adapters.telemetry.broker import FilePath, Short, SourceSection
from p2pfleet.adapters.telemetry.conversions import conversion
from p2pfleet.adapters.telemetry.departures import moment_ms
from p2pfleet.adapters.telemetry.http_client import (
    NoAnswer,
    NotThere,
    Refused,
    Url,
    ask,
    check_url,
    client,
)
from p2pfleet.adapters.telemetry.mqtt import Words
from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.secret_files import Secret, read_secret
from p2pfleet.adapters.telemetry.topics import check_no_place
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.rules.energy.messages import duration
from p2pfleet.ports.telemetry import Listener, SourceState

if TYPE_CHECKING:
    import httpx

_ENTITY = re.compile(r"[a-z0-9_]{1,64}\.[a-z0-9_]{1,180}")
_PLACE_DOMAINS = ("device_tracker.", "person.", "zone.", "proximity.", "geo_location.")
_UNKNOWN = frozenset({"unknown", "unavailable", "none", ""})


class Entity(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entity, and the sensor that it tells; ``unit`` only where it names none itself.

    ``max_age_s``: the maximum age of its last report; 0 accepts any age, for integrations that
    report only changes and mark the entity unavailable when they lose the device.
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


class HomeAssistantSource(SourceSection, frozen=True, kw_only=True, tag="home-assistant"):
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


def listed_age_s(state: EntityState, now_ms: int) -> float | None:
    """Return the age that a state gives for itself; ``None`` if it is missing or in the future."""
    at = moment_ms(state.last_reported or state.last_updated or "")
    return None if at is None or at > now_ms + 60_000 else (now_ms - at) / 1000


class HomeAssistantTelemetry:
    """Asks for each entity in turn, as a :class:`Telemetry`."""

    def __init__(self, source: HomeAssistantSource) -> None:
        self._source = source
        self._told: set[str] = set()
        self._connected = False
        self._trouble = "It has not been polled yet."
        self._advice = ""
        self._not_admin: str | None = None

    @property
    def state(self) -> SourceState:
        told = tuple(sorted(self._told))
        name = self._source.name
        return SourceState(name, self._connected, self._trouble, self._advice, told)

    async def run(self, listener: Listener) -> NoReturn:
        """Ask every ``every_s`` until cancelled; more seldom while there is no answer."""
        back_off = BackOff(self._source.every_s, 300.0)
        async with client() as asking:
            while True:
                began, retry_after_s = time.monotonic(), 0.0
                try:
                    path = self._source.token_file
                    secret = await trio.to_thread.run_sync(
                        read_secret, path, "Home Assistant's token"
                    )
                    problems = await self._round(asking, secret, listener)
                except P2pfleetError as error:
                    self._failed(error.message, error.advice)
                except NoAnswer as error:
                    self._failed(error.trouble, error.advice)
                    retry_after_s = error.retry_after_s
                else:
                    self._connected = True
                    self._trouble = " ".join(trouble for trouble, _ in problems) or secret.warning
                    advice = dict.fromkeys(advice for _, advice in problems)
                    self._advice = " ".join(advice) or secret.advice
                    back_off = BackOff(self._source.every_s, 300.0)
                    await trio.sleep(max(0.0, self._source.every_s - time.monotonic() + began))
                    continue
                await trio.sleep(max(back_off.wait_s(), retry_after_s))

    def _failed(self, trouble: str, advice: str) -> None:
        self._connected, self._trouble, self._advice = False, trouble, advice

    async def _round(
        self, asking: httpx.AsyncClient, secret: Secret, listener: Listener
    ) -> list[tuple[str, str]]:
        """Read every entity once; return the trouble and advice for those that cannot be used."""
        base = check_url(self._source.url)
        problems: list[tuple[str, str]] = []
        for entity in self._source.entities:
            url = f"{base}/api/states/{entity.entity}"
            try:
                state = await ask(asking, url, EntityState, token=secret.value)
            except NotThere:  # the others are all the same
                advice = "Look its name up there, and correct it in node.toml."
                problems.append((f"Home Assistant has no {entity.entity}.", advice))
                listener.say(entity.sensor, None)
                continue
            try:
                value = said(entity, state)
            except ValueError as error:
                value = None
                advice = "Set unit for this entity, or name another one."
                problems.append((f"{entity.entity}: {error}.", advice))
            if value is None:
                listener.say(entity.sensor, None)
            elif problem := await self._too_old(asking, secret, entity, state):
                problems.append(problem)
            else:
                self._told.add(entity.sensor)
                listener.say(entity.sensor, value)
        return problems

    async def _too_old(
        self, asking: httpx.AsyncClient, secret: Secret, entity: Entity, state: EntityState
    ) -> tuple[str, str] | None:
        """Return trouble and advice if a state is older than ``max_age_s``."""
        age_s = listed_age_s(state, round(datetime.now(UTC).timestamp() * 1000))
        if entity.max_age_s == 0 or (age_s is not None and age_s <= entity.max_age_s):
            return None
        true_age_s = await self._true_age_s(asking, secret, entity)
        if true_age_s is None:
            when = "at an unknown time" if age_s is None else f"{duration(age_s)} ago"
            seen, check = f"last changed {when}", "Use an administrator's token"
        elif true_age_s > entity.max_age_s:
            seen, check = f"was last reported {duration(true_age_s)} ago", "Check its integration"
        else:
            return None
        return (
            f"{entity.entity} {seen}, so it is not used.",
            f"{check}, or raise the entity's max_age_s; 0 accepts any age.",
        )

    async def _true_age_s(
        self, asking: httpx.AsyncClient, secret: Secret, entity: Entity
    ) -> float | None:
        """Read the age through a template: ``/api/states`` caches that of an unchanged value."""
        if secret.value == self._not_admin:
            return None
        reported = f"states['{entity.entity}'].last_reported"
        query = {"template": f"{{{{ (now() - {reported}).total_seconds() }}}}"}
        url = f"{check_url(self._source.url)}/api/template"
        try:
            return await ask(asking, url, float, token=secret.value, query=query)
        except Refused:
            # Home Assistant counts each refusal as a failed login, and may ban the address.
            self._not_admin = secret.value
        except NoAnswer as error:
            if error.retry_after_s:
                raise
        return None
