"""Get tariffs and carbon intensities from evcc, public services or the owner's table.

A service is polled about once an hour, and never by a node without a price or carbon limit.
"""

import random
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Annotated, ClassVar, NoReturn

import trio
from msgspec import Meta

from p2pfleet.adapters.telemetry import tariff_services
from p2pfleet.adapters.telemetry.backoff import BackOff
from p2pfleet.adapters.telemetry.broker import FilePath, Short, SourceSection
from p2pfleet.adapters.telemetry.http_client import NoAnswer, Url, check_url, client
from p2pfleet.adapters.telemetry.secret_files import read_secret
from p2pfleet.adapters.telemetry.tariff_week import WeekHours, week_tariff, zone_of
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import Tariff
from p2pfleet.ports.telemetry import Listener, SourceState
from p2pfleet.system.clocks import reload_time_zone

WANTED_S = 30.0
"""Seconds between checks of the preferences, the clock and the time zone."""
_PART = re.compile(r"[A-Za-z0-9._-]{1,64}")
Every = Annotated[float, Meta(ge=0.05, le=86_400)]


class _Service(SourceSection, frozen=True, kw_only=True):
    name: Short = ""
    refresh_s: Every = 3600.0

    def __post_init__(self) -> None:
        check_url(getattr(self, "url", "http://none"))


class EvccTariffSource(_Service, frozen=True, kw_only=True, tag="evcc"):
    """``kind = "evcc"``: tariffs by REST, every ``now_s`` because it is in the same home."""

    url: Url
    now_s: Every = 60.0


class UkCarbonSource(_Service, frozen=True, kw_only=True, tag="uk-carbon-intensity"):
    """``kind = "uk-carbon-intensity"``: Great Britain, or one of its regions (1 to 17)."""

    url: Url = "https://api.carbonintensity.org.uk"
    region: Annotated[int, Meta(ge=1, le=17)] | None = None


class OctopusSource(_Service, frozen=True, kw_only=True, tag="octopus"):
    """``kind = "octopus"``: the codes of the product and of the tariff, as the bill names them."""

    url: Url = "https://api.octopus.energy"
    product: Short
    tariff: Short

    def __post_init__(self) -> None:
        _Service.__post_init__(self)
        if not all(_PART.fullmatch(code) for code in (self.product, self.tariff)):
            raise ValueError("product and tariff may contain only letters, digits and -")


class TibberSource(_Service, frozen=True, kw_only=True, tag="tibber"):
    """``kind = "tibber"``: the token from a file, and which of the homes (0: the first)."""

    url: Url = "https://api.tibber.com/v1-beta/gql"
    token_file: FilePath
    home: Annotated[int, Meta(ge=0, le=20)] = 0


class WeekSource(_Service, frozen=True, kw_only=True, tag="week"):
    """``kind = "week"``: the owner's table; ``zone`` as Europe/Berlin, empty: the machine's own."""

    hours: Annotated[tuple[WeekHours, ...], Meta(min_length=1, max_length=100)]
    zone: Short = ""

    def __post_init__(self) -> None:
        zone_of(self.zone)


TariffSource = EvccTariffSource | UkCarbonSource | OctopusSource | TibberSource | WeekSource


class TariffTelemetry:
    """One of them, as a :class:`Telemetry`.

    ``wanted`` says whether any preference needs prices or carbon; it is asked before each request.
    ``now`` is the wall clock (UTC).
    """

    _UNASKED: ClassVar[str] = "Not polled, because no preference needs it."

    def __init__(
        self,
        source: TariffSource,
        wanted: Callable[[], bool] = lambda: True,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._source = source
        self._wanted = wanted
        self._now = now
        self._told: set[str] = set()
        self._connected = False
        self._trouble, self._advice = self._UNASKED, ""

    @property
    def state(self) -> SourceState:
        name = self._source.name or str(self._source.__struct_config__.tag)
        told = tuple(sorted(self._told))
        return SourceState(name, self._connected, self._trouble, self._advice, told)

    async def run(self, listener: Listener) -> NoReturn:
        """Tell the tariff, and again when it may have changed, until cancelled."""
        every_s = self._source.refresh_s
        if isinstance(self._source, EvccTariffSource):
            every_s = min(every_s, self._source.now_s)
        back_off = BackOff(min(60.0, every_s), self._source.refresh_s)
        while True:
            await self._until_wanted()
            local_hour = self._local_hour()
            try:
                tariff = await self._asked()
            except NoAnswer as error:
                self._failed(error.trouble, error.advice)
                await trio.sleep(max(back_off.wait_s(), error.retry_after_s))
            except P2pfleetError as error:
                self._failed(error.message, error.advice)
                await trio.sleep(back_off.wait_s())
            else:
                self._connected = True
                self._heard(tariff)
                listener.tariff(tariff)
                back_off.lasted(float("inf"))
                # Not all nodes of the world at the full hour.
                with trio.move_on_after(every_s * random.uniform(0.9, 1.1)):  # noqa: S311
                    while self._local_hour() == local_hour:  # noqa: ASYNC110 (there is no event)
                        await trio.sleep(WANTED_S)

    def _local_hour(self) -> str:
        """Name the hour and the time zone that the owner's table was computed for."""
        if not isinstance(self._source, WeekSource):
            return ""
        reload_time_zone()
        return f"{self._now().astimezone():%Y-%m-%d %H %z %Z}"

    def _heard(self, tariff: Tariff) -> None:
        self._told |= {"price_per_kwh"} if tariff.price else set()
        self._told |= {"carbon_g_per_kwh"} if tariff.carbon else set()
        if not tariff.price and not tariff.carbon:
            self._trouble = "It answers, but with neither a price nor a carbon intensity."
            self._advice = "Check the service's configuration and the names in this section."

    def _failed(self, trouble: str, advice: str) -> None:
        self._connected, self._trouble, self._advice = False, trouble, advice

    async def _until_wanted(self) -> None:
        while not isinstance(self._source, WeekSource) and not self._wanted():
            self._failed(self._UNASKED, "")
            await trio.sleep(WANTED_S)

    async def _asked(self) -> Tariff:
        source = self._source
        self._trouble = self._advice = ""
        if isinstance(source, WeekSource):
            return week_tariff(source.hours, zone_of(source.zone), self._now())
        async with client() as asking:
            base = check_url(source.url)
            match source:
                case EvccTariffSource():
                    return await tariff_services.evcc(asking, base)
                case UkCarbonSource(region=region):
                    return await tariff_services.uk_carbon_intensity(asking, base, region)
                case OctopusSource(product=product, tariff=tariff):
                    return await tariff_services.octopus(asking, base, product, tariff)
                case TibberSource(token_file=path, home=home):
                    secret = await trio.to_thread.run_sync(read_secret, path, "Tibber's token")
                    self._trouble, self._advice = secret.warning, secret.advice
                    return await tariff_services.tibber(asking, base, secret.value, home)
