"""Test the liveness of MQTT sources: retained messages, last wills, reconnection and TLS."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from p2pfleet.adapters.telemetry import mqtt
from p2pfleet.adapters.telemetry.mqtt import MqttTelemetry
from tests.sandbox.guarded import guarded
from tests.support.node.telemetry import connected, source
from tests.support.waiting import until

from . import certificates
from .heard import Heard, Publisher
from .mosquitto import Mosquitto, password_line

TESLAMATE = "teslamate/cars/1/"
OVMS = "ovms/joe/EV1/metric/"
WILL = (OVMS + "s/v3/connected", "no")

Make = Callable[..., Publisher]


@asynccontextmanager
async def listening(
    config: dict[str, Any], port: int
) -> AsyncIterator[tuple[MqttTelemetry, Heard]]:
    telemetry, heard = MqttTelemetry(source(config, port)), Heard()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(telemetry.run, heard)
        await connected(telemetry)
        yield telemetry, heard
        nursery.cancel_scope.cancel()


async def send(device: Publisher, topic: str, payload: str, *, retain: bool = False) -> None:
    await trio.to_thread.run_sync(lambda: device.publish(topic, payload, retain=retain))


async def trouble(telemetry: MqttTelemetry, words: str) -> None:
    with trio.fail_after(10):
        await until(lambda: words in telemetry.state.trouble, 0.005)


def test_what_the_broker_kept_is_not_fresh_and_no_sign_of_life(
    broker: Mosquitto, publisher: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = publisher()
    device.publish(TESLAMATE + "battery_level", "81", retain=True)
    device.publish(TESLAMATE + "healthy", "true", retain=True)

    @guarded()
    async def listens() -> None:
        async with listening({"profile": "teslamate"}, broker.port) as (telemetry, heard):
            await heard.until(lambda: "state_of_charge_pct" in heard.values)
            await send(device, TESLAMATE + "inside_temp", "20")
            await heard.until(lambda: "cabin_celsius" in heard.values)

            assert heard.values["state_of_charge_pct"] == 81
            assert heard.fresh == {"state_of_charge_pct": False, "cabin_celsius": True}
            assert heard.alive_count["car"] == 0

            await send(device, TESLAMATE + "healthy", "false")
            await send(device, TESLAMATE + "healthy", "true", retain=True)
            await heard.until(lambda: heard.alive_count["car"])
            assert heard.alive_count == {"car": 1, "house": 0, "machine": 0}

            assert telemetry.state.trouble == ""
            monkeypatch.setattr(mqtt, "QUIET_S", -1.0)
            assert "silent" in telemetry.state.trouble
            assert telemetry.state.advice

    listens()


def test_a_last_will_ends_the_signs_of_life(
    broker: Mosquitto, publisher: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mqtt, "PRESENCE_S", 0.05)
    device = publisher(will=WILL)
    device.publish(WILL[0], "yes", retain=True)
    device.publish(OVMS + "v/b/soc", "70", retain=True)

    @guarded()
    async def listens() -> None:
        config = {"profile": "ovms", "car": "joe/EV1", "keepalive_s": 1}
        async with listening(config, broker.port) as (telemetry, heard):
            await heard.until(lambda: "state_of_charge_pct" in heard.values)
            await trio.sleep(0.3)  # As long as several rounds; what was kept proves nothing.
            assert heard.alive_count["car"] == 0

            await send(device, OVMS + "v/e/parktime", "60")
            await heard.until(lambda: heard.alive_count["car"])

            device.vanish()
            await trouble(telemetry, "not connected")
            assert telemetry.state.connected
            await send(await trio.to_thread.run_sync(publisher), OVMS + "v/b/soc", "71")
            await heard.until(lambda: heard.values["state_of_charge_pct"] == 71)
            assert heard.alive_count["car"] == 1

    listens()


def test_evcc_refreshes_only_its_own_values_and_only_while_it_is_online(
    broker: Mosquitto, publisher: Make
) -> None:
    device = publisher()
    for topic, payload in (
        ("status", "online"), ("site/grid/power", "-900"), ("loadpoints/1/charging", "true"),
        ("loadpoints/1/vehicleSoc", "66"), ("loadpoints/1/connected", "true"),
    ):  # fmt: skip
        device.publish(f"evcc/{topic}", payload, retain=True)

    @guarded()
    async def listens() -> None:
        async with listening({"profile": "evcc"}, broker.port) as (_, heard):
            await heard.until(lambda: len(heard.values) == 3)
            assert not any(heard.fresh.values())

            await send(device, "evcc/loadpoints/1/connected", "true", retain=True)
            await heard.until(lambda: heard.fresh["is_charging"])
            assert heard.fresh == {
                "is_cable_connected": True, "is_charging": True, "grid_power_w": False
            }  # fmt: skip

            heard.said.clear()
            await send(device, "evcc/status", "offline", retain=True)
            await send(device, "evcc/loadpoints/1/connected", "false")
            await heard.until(lambda: heard.values["is_cable_connected"] is False)
            assert heard.said == [("is_cable_connected", False, True)]
            assert not any(heard.alive_count.values())

    listens()


def test_a_tesla_that_lost_its_connection_gives_no_sign_of_life(
    broker: Mosquitto, publisher: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mqtt, "PRESENCE_S", 0.02)
    device = publisher()
    root = "telemetry/VIN1/"

    @guarded()
    async def listens() -> None:
        config = {"profile": "fleet-telemetry", "car": "VIN1"}
        async with listening(config, broker.port) as (_, heard):
            await send(device, root + "connectivity", '{"Status":"CONNECTED"}')
            await heard.until(lambda: heard.alive_count["car"] == 1)
            await send(device, root + "v/Soc", "70")
            await heard.until(lambda: heard.alive_count["car"] == 2)
            await send(device, root + "connectivity", '{"Status":"DISCONNECTED"}')
            await heard.until(lambda: heard.values["is_awake"] is False)
            await trio.sleep(0.2)
            assert heard.alive_count["car"] == 2

    listens()


def test_a_broker_that_is_killed_and_comes_back_is_heard_again_within_two_seconds(
    broker: Mosquitto, publisher: Make, latency
) -> None:
    first = publisher()

    @guarded(40)
    async def listens() -> None:
        async with listening({"profile": "teslamate"}, broker.port) as (telemetry, heard):
            await send(first, TESLAMATE + "battery_level", "60")
            await heard.until(lambda: heard.values.get("state_of_charge_pct") == 60)

            first.close()
            await trio.to_thread.run_sync(broker.stop)
            began = trio.current_time()
            await until(lambda: not telemetry.state.connected, 0.005)
            latency(trio.current_time() - began, 2)
            assert "127.0.0.1" in telemetry.state.trouble
            assert telemetry.state.advice
            told, alive = len(heard.said), dict(heard.alive_count)
            await trouble(telemetry, "cannot be reached")
            assert len(heard.said) == told
            assert heard.alive_count == alive

            await trio.to_thread.run_sync(broker.start)
            began = trio.current_time()
            await connected(telemetry)
            latency(trio.current_time() - began, 4)
            second = await trio.to_thread.run_sync(Publisher, broker.port)
            try:
                await send(second, TESLAMATE + "battery_level", "59")
                await heard.until(lambda: heard.values.get("state_of_charge_pct") == 59)
            finally:
                await trio.to_thread.run_sync(second.close)

    listens()


def test_many_messages_at_once_end_with_the_newest_of_each(
    broker: Mosquitto, publisher: Make
) -> None:
    device = publisher()

    @guarded()
    async def listens() -> None:
        async with listening({"profile": "teslamate"}, broker.port) as (_, heard):
            for number in range(500):
                device._client.publish(TESLAMATE + "battery_level", str(number / 10), qos=0)
            await send(device, TESLAMATE + "battery_level", "99")
            await heard.until(lambda: heard.values.get("state_of_charge_pct") == 99)

    listens()


def test_what_is_too_long_or_no_text_is_unknown(broker: Mosquitto, publisher: Make) -> None:
    device = publisher()
    hostile: list[bytes] = [
        b"9" * 5000, b"\xff\xfe", b"NaN", b"Infinity", b"1e999", b"{" * 2000, b'{"value":' * 400,
        b"[1]", b'{"value":[1]}', b"0x10", b"1_0", "１２".encode(), b"--5", b"1" * 33,
    ]  # fmt: skip

    @guarded()
    async def listens() -> None:
        async with listening({"profile": "teslamate"}, broker.port) as (_, heard):
            for payload in hostile:
                await send(device, TESLAMATE + "battery_level", "50")
                await heard.until(lambda: heard.values.get("state_of_charge_pct") == 50)
                sent = lambda payload=payload: device.publish(TESLAMATE + "battery_level", payload)  # noqa: E731
                await trio.to_thread.run_sync(sent)
                await heard.until(lambda: heard.values["state_of_charge_pct"] is None)

    listens()


def test_a_packet_without_end_is_not_read() -> None:
    """A broker that answers as it should, and then announces a message of 256 MB."""
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    closed, listened = threading.Event(), threading.Event()

    def hostile() -> None:
        one, _ = listener.accept()
        with one:
            one.settimeout(10)
            one.recv(4096)
            one.sendall(b"\x20\x02\x00\x00")
            request = one.recv(4096)
            count = request.count(b"teslamate/")
            # Its length has two bytes, and then comes the number to answer with.
            one.sendall(bytes([0x90, 2 + count]) + request[3:5] + b"\x01" * count)
            assert listened.wait(10)
            one.sendall(b"\x30\xff\xff\xff\x7f" + b"x" * 1024)
            one.settimeout(5)
            with contextlib.suppress(ConnectionError):
                # Its goodbye at most; whoever waited for the rest would say nothing, and time out.
                while one.recv(4096):
                    pass
            closed.set()

    thread = threading.Thread(target=hostile, daemon=True)
    thread.start()

    @guarded()
    async def listens() -> None:
        telemetry = MqttTelemetry(source({"profile": "teslamate", "retry_min_s": 60}, port))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, Heard())
            await connected(telemetry)
            listened.set()
            await trouble(telemetry, "lost")
            nursery.cancel_scope.cancel()

    listens()
    listener.close()
    thread.join(10)
    assert closed.is_set()


def test_a_broker_with_tls_and_a_password(tmp_path: Path, mosquitto_program: None) -> None:
    certificates.make(tmp_path)
    certificates.make(tmp_path, "client")
    (tmp_path / "users").write_text(password_line("joe", "let me in"))
    secret = tmp_path / "secret"
    secret.write_text("let me in\n")
    secret.chmod(0o600)
    wrong = tmp_path / "wrong"
    wrong.write_text("wrong")
    broker = Mosquitto(
        tmp_path,
        (
            f"cafile {tmp_path / 'client.pem'}",
            f"certfile {tmp_path / '127.0.0.1.pem'}",
            f"keyfile {tmp_path / '127.0.0.1.key'}",
            "require_certificate true",
            "allow_anonymous false",
            f"password_file {tmp_path / 'users'}",
        ),
    )
    broker.start()
    right: dict[str, Any] = {
        "profile": "teslamate",
        "tls": True,
        "ca_file": str(tmp_path / "127.0.0.1.pem"),
        "cert_file": str(tmp_path / "client.pem"),
        "key_file": str(tmp_path / "client.key"),
        "user": "joe",
        "password_file": str(secret),
    }

    async def fails(change: dict[str, Any], words: str) -> None:
        telemetry = MqttTelemetry(source({**right, **change}, broker.port))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, Heard())
            await trouble(telemetry, words)
            assert telemetry.state.advice
            nursery.cancel_scope.cancel()

    @guarded(40)
    async def listens() -> None:
        async with listening(right, broker.port) as (telemetry, _):
            assert telemetry.state.trouble == ""
            secret.chmod(0o644)
        async with listening(right, broker.port) as (telemetry, _):
            assert "Others can read" in telemetry.state.trouble
            assert "chmod 600" in telemetry.state.advice
        await fails({"password_file": str(wrong)}, "refused the connection")
        await fails({"password_file": str(tmp_path / "none")}, "cannot be read")
        await fails({"ca_file": str(tmp_path / "client.pem")}, "is not trusted")
        await fails({"ca_file": str(tmp_path / "users")}, "TLS for the broker cannot be set up")

    try:
        listens()
    finally:
        broker.stop()


def test_a_node_that_stops_does_not_wait_for_a_broker_that_says_nothing(
    monkeypatch: pytest.MonkeyPatch, latency
) -> None:
    # Whoever waited for these timeouts would hang.
    for name in ("CONNECT_S", "ANSWER_S"):
        monkeypatch.setattr(f"p2pfleet.adapters.telemetry.broker.{name}", 100.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:

        @guarded()
        async def stops(tls: bool) -> None:
            config = {"profile": "teslamate", "tls": tls}
            telemetry = MqttTelemetry(source(config, silent.getsockname()[1]))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(telemetry.run, Heard())
                one, _ = await trio.to_thread.run_sync(silent.accept)
                with one:
                    await trio.to_thread.run_sync(one.recv, 1)
                    nursery.cancel_scope.cancel()
                    began = trio.current_time()
            latency(trio.current_time() - began, 2)
            assert not telemetry.state.connected

        stops(tls=False)
        stops(tls=True)
