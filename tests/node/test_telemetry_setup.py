"""Sections of node.toml become sources; what nobody will ever tell is named; the house is told."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion

from p2pfleet.adapters.meter import open_meter
from p2pfleet.adapters.store import PolicyStateFile, SqliteStore
from p2pfleet.adapters.telemetry.home_assistant_discovery import Discovery
from p2pfleet.adapters.telemetry.machine import MachineTelemetry
from p2pfleet.adapters.telemetry.replay import Replay
from p2pfleet.config.network_file import save_network
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.config.toml_file import ConfigError
from p2pfleet.core.model.energy import Preferences
from p2pfleet.core.model.metering import MeterConfig
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.telemetry_setup import OpenSources, read_sources, run_home_assistant, unheard
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.power.controller import PowerController
from p2pfleet.runtime.power.metering import Metering
from tests.adapters.telemetry.conftest import broker, mosquitto_program
from tests.adapters.telemetry.mosquitto import Mosquitto
from tests.support.waiting import until

__all__ = ["broker", "mosquitto_program"]

TESLA = """
[[telemetry]]
kind = "mqtt"
profile = "teslamate"
car = "1"
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    save_network(tmp_path / "network.toml", NetworkFile(NetworkParameters("orchard", testnet=True)))
    return tmp_path


@pytest.fixture
def metering(tmp_path: Path) -> Iterator[Metering]:
    store = SqliteStore.open(tmp_path / "node.sqlite")
    yield Metering(open_meter(), store.energy, MeterConfig(), SystemClock())
    store.close()


def configured(folder: Path, text: str) -> NodeConfig:
    (folder / "node.toml").write_text(text, encoding="utf-8")
    return load_config(None, data_dir=folder, read_sections=read_sources)


def opened(config: NodeConfig, metering: Metering) -> OpenSources:
    return OpenSources(config, SystemClock(), metering, lambda: 5_000_000)


def test_every_wrong_section_is_named_by_its_number(folder: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        configured(
            folder,
            '[[telemetry]]\nkind = "mqtt"\nprofile = "tesla"\n'
            '[[telemetry]]\nkind = "crystal ball"\n[home_assistant]\nfoo = 1\n',
        )
    places = [mistake.partition(": ")[0] for mistake in caught.value.mistakes]
    assert places[1].startswith("line 5, ")
    assert [place.rpartition(" ")[2] for place in places] == [
        "telemetry.1.profile", "telemetry.2.kind", "home_assistant.foo",
    ]  # fmt: skip


def test_files_are_named_relative_to_the_configuration(folder: Path) -> None:
    text = TESLA + 'user = "joe"\npassword_file = "secret"\n'
    [source] = configured(folder, text).sources
    assert source.password_file == str(folder / "secret")


def test_a_replay_stands_alone_and_brings_its_clock(folder: Path, metering: Metering) -> None:
    day = folder / "day.jsonl"
    day.write_text('{"utc_ms": 1767571200000, "is_in_park": true}\n')
    replay = '[[telemetry]]\nkind = "replay"\nfile = "day.jsonl"\nrate = 60.0\n'
    with pytest.raises(ConfigError, match="must be the only source"):
        configured(folder, replay + TESLA)
    found = opened(configured(folder, replay), metering)
    assert found.rate == 60
    assert found.clock.wall_ms() == 1767571200000
    assert [type(one) for one in found.telemetry] == [Replay]


def test_this_machine_is_asked_without_a_section_if_a_preference_needs_it(
    folder: Path, metering: Metering
) -> None:
    assert opened(configured(folder, "slots = 1\n"), metering).telemetry == []
    at_home = opened(configured(folder, '[energy]\nbased_on = "home"\n'), metering).telemetry
    assert [type(one) for one in at_home] == [MachineTelemetry]
    assert unheard(configured(folder, '[energy]\nbased_on = "home"\n')) == []


def test_what_no_source_tells_is_named_with_its_preference(folder: Path) -> None:
    vehicle = '[energy]\nbased_on = "vehicle"\n'
    [bare] = unheard(configured(folder, vehicle))
    assert "p2pfleet telemetry setup" in bare
    evcc = unheard(configured(folder, vehicle + TESLA.replace("teslamate", "evcc")))
    assert any("energy.never_wake_vehicle needs is_awake" in one for one in evcc)
    [left] = unheard(configured(folder, vehicle + TESLA))
    assert "energy.max_battery_celsius needs battery_celsius" in left
    assert unheard(configured(folder, vehicle + "max_battery_celsius = false\n" + TESLA)) == []


async def _house(folder: Path, port: int, metering: Metering) -> dict[str, Any]:
    """Move the switch in the house, and see what becomes of it there and here."""
    seen: dict[str, Any] = {}

    def message(client: Client, data: object, message: MQTTMessage) -> None:
        if message.topic.endswith("/state"):
            seen["state"] = json.loads(message.payload)
            seen["root"] = message.topic.removesuffix("/state")

    client = Client(CallbackAPIVersion.VERSION2)
    client.on_message = message
    client.connect("127.0.0.1", port)
    client.subscribe("p2pfleet/#")
    client.loop_start()

    class Hands:
        def act(self, effect: object) -> None: ...
        def set_share(self, percent: int) -> None: ...

    async def tell(event: object) -> None: ...

    controller = PowerController(
        Preferences(), (), SystemClock(), actuator=Hands(), tell=tell, units=lambda: 0,
        store=PolicyStateFile(folder),
    )  # fmt: skip

    try:
        await controller.load()
        async with trio.open_nursery() as nursery:
            await nursery.start(controller.run)
            nursery.start_soon(
                run_home_assistant, Discovery(port=port), folder, controller, metering, lambda: 7
            )
            await until(lambda: seen.get("state", {}).get("units") == 7)
            # What the broker kept of an earlier node may come before this one is connected.
            await until(lambda: any(source.connected for source in controller.sources))
            client.publish(f"{seen['root']}/allow/set", "OFF")
            await until(lambda: controller.order.kind == "pause")
            await until(lambda: "you asked for it" in str(seen["state"]))
            client.publish(f"{seen['root']}/allow/set", "ON")
            await until(lambda: controller.order.kind == "auto")
            nursery.cancel_scope.cancel()
    finally:
        client.disconnect()
        client.loop_stop()
    return seen


def test_the_switch_in_the_house_pauses_and_resumes_and_its_name_is_kept(
    tmp_path: Path, broker: Mosquitto, metering: Metering
) -> None:
    first = trio.run(_house, tmp_path, broker.port, metering)["root"]
    again = trio.run(_house, tmp_path, broker.port, metering)["root"]
    assert first == again


@pytest.mark.parametrize("machine", ["", '[[telemetry]]\nkind = "machine"\n'])
@pytest.mark.parametrize("sensor", ["cpu_celsius", "cabin_celsius"])
def test_a_machine_without_a_sensor_leaves_it_to_the_source_that_has_it(
    folder, metering, monkeypatch, machine, sensor
):
    monkeypatch.setattr("p2pfleet.adapters.telemetry.machine.cpu_heat", lambda *_: None)
    text = (
        f'[energy]\nmax_cpu_celsius = 85\n{machine}[[telemetry]]\nkind = "mqtt"\n'
        f'profile = "custom"\n[[telemetry.map]]\ntopic = "heat"\nsensor = "{sensor}"\n'
    )
    sources = opened(configured(folder, text), metering).telemetry
    (own,) = (one for one in sources if isinstance(one, MachineTelemetry))
    missing = sensor != "cpu_celsius"
    assert ("cpu_celsius" in own.look()) == missing
    assert ("CPU temperature" in own.state.trouble) == missing
