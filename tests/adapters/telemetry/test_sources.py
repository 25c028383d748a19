"""Test the documented configuration of telemetry sources, and their lazy imports."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2pfleet.adapters.telemetry.conversions import conversion, dimension
from p2pfleet.adapters.telemetry.home_assistant import HomeAssistantSource
from p2pfleet.adapters.telemetry.home_assistant_discovery import Discovery
from p2pfleet.adapters.telemetry.machine import MachineSource
from p2pfleet.adapters.telemetry.mqtt import MqttSource
from p2pfleet.adapters.telemetry.tariffs import (
    EvccTariffSource,
    OctopusSource,
    TibberSource,
    UkCarbonSource,
    WeekSource,
)
from p2pfleet.core.model.energy import KINDS

CHECKOUT = Path(__file__).parents[3]
PAGE = (CHECKOUT / "docs" / "volunteering" / "telemetry.md").read_text()
FIELDS = (CHECKOUT / "nodes" / "vehicle" / "sources.md").read_text()
SOURCES = (
    MqttSource
    | HomeAssistantSource
    | MachineSource
    | EvccTariffSource
    | UkCarbonSource
    | OctopusSource
    | TibberSource
    | WeekSource
)


def examples() -> list[dict[str, Any]]:
    """The TOML of the page for owners."""
    blocks = [part.split("```", 1)[0] for part in PAGE.split("```toml\n")[1:]]
    return [tomllib.loads(block) for block in blocks]


def test_every_example_of_the_page_for_owners_is_a_source() -> None:
    found: list[Any] = []
    for example in examples():
        assert set(example) <= {"telemetry", "home_assistant"}
        found += msgspec.convert(example.get("telemetry", []), list[SOURCES])  # type: ignore[valid-type]
        if "home_assistant" in example:
            assert msgspec.convert(example["home_assistant"], Discovery)

    profiles = {one.profile for one in found if isinstance(one, MqttSource)}
    assert profiles == {"teslamate", "fleet-telemetry", "ovms", "evcc", "openevse", "custom"}
    kinds = {type(one) for one in found}
    assert kinds == set(SOURCES.__args__)


def test_the_page_for_owners_names_every_topic() -> None:
    from p2pfleet.adapters.telemetry.mqtt import profile_of

    examples_of = [one for example in examples() for one in example.get("telemetry", [])]
    for config in examples_of:
        if config["kind"] == "mqtt" and config["profile"] != "custom":
            source = msgspec.convert(config, MqttSource)
            for topic in profile_of(source).topics:
                name = topic.rsplit("/", 1)[-1]
                assert f"{name}`" in FIELDS, topic


@pytest.mark.parametrize("sensor", sorted(KINDS))
def test_every_sensor_has_a_unit_of_its_own(sensor: str) -> None:
    assert conversion(sensor, "") == (1.0, 0.0)
    assert bool(dimension(sensor)) != sensor.startswith("is_")


def test_a_node_that_listens_to_no_broker_and_no_service_imports_neither_library() -> None:
    modules = [
        path.relative_to(CHECKOUT).with_suffix("").as_posix().replace("/", ".")
        for path in (CHECKOUT / "p2pfleet" / "adapters" / "telemetry").rglob("*.py")
        if path.name != "__init__.py"
    ]
    code = (
        f"import importlib, sys\nfor name in {modules!r}: importlib.import_module(name)\n"
        "print(sorted({'paho', 'httpx', 'dns'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True,
        cwd=CHECKOUT,
    )  # fmt: skip
    assert done.stdout.strip() == "[]"
