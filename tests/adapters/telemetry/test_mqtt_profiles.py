"""Five profiles against a real broker: what recorded messages say, and what is never asked for."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from p2pfleet.adapters.telemetry.mqtt import Mapped, MqttTelemetry, profile_of
from p2pfleet.adapters.telemetry.topics import place_in
from p2pfleet.core.model.energy import KINDS
from tests.sandbox.guarded import guarded
from tests.support.node.telemetry import connected, source

from .heard import Heard, Publisher
from .mosquitto import Mosquitto

RECORDED = sorted((Path(__file__).parent / "payloads").glob("*.json"))


def recording(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_text()))


@pytest.mark.parametrize("path", RECORDED, ids=lambda path: str(path.stem))
def test_recorded_messages_become_sensors_within_two_seconds(
    path: Path, broker: Mosquitto, publisher: Callable[..., Publisher]
) -> None:
    recorded = recording(path)
    telemetry = MqttTelemetry(source(recorded["config"], broker.port))
    device = publisher()

    @guarded(30)
    async def listens() -> None:
        heard = Heard()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, heard)
            await connected(telemetry)
            for message in recorded["messages"]:
                for name in message["says"]:
                    heard.values[name] = "nothing yet"  # type: ignore[assignment]
                await trio.to_thread.run_sync(device.publish, message["topic"], message["payload"])
                says = message["says"]
                await heard.until(
                    lambda says=says: all(heard.values[n] != "nothing yet" for n in says)
                )
                told = {name: heard.values[name] for name in says}
                assert told == pytest.approx(says), message
                assert all(heard.fresh[name] for name in says)
            nursery.cancel_scope.cancel()

    listens()
    told = {
        n for one in recorded["messages"] for n, value in one["says"].items() if value is not None
    }
    assert set(telemetry.state.sensors) == told


@pytest.mark.parametrize("path", RECORDED, ids=lambda path: str(path.stem))
def test_every_topic_of_a_profile_is_exact_and_none_tells_a_place(path: Path) -> None:
    profile = profile_of(source(recording(path)["config"]))

    for topic in profile.topics:
        assert "#" not in topic
        assert "+" not in topic
        assert place_in(topic) is None, topic
        assert "speed" not in topic.lower()
    assert {field.sensor for field in profile.fields} <= {*KINDS, "plan"}
    recorded = {message["topic"] for message in recording(path)["messages"]}
    beats = {beat.topic for beat in profile.beats}
    assert set(profile.topics) - beats <= recorded, "a topic without a recorded message"


PLACES = [
    "teslamate/cars/1/latitude", "teslamate/cars/1/location", "teslamate/cars/1/geofence",
    "teslamate/cars/1/active_route_destination", "telemetry/VIN/v/Location",
    "telemetry/VIN/v/LocatedAtHome", "telemetry/VIN/v/RouteLine", "telemetry/VIN/v/GpsHeading",
    "ovms/joe/EV1/metric/v/p/latitude", "ovms/joe/EV1/metric/v/p/speed", "car/lat", "car/lon",
    "home/device_tracker/car", "telemetry/VIN/v/DestinationName", "car/Trip",
]  # fmt: skip


@pytest.mark.parametrize("topic", PLACES)
def test_a_map_with_a_topic_that_tells_a_place_is_refused(topic: str) -> None:
    with pytest.raises(ValueError, match="location data"):
        Mapped(topic=topic, sensor="range_km")


@pytest.mark.parametrize("topic", ["#", "car/#", "car/+/soc", "+/soc"])
def test_a_map_with_a_wildcard_is_refused(topic: str) -> None:
    with pytest.raises(ValueError, match="wildcard"):
        Mapped(topic=topic, sensor="state_of_charge_pct")


def test_a_base_or_a_car_cannot_smuggle_a_wildcard_in() -> None:
    for config in (
        {"profile": "teslamate", "base": "teslamate/#"},
        {"profile": "teslamate", "car": "+"},
        {"profile": "fleet-telemetry", "car": "#"},
        {"profile": "ovms", "car": "+/+"},
        {"profile": "evcc", "car": "1/#"},
        {"profile": "openevse", "announce": "openevse/announce/#"},
    ):
        with pytest.raises(msgspec.ValidationError, match=r"wildcard|car has to be"):
            source(config)


@pytest.mark.parametrize(
    ("config", "says"),
    [
        ({"profile": "fleet-telemetry"}, "VIN"),
        ({"profile": "openevse"}, "announcement topic"),
        ({"profile": "custom"}, "at least one"),
        ({"profile": "nothing"}, "nothing"),
        ({"profile": "evcc", "speed": 1}, "unknown field"),
        ({"profile": "evcc", "port": 0}, ">= 1"),
        ({"profile": "evcc", "password_file": "x"}, "needs user"),
        ({"profile": "evcc", "ca_file": "x"}, "tls = true"),
        ({"profile": "custom", "map": [{"topic": "a", "sensor": "b"}]}, "no sensor 'b'"),
        (
            {"profile": "custom", "map": [{"topic": "a", "sensor": "range_km", "unit": "W"}]},
            "does not support the unit 'W'",
        ),
        (
            {"profile": "custom", "map": [{"topic": "a", "sensor": "range_km", "pointer": "/lat"}]},
            "location data",
        ),
    ],
)
def test_a_source_that_cannot_be_is_refused_in_words(config: dict[str, Any], says: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=says):
        source(config)


def test_a_map_of_ones_own_reads_units_words_and_json(
    broker: Mosquitto, publisher: Callable[..., Publisher]
) -> None:
    telemetry = MqttTelemetry(
        source(
            {
                "profile": "custom",
                "map": [
                    {"topic": "car/a", "sensor": "range_km", "unit": "mi"},
                    {"topic": "car/b", "sensor": "cabin_celsius", "unit": "°F"},
                    {"topic": "car/b", "sensor": "outside_celsius", "scale": 0.1, "offset": -5},
                    {"topic": "car/c", "sensor": "is_on_battery", "invert": True},
                    {
                        "topic": "car/d",
                        "sensor": "is_in_park",
                        "true_words": ["parked"],
                        "false_words": ["moving"],
                        "pointer": "/gear/0/is",
                    },
                    {"topic": "car/e", "sensor": "price_per_kwh", "unit": "ct/kWh"},
                    {"topic": "car/f", "sensor": "grid_power_w", "unit": "kW", "invert": True},
                ],
                "heartbeat": {
                    "topic": "car/beat",
                    "words": ["OK"],
                    "vouches_for": ["car", "house"],
                },
            },
            broker.port,
        )
    )
    device = publisher()

    @guarded()
    async def listens() -> None:
        heard = Heard()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, heard)
            await connected(telemetry)
            for topic, payload in (
                ("car/a", "100"), ("car/b", "68"), ("car/c", "on"),
                ("car/d", '{"gear":[{"is":"parked"}]}'), ("car/e", "28.5"), ("car/f", "-2"),
                ("car/beat", "bad"), ("car/beat", "ok"),
            ):  # fmt: skip
                await trio.to_thread.run_sync(device.publish, topic, payload)
            await heard.until(lambda: heard.alive_count["house"])
            nursery.cancel_scope.cancel()
        assert heard.alive_count["car"] == 1
        assert heard.values == pytest.approx(
            {
                "range_km": 160.9344, "cabin_celsius": 20.0, "outside_celsius": 1.8,
                "is_on_battery": False, "is_in_park": True, "price_per_kwh": 0.285,
                "grid_power_w": 2000.0,
            }
        )  # fmt: skip

    listens()


def test_evcc_tells_the_next_departure_and_that_there_is_none(
    broker: Mosquitto, publisher: Callable[..., Publisher]
) -> None:
    telemetry = MqttTelemetry(source({"profile": "evcc"}, broker.port))
    device = publisher()

    @guarded()
    async def listens() -> None:
        heard = Heard()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, heard)
            await connected(telemetry)
            topic = "evcc/loadpoints/1/effectivePlanTime"
            for count, payload in enumerate(
                ["1767247200", "2026-01-01T07:00:00+01:00", "", "soon"]
            ):
                await trio.to_thread.run_sync(device.publish, topic, payload)
                await heard.until(lambda count=count: len(heard.plans) > count)
            nursery.cancel_scope.cancel()
        first, second, third, fourth = heard.plans
        assert first is not None
        assert first.departs_ms == 1_767_247_200_000
        assert second is not None
        assert second.departs_ms == 1_767_247_200_000
        assert third is None
        assert fourth is None

    listens()
