"""An MQTT source for tests of telemetry."""

from __future__ import annotations

from typing import Any

import msgspec
import trio

from p2pfleet.adapters.telemetry.mqtt import MqttSource, MqttTelemetry
from tests.support.waiting import until


def source(config: dict[str, Any], port: int = 1883) -> MqttSource:
    whole = {"kind": "mqtt", "port": port, "retry_min_s": 0.05, **config}
    return msgspec.convert(whole, MqttSource)


async def connected(telemetry: MqttTelemetry, within_s: float = 15) -> None:
    with trio.fail_after(within_s):
        await until(lambda: telemetry.state.connected, 0.005)
