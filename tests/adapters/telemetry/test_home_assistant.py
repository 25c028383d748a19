"""Home Assistant: sensors in from a service on loopback, and a device out through a real broker."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from p2pfleet.adapters.telemetry.home_assistant import (
    HomeAssistantSource,
    HomeAssistantTelemetry,
)
from p2pfleet.adapters.telemetry.home_assistant_discovery import (
    Discovery,
    HomeAssistantDevice,
    NodeFigures,
    random_device_id,
)
from tests.sandbox.guarded import guarded
from tests.support.waiting import until

from .heard import Heard, Publisher
from .local_service import serving
from .mosquitto import Mosquitto


def source(url: str, token: Path, entities: list[dict[str, Any]]) -> HomeAssistantSource:
    config = {
        "kind": "home-assistant",
        "url": url,
        "token_file": str(token),
        "entities": entities,
        "every_s": 0.05,
    }
    return msgspec.convert(config, HomeAssistantSource)


@pytest.fixture
def token(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.write_text("abc.def\n")
    path.chmod(0o600)
    return path


def entity(state: str, unit: str | None = None, age_s: float = 0) -> bytes:
    moment = (datetime.now(UTC) - timedelta(seconds=age_s)).isoformat()
    attributes = {"unit_of_measurement": unit, "friendly_name": "x", "latitude": 1.0}
    whole = {"state": state, "attributes": attributes, "last_reported": moment}
    return json.dumps(whole).encode()


def test_entities_become_sensors_by_their_own_unit(token: Path) -> None:
    states = {
        "sensor.soc": entity("71.5", "%"),
        "sensor.grid": entity("-1.5", "kW"),
        "sensor.cabin": entity("68", "°F"),
        "binary_sensor.plug": entity("on"),
        "binary_sensor.awake": entity("unavailable"),
        "sensor.range": entity("unknown", "km"),
        "sensor.price": entity("28", "ct/kWh"),
    }

    def answer(path: str, headers: dict[str, str], body: bytes) -> tuple[int, bytes]:
        if headers.get("authorization") != "Bearer abc.def":
            return 401, b""
        name = path.removeprefix("/api/states/")
        return (200, states[name]) if name in states else (404, b"")

    sensors = {
        "sensor.soc": "state_of_charge_pct", "sensor.grid": "grid_power_w",
        "sensor.cabin": "cabin_celsius", "binary_sensor.plug": "is_cable_connected",
        "binary_sensor.awake": "is_awake", "sensor.range": "range_km",
        "sensor.price": "price_per_kwh",
    }  # fmt: skip
    entities = [{"entity": name, "sensor": sensor} for name, sensor in sensors.items()]

    @guarded()
    async def main() -> None:
        heard = Heard()
        with serving(answer) as service:
            telemetry = HomeAssistantTelemetry(source(service.url, token, entities))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(telemetry.run, heard)
                await heard.until(lambda: len(heard.said) >= 14)
                states["sensor.soc"] = entity("70", "%")
                await heard.until(lambda: heard.values["state_of_charge_pct"] == 70)
                assert telemetry.state.connected
                assert telemetry.state.trouble == ""

                states["sensor.soc"] = entity("70", "W")
                await heard.until(lambda: heard.values["state_of_charge_pct"] is None)
                await until(lambda: "does not support the unit 'W'" in telemetry.state.trouble)

                del states["sensor.soc"]
                await until(lambda: "has no sensor.soc" in telemetry.state.trouble)
                states["sensor.cabin"] = entity("77", "°F")
                await heard.until(lambda: heard.values["cabin_celsius"] == 25)
                states["sensor.cabin"] = entity("68", "°F")
                await heard.until(lambda: heard.values["cabin_celsius"] == 20)

                await trio.to_thread.run_sync(token.write_text, "wrong")
                await until(lambda: "does not accept the token" in telemetry.state.trouble)
                assert not telemetry.state.connected
                nursery.cancel_scope.cancel()
            assert all(path.startswith("/api/states/") for path in service.asked)
        assert heard.values == pytest.approx(
            {
                "state_of_charge_pct": None, "grid_power_w": -1500.0, "cabin_celsius": 20.0,
                "is_cable_connected": True, "is_awake": None, "range_km": None,
                "price_per_kwh": 0.28,
            }
        )  # fmt: skip

    main()


@pytest.mark.parametrize(
    ("template", "trouble", "advice"),
    [
        ((200, b"29.5"), "", ""),
        ((200, b"3600.2"), "sensor.soc was last reported 1 h ago", "max_age_s"),
        ((401, b""), "sensor.soc last changed 18 h ago", "administrator"),
    ],
    ids=["reported again", "really old", "no administrator"],
)
def test_a_steady_value_counts_by_its_true_age_and_an_old_one_is_named(
    token: Path, template: tuple[int, bytes], trouble: str, advice: str
) -> None:
    """``/api/states`` serves a cached ``last_reported``; a template reads the live one."""

    def answer(path: str, headers: dict[str, str], body: bytes) -> tuple[int, bytes]:
        if path == "/api/template":
            assert "states['sensor.soc'].last_reported" in json.loads(body)["template"]
            return template
        return 200, entity("80", "%", age_s=18 * 3600)

    @guarded()
    async def main() -> None:
        heard = Heard()
        entities = [{"entity": "sensor.soc", "sensor": "state_of_charge_pct"}]
        with serving(answer) as service:
            telemetry = HomeAssistantTelemetry(source(service.url, token, entities))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(telemetry.run, heard)
                await until(lambda: service.asked.count("/api/states/sensor.soc") >= 3)
                assert trouble in telemetry.state.trouble
                assert advice in telemetry.state.advice
                nursery.cancel_scope.cancel()
        assert heard.values == ({} if trouble else {"state_of_charge_pct": 80})
        assert (service.asked.count("/api/template") == 1) == (template[0] == 401)

    main()


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"entity": "device_tracker.car"}, "location data"),
        ({"entity": "sensor.car_latitude"}, "location data"),
        ({"entity": "zone.home"}, "location data"),
        ({"entity": "sensor.x/../../config"}, "is not an entity"),
        ({"sensor": "location"}, "no sensor"),
    ],
)
def test_an_entity_that_cannot_be_is_refused_in_words(
    change: dict[str, str], words: str, token: Path
) -> None:
    one = {"entity": "sensor.soc", "sensor": "state_of_charge_pct", **change}
    with pytest.raises(msgspec.ValidationError, match=words):
        source("http://127.0.0.1", token, [one])


class House:
    """A subscriber that stands for Home Assistant: the newest message of each topic."""

    def __init__(self, port: int) -> None:
        self.messages: dict[str, str] = {}
        self._client = Client(CallbackAPIVersion.VERSION2)
        self._client.on_message = self._message
        self._client.connect("127.0.0.1", port)
        self._client.subscribe([("homeassistant/#", 1), ("p2pfleet/#", 1)])
        self._client.loop_start()

    def _message(self, client: Any, data: Any, message: Any) -> None:
        self.messages[message.topic] = message.payload.decode()

    def close(self) -> None:
        self._client.disconnect()
        self._client.loop_stop()


def test_a_node_appears_as_a_device_with_a_switch_that_comes_back(
    broker: Mosquitto, monkeypatch: pytest.MonkeyPatch, latency
) -> None:
    house, button = House(broker.port), Publisher(broker.port)
    device_id = random_device_id()
    button.publish(f"p2pfleet/{device_id}/allow/set", "OFF", retain=True)
    wanted: list[bool] = []
    device = HomeAssistantDevice(
        Discovery(port=broker.port, retry_min_s=0.05), device_id, "1.2.3", wanted.append
    )
    figures = NodeFigures(
        allows_compute=True, action="pause", reason="paused: battery 58 %", power_w=12.34,
        energy_kwh=1.23456, units=7,
    )  # fmt: skip
    root = f"p2pfleet/{device_id}"

    @guarded(30)
    async def main() -> None:
        device.tell(figures)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(device.run)
            await until(lambda: f"{root}/state" in house.messages)
            await until(lambda: house.messages.get(f"{root}/available") == "online")
            assert json.loads(house.messages[f"{root}/state"]) == {
                "allow": "ON", "action": "pause", "reason": "paused: battery 58 %", "power": 12.3,
                "energy": 1.235, "units": 7,
            }  # fmt: skip
            described = json.loads(house.messages[f"homeassistant/device/{device_id}/config"])
            parts = described["components"]
            assert set(parts) == {"allow", "action", "reason", "power", "energy", "units"}
            assert parts["allow"]["command_topic"] == f"{root}/allow/set"
            assert described["availability_topic"] == f"{root}/available"
            assert described["state_topic"] == f"{root}/state"

            assert wanted == [], "a command that was kept is none"
            topic = f"{root}/allow/set"
            for payload in ("OFF", "nonsense", "ON"):
                await trio.to_thread.run_sync(button.publish, topic, payload)
            await until(lambda: wanted[-1:] == [True])

            began = time.monotonic()
            device.tell(msgspec.structs.replace(figures, action="run", reason="running"))
            await until(lambda: "running" in house.messages[f"{root}/state"])
            latency(time.monotonic() - began, 2)
            nursery.cancel_scope.cancel()
        await until(lambda: house.messages[f"{root}/available"] == "offline")

    try:
        main()
    finally:
        house.close()
        button.close()


def test_a_random_device_id_tells_nothing() -> None:
    assert len({random_device_id() for _ in range(50)}) == 50
    with pytest.raises(ValueError, match="letters, digits"):
        Discovery(device="../x")
