"""Tariffs from services on loopback, and from the owner's own table."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from p2pfleet.adapters.telemetry import tariffs
from p2pfleet.adapters.telemetry.http_client import retry_after_s
from p2pfleet.adapters.telemetry.intervals import merged
from p2pfleet.adapters.telemetry.tariff_week import WeekHours, week_tariff, zone_of
from p2pfleet.adapters.telemetry.tariffs import TariffSource, TariffTelemetry
from p2pfleet.core.model.energy import Stretch, Tariff
from tests.sandbox.guarded import guarded
from tests.support.waiting import until

from .heard import Heard
from .local_service import Answerer, Service, serving

T0 = 1_767_225_600_000
"""2026-01-01 00:00 UTC."""
HOUR = 3_600_000


def at(hours: float) -> str:
    moment = datetime.fromtimestamp(T0 / 1000 + hours * 3600, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%SZ}"


def minute(hours: float) -> str:
    return at(hours).removesuffix(":00Z") + "Z"


def source(**config: Any) -> TariffSource:
    return msgspec.convert({"refresh_s": 0.05, **config}, TariffSource)  # type: ignore[arg-type]


def told(answerer: Answerer, config: dict[str, Any], count: int = 1) -> tuple[Heard, Service]:
    """What is heard, once so many tariffs were, from a service that answers so."""
    heard = Heard()
    with serving(answerer) as service:

        async def main() -> None:
            telemetry = TariffTelemetry(source(url=service.url, **config))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(telemetry.run, heard)
                await heard.until(lambda: len(heard.tariffs) >= count)
                nursery.cancel_scope.cancel()
            assert telemetry.state.trouble == ""
            assert telemetry.state.connected

        trio.run(main)
    return heard, service


def answers(known: dict[str, Any]) -> Answerer:
    def answer(path: str, headers: dict[str, str], body: bytes) -> tuple[int, bytes]:
        content = known.get(path.split("?", maxsplit=1)[0])
        return (404, b"") if content is None else (200, json.dumps(content).encode())

    return answer


@pytest.mark.parametrize("wrapped", [False, True])
def test_evcc_tells_prices_and_carbon_every_now_s(wrapped: bool) -> None:
    key = "price" if wrapped else "value"

    def form(content: dict[str, Any]) -> dict[str, Any]:
        return {"result": content} if wrapped else content

    grid = [
        {"start": at(1), "end": at(2), key: 0.2},
        {"start": at(0), "end": at(1), key: 0.2},
        {"start": "2026-01-01T03:00:00+01:00", "end": at(3), key: -0.05},
        {"start": "nonsense", "end": at(9), key: 1},
        {"start": at(5), "end": at(4), key: 1},
    ]
    heard, service = told(
        answers(
            {
                "/api/tariff/grid": form({"rates": grid}),
                "/api/tariff/co2": form({"rates": [{"start": at(0), "end": at(1), key: 200}]}),
            }
        ),
        {"kind": "evcc", "now_s": 0.05, "refresh_s": 3600},
        count=2,
    )

    assert heard.tariffs[0] == Tariff(
        (Stretch(T0, T0 + 2 * HOUR, 0.2), Stretch(T0 + 2 * HOUR, T0 + 3 * HOUR, -0.05)),
        (Stretch(T0, T0 + HOUR, 200),),
    )
    assert set(service.asked) == {"/api/tariff/grid", "/api/tariff/co2"}


def test_uk_carbon_intensity_prefers_what_was_measured() -> None:
    first = {"forecast": 120, "actual": 110, "index": "low"}
    second = {"forecast": 130, "actual": None}
    data = [
        {"from": minute(0), "to": minute(0.5), "intensity": first},
        {"from": minute(0.5), "to": minute(1), "intensity": second},
    ]

    def answer(path: str, headers: dict[str, str], body: bytes) -> tuple[int, bytes]:
        whole = {"data": {"regionid": 3, "data": data}} if "regional" in path else {"data": data}
        return 200, json.dumps(whole).encode()

    expected = (Stretch(T0, T0 + HOUR // 2, 110), Stretch(T0 + HOUR // 2, T0 + HOUR, 130))
    for config in ({}, {"region": 3}):
        heard, service = told(answer, {"kind": "uk-carbon-intensity", **config})
        assert heard.tariffs[0] == Tariff(carbon=expected)
        assert service.asked[0].endswith("/fw48h" if not config else "/fw48h/regionid/3")


def test_octopus_tells_pounds_of_those_who_pay_by_direct_debit() -> None:
    path = "/v1/products/AGILE-24/electricity-tariffs/E-1R-AGILE-24-C/standard-unit-rates/"
    first, second = (
        {"valid_from": at(0), "valid_to": at(1)},
        {"valid_from": at(1), "valid_to": at(2)},
    )
    results = [
        {**second, "value_exc_vat": 20, "value_inc_vat": 21.0, "payment_method": None},
        {**first, "value_inc_vat": -4.2, "payment_method": None},
        {**first, "value_inc_vat": 99, "payment_method": "NON_DIRECT_DEBIT"},
    ]
    heard, service = told(
        answers({path: {"count": 3, "results": results}}),
        {"kind": "octopus", "product": "AGILE-24", "tariff": "E-1R-AGILE-24-C"},
    )

    assert [(one.start_ms, one.end_ms) for one in heard.tariffs[0].price] == [
        (T0, T0 + HOUR),
        (T0 + HOUR, T0 + 2 * HOUR),
    ]
    assert [one.value for one in heard.tariffs[0].price] == pytest.approx([-0.042, 0.21])
    assert "period_from=" in service.asked[0]


def test_tibber_is_asked_with_the_token_of_a_file(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("secret-token\n")
    token.chmod(0o600)
    seen: list[str] = []

    def answer(path: str, headers: dict[str, str], body: bytes) -> tuple[int, bytes]:
        seen.append(headers.get("authorization", ""))
        assert "priceInfo" in json.loads(body)["query"]
        prices = [{"total": 0.3, "startsAt": at(0)}, {"total": 0.25, "startsAt": at(0.25)}]
        info = {"today": prices, "tomorrow": [{"total": 0.1, "startsAt": at(24)}]}
        home = {"currentSubscription": {"priceInfo": info}}
        return 200, json.dumps({"data": {"viewer": {"homes": [home]}}}).encode()

    heard, _ = told(answer, {"kind": "tibber", "token_file": str(token)})

    assert seen[0] == "Bearer secret-token"
    assert [(s.start_ms - T0, s.end_ms - T0, s.value) for s in heard.tariffs[0].price] == [
        (0, HOUR // 4, 0.3),
        (HOUR // 4, HOUR // 4 + HOUR, 0.25),
        (24 * HOUR, 25 * HOUR, 0.1),
    ]


HOSTILE: list[tuple[Callable[..., tuple[int, bytes]], str]] = [
    (lambda *_: (500, b""), "answered 500"),
    (lambda *_: (429, b""), "too many requests"),
    (lambda *_: (302, b""), "answered 302"),
    (lambda *_: (403, b""), "does not accept the token"),
    (lambda *_: (200, b"<html>"), "unexpected response"),
    (lambda *_: (200, b"[" * 100_000), "unexpected response"),
    (lambda *_: (200, b'{"data": 1}'), "unexpected response"),
    (lambda *_: (200, b" " * (3 << 20)), "more than 1 MiB"),
]


@pytest.mark.parametrize(("answerer", "words"), HOSTILE, ids=[words for _, words in HOSTILE])
def test_what_a_service_should_not_say_is_told_in_words_and_tells_no_tariff(
    answerer: Answerer, words: str
) -> None:
    heard = Heard()
    with serving(answerer) as service:

        @guarded()
        async def main() -> None:
            telemetry = TariffTelemetry(source(kind="uk-carbon-intensity", url=service.url))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(telemetry.run, heard)
                await until(lambda: words in telemetry.state.trouble)
                assert telemetry.state.advice
                nursery.cancel_scope.cancel()

        main()
    assert heard.tariffs == []
    assert not any("elsewhere" in path for path in service.asked)


def test_a_service_that_is_not_there_is_told_in_words() -> None:
    @guarded()
    async def main() -> None:
        telemetry = TariffTelemetry(source(kind="uk-carbon-intensity", url="http://127.0.0.1:9"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, Heard())
            await until(lambda: "cannot be reached" in telemetry.state.trouble)
            nursery.cancel_scope.cancel()

    main()


def test_nobody_is_asked_while_nobody_wants_to_know(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tariffs, "WANTED_S", 0.01)
    wanted = False
    rounds = 0

    def asks() -> bool:
        nonlocal rounds
        rounds += 1
        return wanted

    rates = {"rates": [{"start": at(0), "end": at(1), "value": 0.2}]}
    known = {"/api/tariff/grid": rates, "/api/tariff/co2": {"rates": []}}
    with serving(answers(known)) as service:

        @guarded()
        async def main() -> None:
            nonlocal wanted
            heard = Heard()
            telemetry = TariffTelemetry(source(kind="evcc", url=service.url), asks)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(telemetry.run, heard)
                await until(lambda: rounds >= 10)
                assert service.asked == []
                assert "no preference needs it" in telemetry.state.trouble
                wanted = True
                await heard.until(lambda: heard.tariffs)
                nursery.cancel_scope.cancel()

        main()


@pytest.mark.parametrize(
    ("config", "words"),
    [
        ({"kind": "evcc"}, "missing required field `url`"),
        ({"kind": "evcc", "url": "ftp://x"}, "is not a URL"),
        ({"kind": "evcc", "url": "http://joe:secret@x"}, "must not contain a password"),
        ({"kind": "octopus", "product": "../x", "tariff": "a/b"}, "only letters"),
        ({"kind": "week", "hours": []}, "length >= 1"),
        ({"kind": "week", "hours": [{}], "zone": "../../etc/passwd"}, "not a known time zone"),
        ({"kind": "week", "hours": [{"start": "22"}]}, "not a time of day"),
        ({"kind": "week", "hours": [{"start": "1:00", "start_minute": 60}]}, "not both"),
        ({"kind": "week", "hours": [{"days": ["mars"]}]}, "not a day"),
        ({"kind": "tibber", "token": "abc"}, "unknown field"),
    ],
)
def test_a_tariff_that_cannot_be_is_refused_in_words(config: dict[str, Any], words: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=words):
        source(**config)


def test_a_week_of_ones_own_follows_the_clock_through_its_change() -> None:
    """In Berlin the 29th of March 2026 has 23 hours: cheap nights from 22 to 6 have 7 then."""
    hours = (
        WeekHours(price_per_kwh=0.3, carbon_g_per_kwh=400),
        WeekHours(start_minute=22 * 60, end_minute=6 * 60, price_per_kwh=0.2),
    )
    tariff = week_tariff(hours, zone_of("Europe/Berlin"), datetime(2026, 3, 28, 12, 34, tzinfo=UTC))

    nights = [one for one in tariff.price if one.value == 0.2]
    assert [(one.end_ms - one.start_ms) // HOUR for one in nights[:2]] == [7, 8]
    assert datetime.fromtimestamp(nights[0].start_ms / 1000, UTC).hour == 21
    assert datetime.fromtimestamp(nights[1].start_ms / 1000, UTC).hour == 20
    assert len(tariff.carbon) == 1
    assert tariff.carbon[0].end_ms - tariff.carbon[0].start_ms == 8 * 24 * HOUR


def test_a_week_of_ones_own_is_told_without_anybody_to_ask() -> None:
    @guarded()
    async def main() -> None:
        heard = Heard()
        config = {"kind": "week", "hours": [{"days": [0], "price_per_kwh": 0.1}]}
        telemetry = TariffTelemetry(source(**config), lambda: False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, heard)
            await heard.until(lambda: len(heard.tariffs) >= 2)
            nursery.cancel_scope.cancel()
        assert 1 <= len(heard.tariffs[0].price) <= 2
        assert telemetry.state.sensors == ("price_per_kwh",)

    main()


def test_a_week_takes_days_and_times_as_windows_do() -> None:
    def tariff(**row: Any) -> Tariff:
        hours = msgspec.convert([{"price_per_kwh": 0.2, **row}], tuple[WeekHours, ...])
        return week_tariff(hours, UTC, datetime(2026, 1, 1, tzinfo=UTC))

    written = tariff(days=["Sat", "sunday"], start="22:00", end="6:00")
    assert written == tariff(days=[5, 6], start_minute=1320, end_minute=360)
    assert written.price[0] == Stretch(T0 + 70 * HOUR, T0 + 78 * HOUR, 0.2)


@pytest.mark.parametrize("change", ["zone", "clock"])
def test_a_week_follows_a_new_time_zone_and_a_corrected_clock(
    change: str, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    request.addfinalizer(lambda: (monkeypatch.undo(), time.tzset()))
    monkeypatch.setattr(tariffs, "WANTED_S", 0.01)
    monkeypatch.setenv("TZ", "UTC0")
    now = datetime(2026, 1, 1, tzinfo=UTC)
    row = {"start": "22:00", "end": "23:00", "price_per_kwh": 0.1}

    @guarded()
    async def main() -> None:
        nonlocal now
        heard = Heard()
        week = source(kind="week", hours=[row], refresh_s=3600)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(TariffTelemetry(week, now=lambda: now).run, heard)
            await heard.until(lambda: heard.tariffs)
            if change == "zone":
                monkeypatch.setenv("TZ", "EET-2")
            else:
                now = datetime(2026, 1, 31, tzinfo=UTC)
            await heard.until(lambda: len(heard.tariffs) == 2)
            nursery.cancel_scope.cancel()
        hours = [(one.price[0].start_ms - T0) // HOUR for one in heard.tariffs]
        assert hours == [22, 20 if change == "zone" else 30 * 24 + 22]

    main()


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("120", 120), ("Thu, 01 Jan 2026 00:10:00 GMT", 600), ("Thu Jan  1 00:10:00 2026", 600),
        ("Wed, 31 Dec 2025 00:00:00 GMT", 0), ("9" * 400, 86_400), ("", 0), ("soon", 0), ("-5", 0),
    ],
    ids=lambda value: str(value)[:30],
)  # fmt: skip
def test_retry_after_is_seconds_or_a_date(header: str, seconds: float) -> None:
    assert retry_after_s(header, datetime(2026, 1, 1, tzinfo=UTC)) == seconds


@pytest.mark.parametrize(("kind", "status"), [("uk-carbon-intensity", 429), ("evcc", 503)])
def test_a_service_is_left_alone_for_as_long_as_it_asks(
    kind: str, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stop(seconds: float) -> None:
        raise InterruptedError(seconds)

    monkeypatch.setattr(tariffs.trio, "sleep", stop)
    with serving(lambda *_: (status, b""), {"Retry-After": "7200"}) as service:
        telemetry = TariffTelemetry(source(kind=kind, url=service.url))
        with pytest.raises(InterruptedError) as slept:
            trio.run(telemetry.run, Heard())
    assert slept.value.args == (7200,)
    assert len(service.asked) == 1
    assert "7200 s" in telemetry.state.advice
    assert "address" not in telemetry.state.advice


SPANS = st.lists(
    st.builds(
        lambda start, length, value: Stretch(T0 + start, T0 + start + length, value),
        st.integers(0, 50),
        st.integers(-2, 20),
        st.sampled_from([0.1, 0.2, 0.3, 1e9, float("nan")]),
    ),
    max_size=12,
)


@given(SPANS)
def test_whatever_is_told_ends_in_order_apart_and_as_long_as_it_was(spans: list[Stretch]) -> None:
    tariff = Tariff(price=merged(spans, "price_per_kwh"))

    for one in tariff.price:
        middle = one.start_ms
        assert any(s.start_ms <= middle < s.end_ms and s.value == one.value for s in spans)
    for one, other in zip(tariff.price, tariff.price[1:], strict=False):
        assert one.end_ms < other.start_ms or one.value != other.value
