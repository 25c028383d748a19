"""Response schemas of the services that report electricity prices and carbon intensity."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import msgspec

from p2pfleet.adapters.telemetry.departures import moment_ms
from p2pfleet.adapters.telemetry.http_client import NoAnswer, NotThere, ask
from p2pfleet.adapters.telemetry.intervals import merged
from p2pfleet.core.model.energy import Stretch, Tariff

if TYPE_CHECKING:
    import httpx

_HORIZON = timedelta(days=2)
_TIBBER_QUERY = (
    "{ viewer { homes { currentSubscription { priceInfo(resolution: QUARTER_HOURLY) "
    "{ today { total startsAt } tomorrow { total startsAt } } } } } }"
)
_QUARTER_MS = 900_000


def _stretches(spans: Iterable[tuple[str, str, float | None]], sensor: str) -> tuple[Stretch, ...]:
    found: list[Stretch] = []
    for start, end, value in spans:
        start_ms, end_ms = moment_ms(start), moment_ms(end)
        if start_ms is not None and end_ms is not None and value is not None:
            found.append(Stretch(start_ms, end_ms, value))
    return merged(found, sensor)


# ---- evcc ------------------------------------------------------------------------------------


class _Rate(msgspec.Struct):
    start: str
    end: str
    value: float | None = None
    price: float | None = None


class _Rates(msgspec.Struct):
    rates: list[_Rate] = []


class _RatesWrapped(msgspec.Struct):
    result: _Rates | None = None
    rates: list[_Rate] = []


async def evcc(asking: httpx.AsyncClient, base: str) -> Tariff:
    """``/api/tariff/{grid,co2}``; one that is not configured there is empty.

    Older releases put an answer into ``result``, and call a value ``price``. Raises NoAnswer if
    a request fails or neither exists.
    """
    found: dict[str, tuple[Stretch, ...]] = {}
    trouble: NoAnswer | None = None
    for kind, sensor in (("grid", "price_per_kwh"), ("co2", "carbon_g_per_kwh")):
        try:
            answer = await ask(asking, f"{base}/api/tariff/{kind}", _RatesWrapped)
        except NotThere as error:
            trouble = error
            continue
        rates = answer.result.rates if answer.result is not None else answer.rates
        spans = (
            (one.start, one.end, one.value if one.value is not None else one.price) for one in rates
        )
        found[kind] = _stretches(spans, sensor)
    if not found and trouble is not None:
        raise trouble
    return Tariff(found.get("grid", ()), found.get("co2", ()))


# ---- UK Carbon Intensity ---------------------------------------------------------------------


class _Intensity(msgspec.Struct):
    forecast: float | None = None
    actual: float | None = None


class _HalfHour(msgspec.Struct):
    start: str = msgspec.field(name="from")
    end: str = msgspec.field(name="to")
    intensity: _Intensity


class _HalfHours(msgspec.Struct):
    data: list[_HalfHour]


class _Region(msgspec.Struct):
    data: _HalfHours


async def uk_carbon_intensity(asking: httpx.AsyncClient, base: str, region: int | None) -> Tariff:
    """Forecasts of two days for Great Britain, or for one of its regions; gCO2/kWh.

    What was measured counts before what was forecast. Raises NoAnswer.
    """
    start = f"{_now():%Y-%m-%dT%H:%MZ}"
    if region is None:
        answer = await ask(asking, f"{base}/intensity/{start}/fw48h", _HalfHours)
    else:
        url = f"{base}/regional/intensity/{start}/fw48h/regionid/{region}"
        answer = (await ask(asking, url, _Region)).data
    spans = (
        (
            one.start,
            one.end,
            one.intensity.forecast if one.intensity.actual is None else one.intensity.actual,
        )
        for one in answer.data
    )
    return Tariff(carbon=_stretches(spans, "carbon_g_per_kwh"))


# ---- Octopus ---------------------------------------------------------------------------------


class _UnitRate(msgspec.Struct):
    value_inc_vat: float
    valid_from: str
    valid_to: str | None = None
    payment_method: str | None = None


class _UnitRates(msgspec.Struct):
    results: list[_UnitRate]


async def octopus(asking: httpx.AsyncClient, base: str, product: str, tariff: str) -> Tariff:
    """``standard-unit-rates`` of two days, pence with tax; told in pounds. A rate without an end
    lasts for a week. Raises NoAnswer."""
    now = _now()
    url = f"{base}/v1/products/{product}/electricity-tariffs/{tariff}/standard-unit-rates/"
    params = {
        "period_from": f"{now:%Y-%m-%dT%H:%MZ}",
        "period_to": f"{now + _HORIZON:%Y-%m-%dT%H:%MZ}",
        "page_size": "1500",
    }
    answer = await ask(asking, url, _UnitRates, params=params)
    endless = f"{now + timedelta(days=7):%Y-%m-%dT%H:%M:%SZ}"
    # Two ways to pay have two prices; most people pay by direct debit.
    spans = (
        (one.valid_from, one.valid_to or endless, one.value_inc_vat / 100)
        for one in answer.results
        if one.payment_method in (None, "DIRECT_DEBIT")
    )
    return Tariff(price=_stretches(spans, "price_per_kwh"))


# ---- Tibber ----------------------------------------------------------------------------------


class _TibberPrice(msgspec.Struct, rename="camel"):
    total: float | None
    starts_at: str


class _PriceInfo(msgspec.Struct):
    today: list[_TibberPrice] = []
    tomorrow: list[_TibberPrice] = []


class _Subscription(msgspec.Struct, rename="camel"):
    price_info: _PriceInfo | None = None


class _Home(msgspec.Struct, rename="camel"):
    current_subscription: _Subscription | None = None


class _Viewer(msgspec.Struct):
    homes: list[_Home] = []


class _TibberData(msgspec.Struct):
    viewer: _Viewer


class _Tibber(msgspec.Struct):
    data: _TibberData | None = None


async def tibber(asking: httpx.AsyncClient, base: str, token: str, home: int) -> Tariff:
    """Prices of today and, once known, of tomorrow, with tax; in the home's currency.

    A price lasts until the next one begins, the last as long as the one before it. Raises NoAnswer.
    """
    answer = await ask(asking, base, _Tibber, token=token, query={"query": _TIBBER_QUERY})
    homes = answer.data.viewer.homes if answer.data is not None else []
    held = homes[home].current_subscription if home < len(homes) else None
    if held is None or held.price_info is None:
        raise NoAnswer("Tibber has no prices for this home.", "Check home and the token.")
    prices = [
        (at, one.total)
        for one in (*held.price_info.today, *held.price_info.tomorrow)
        if (at := moment_ms(one.starts_at)) is not None
    ]
    prices.sort(key=lambda price: price[0])
    starts = [at for at, _ in prices]
    last_ms = starts[-1] - starts[-2] if len(starts) > 1 else _QUARTER_MS
    ends = [*starts[1:], *(start + last_ms for start in starts[-1:])]
    # Longer than an hour is a gap in what is known, not a price that lasts.
    spans = [
        Stretch(start, min(end, start + 4 * _QUARTER_MS), total)
        for (start, total), end in zip(prices, ends, strict=True)
        if total is not None and start < end
    ]
    return Tariff(price=merged(spans, "price_per_kwh"))


def _now() -> datetime:
    now = datetime.now(UTC)
    return now - timedelta(minutes=now.minute % 30, seconds=now.second)
