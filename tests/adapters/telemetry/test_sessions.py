"""Sessions of each source through a real broker into the real controller, on a stepped clock."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

from p2pfleet.adapters.store import PolicyStateFile
from p2pfleet.adapters.telemetry import mqtt
from p2pfleet.adapters.telemetry.broker import BrokerLink
from p2pfleet.core.model.energy import VEHICLE, Preferences
from p2pfleet.core.rules.energy.missing_sensors import lacking
from p2pfleet.runtime.power.controller import PowerController
from tests.support.node.telemetry import connected, source
from tests.support.runtime.power import MONDAY_MS, Node
from tests.support.waiting import until

from .devices import DEVICES, STEP_S, Device, Evcc, FleetTelemetry, OpenEvse, Ovms, TeslaMate
from .heard import Publisher
from .mosquitto import Mosquitto

MARK = "test/mark"
RESUME_S = 120
"""Up to a minute for the next heartbeat, and the dwell."""


def preferences_for(kind: type[Device]) -> Preferences:
    """The vehicle defaults, without those that ``config check`` advises to turn off."""
    told = {field.sensor for field in mqtt.profile_of(source(kind.config)).fields} - {"plan"}
    off = {
        name: False if getattr(VEHICLE, name) is True else None
        for name, _ in lacking(VEHICLE, told)
    }
    found = msgspec.structs.replace(VEHICLE, **off, session_kwh_cap=None)
    assert found.only_parked
    assert found.only_plugged
    assert found.min_soc_pct == 60
    return found


class Garage:
    """A device, a broker and a node's controller. Time passes only in ``wait``."""

    def __init__(self, kind: type[Device], broker: Mosquitto, folder: Path) -> None:
        self.broker, self.folder = broker, folder
        self.preferences = preferences_for(kind)
        self.now_ms = 2 * 10**9
        self.marked = trio.Event()
        self.dial()
        self.device: Any = kind(self.publish)
        self.device.connect()

    def dial(self) -> None:
        self.publisher = Publisher(self.broker.port)
        self.publisher._client.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def publish(self, topic: str, payload: str, retain: bool) -> None:
        self.publisher._client.publish(topic, payload, retain=retain)

    def monotonic_ms(self) -> int:
        return self.now_ms

    def wall_ms(self) -> int:
        return MONDAY_MS + self.now_ms

    @asynccontextmanager
    async def node(self, **changes: Any) -> AsyncIterator[None]:
        self.telemetry = mqtt.MqttTelemetry(source(self.device.config, self.broker.port))
        node = Node()
        self.controller = PowerController(
            msgspec.structs.replace(self.preferences, **changes), [self.telemetry], self,
            actuator=node, tell=node.tell, units=lambda: 0, store=PolicyStateFile(self.folder),
        )  # fmt: skip
        async with trio.open_nursery() as nursery:
            await nursery.start(self.controller.run)
            await connected(self.telemetry)
            yield
            nursery.cancel_scope.cancel()

    async def wait(self, seconds: int, *, silent: bool = False) -> set[str]:
        """Let time pass; return the reason codes decided meanwhile."""
        codes = set()
        for _ in range(seconds // STEP_S):
            self.now_ms += STEP_S * 1000
            if not silent:
                self.device.tick()
            self.marked = trio.Event()
            self.publish(MARK, "x", False)  # the broker keeps the order of one client's messages
            await self.marked.wait()
            self.telemetry._hearing.present()  # the broker answers its pings
            self.controller.mark_dirty()
            await self.controller.decided.wait()
            codes.add(self.code)
        return codes

    @property
    def code(self) -> str:
        return self.controller.decision.reason.code

    async def computes(self, within_s: int = RESUME_S) -> None:
        await self.wait(within_s)
        assert self.code == "free", self.controller.decision.sentence


Session = Callable[[type[Device], Callable[[Garage], Awaitable[None]]], None]


@pytest.fixture
def session(tmp_path: Path, mosquitto_program: None, monkeypatch: pytest.MonkeyPatch) -> Session:
    def run(kind: type[Device], body: Callable[[Garage], Awaitable[None]]) -> None:
        broker = Mosquitto(tmp_path, ("allow_anonymous true", "set_tcp_nodelay true"))
        broker.start()
        garage = Garage(kind, broker, tmp_path)

        def link(where: Any, handlers: dict[str, Any], **how: Any) -> BrokerLink:
            return BrokerLink(where, {**handlers, MARK: lambda *_: garage.marked.set()}, **how)

        monkeypatch.setattr(mqtt, "BrokerLink", link)
        monkeypatch.setattr(mqtt, "time", SimpleNamespace(monotonic=lambda: garage.now_ms / 1000))

        async def main() -> None:
            with trio.fail_after(300):
                await body(garage)

        try:
            trio.run(main)
        finally:
            garage.publisher.close()
            broker.stop()

    return run


def in_garage(*kinds: type[Device]) -> Callable[[Any], Any]:
    """Run an async test once for each kind of device."""

    def decorate(body: Callable[[Garage], Awaitable[None]]) -> Any:
        @pytest.mark.parametrize("kind", kinds, ids=lambda kind: kind.config["profile"])
        def test(session: Session, kind: type[Device]) -> None:
            session(kind, body)

        return test

    return decorate


@in_garage(*DEVICES)
async def test_a_parked_charging_car_computes_for_a_night(garage: Garage) -> None:
    async with garage.node():
        await garage.computes()
        assert await garage.wait(8 * 3600) == {"free"}
        garage.device.driving = True
        await garage.wait(STEP_S)
        assert garage.controller.decision.action == "pause"


@in_garage(*DEVICES)
async def test_a_silent_source_pauses_the_node_within_stale_after_s(garage: Garage) -> None:
    """The link is lost, but the broker has not noticed and sends no last will."""
    async with garage.node():
        await garage.computes()
        assert await garage.wait(90, silent=True) == {"free"}
        garage.now_ms += 10
        assert await garage.wait(45 * 60, silent=True) == {"stale"}
        assert "silent" in garage.controller.sources[0].trouble
        await garage.computes()


@in_garage(*DEVICES)
async def test_a_restarted_node_resumes_but_not_on_retained_messages_alone(garage: Garage) -> None:
    async with garage.node():
        await garage.computes()
    async with garage.node():
        assert await garage.wait(300, silent=True) <= {"stale", "unheard"}
        await garage.computes(RESUME_S + 300 * isinstance(garage.device, OpenEvse))


@in_garage(*DEVICES)
async def test_the_node_computes_after_the_source_restarts(garage: Garage) -> None:
    async with garage.node():
        await garage.computes()
        await garage.wait(180, silent=True)
        garage.device.connect()
        await garage.computes()


@in_garage(*DEVICES)
async def test_a_sleeping_car_pauses_the_node_with_one_steady_reason(garage: Garage) -> None:
    is_charger = isinstance(garage.device, Evcc | OpenEvse)
    async with garage.node():
        await garage.computes()
        garage.device.asleep = True
        await garage.wait(150)
        assert await garage.wait(3600) == {"stale" if is_charger else "asleep"}
        state = garage.controller.sources[0]
        if is_charger:
            assert "the battery charge" in garage.controller.decision.sentence
            assert "the battery charge" in state.trouble
            assert "Battery floor" in state.advice
        else:
            assert state.trouble == ""
        garage.device.asleep = False
        await garage.computes(RESUME_S + 300 * isinstance(garage.device, OpenEvse))


async def restart_broker(garage: Garage, meanwhile: Callable[[], None] = lambda: None) -> None:
    """Restart the broker without its retained messages; the node misses what happens meanwhile."""
    hearing = garage.telemetry._hearing
    garage.publisher.close()
    garage.broker.stop()
    meanwhile()
    garage.broker.start()
    await until(lambda: garage.telemetry._hearing is not hearing)
    await connected(garage.telemetry, within_s=60)
    garage.dial()


@in_garage(TeslaMate, Ovms, Evcc, OpenEvse)
async def test_the_node_computes_after_the_broker_restarts(garage: Garage) -> None:
    async with garage.node():
        await garage.computes()
        await restart_broker(garage)
        await garage.computes(RESUME_S + 300 * isinstance(garage.device, OpenEvse))


@in_garage(FleetTelemetry)
async def test_a_change_missed_during_an_outage_is_not_covered_by_a_heartbeat(
    garage: Garage,
) -> None:
    def drives_off() -> None:
        garage.device.driving = True
        garage.device.tick()

    async with garage.node():
        await garage.computes()
        await restart_broker(garage, drives_off)
        await garage.wait(60)
        assert await garage.wait(600) == {"unheard"}


@in_garage(FleetTelemetry)
async def test_without_retained_fields_a_restarted_node_names_the_setting(garage: Garage) -> None:
    garage.device.retains = False
    async with garage.node():
        await garage.computes()
    async with garage.node():
        assert await garage.wait(300) == {"unheard"}
        state = garage.controller.sources[0]
        assert "plugged in" in state.trouble
        assert '"retained": true' in state.advice
        garage.device._sent.clear()  # resend_interval_seconds on every field
        await garage.computes()


@in_garage(FleetTelemetry)
async def test_a_tesla_is_awake_until_its_last_connection_ends(garage: Garage) -> None:
    car = garage.device
    async with garage.node():
        await garage.computes()
        car.connectivity("wifi", "CONNECTED")
        car.connectivity(car.link, "DISCONNECTED")
        assert await garage.wait(STEP_S, silent=True) == {"free"}
        assert await garage.wait(600) == {"free"}
        car.connectivity("wifi", "DISCONNECTED")
        assert await garage.wait(STEP_S, silent=True) == {"asleep"}
        await garage.computes()  # data arrives, although its CONNECTED was lost


@in_garage(TeslaMate)
async def test_suspended_logging_is_sleep_and_no_fault(garage: Garage) -> None:
    async with garage.node():
        await garage.computes()
        garage.device.state = "suspended"
        assert await garage.wait(20 * 60 - RESUME_S) == {"asleep"}
        assert garage.controller.sources[0].trouble == ""
        await garage.wait(10 * 60, silent=True)
        assert garage.code == "stale"


@in_garage(TeslaMate)
async def test_suspended_logging_pauses_even_a_car_that_may_be_kept_awake(garage: Garage) -> None:
    async with garage.node(never_wake_vehicle=False):
        await garage.computes()
        garage.device.state = "suspended"
        await garage.wait(130)
        assert await garage.wait(600) == {"asleep"}


@in_garage(TeslaMate)
async def test_teslamates_heartbeat_does_not_cover_a_car_that_is_offline(garage: Garage) -> None:
    async with garage.node(never_wake_vehicle=False, pause_on_update=False):
        await garage.computes()
        garage.device.state = "offline"
        await garage.wait(120)
        assert await garage.wait(600) == {"asleep"}
        assert garage.controller.decision.action == "pause"


@in_garage(TeslaMate)
async def test_a_tesla_that_is_offline_sleeps_for_as_long_as_teslamate_says_so(
    garage: Garage,
) -> None:
    async with garage.node():
        await garage.computes()
        garage.device.state = "offline"
        assert await garage.wait(3600) == {"asleep"}
        assert [one["code"] for one in garage.controller.limits()] == ["asleep"]
        assert garage.controller.sources[0].trouble == ""
    async with garage.node():
        assert await garage.wait(3600) == {"asleep"}
        await garage.wait(30 * 60, silent=True)
        assert garage.code == "stale"
        garage.device.state = ""
        await garage.computes()


@in_garage(Ovms)
async def test_a_module_that_has_left_the_broker_is_out_of_reach(garage: Garage) -> None:
    async with garage.node():
        await garage.computes()
        garage.device.send({"s/v3/connected": "no"})
        assert await garage.wait(3600, silent=True) == {"asleep"}
    async with garage.node():
        assert await garage.wait(600, silent=True) == {"asleep"}
        await garage.computes()


@in_garage(*DEVICES)
async def test_a_drive_and_a_low_charge_each_give_their_own_reason(garage: Garage) -> None:
    is_charger = isinstance(garage.device, Evcc | OpenEvse)
    async with garage.node():
        await garage.computes()
        garage.device.driving = True
        assert await garage.wait(1800) == {"unplugged" if is_charger else "driving"}
        garage.device.driving, garage.device.soc = False, 40.0
        await garage.wait(STEP_S + 300 * isinstance(garage.device, OpenEvse))
        assert await garage.wait(600) == {"battery"}


@in_garage(Ovms)
async def test_an_open_charge_port_is_no_cable(garage: Garage) -> None:
    async with garage.node(never_wake_vehicle=False):
        await garage.computes()
        garage.device.send({"v/c/charging": "no", "v/c/pilot": "no", "v/d/cp": "yes"})
        assert await garage.wait(STEP_S, silent=True) == {"unplugged"}


@in_garage(Evcc)
async def test_evcc_going_on_does_not_cover_a_charger_or_meter_that_fails(garage: Garage) -> None:
    async with garage.node(max_price_per_kwh=0.3):
        for part, preference in (("charger", "pause_on_drive"), ("meter", "max_price_per_kwh")):
            await garage.computes()
            setattr(garage.device, f"{part}_fails", True)
            await garage.wait(150)
            assert (garage.code, garage.controller.decision.reason.preference) == (
                "stale",
                preference,
            )
            setattr(garage.device, f"{part}_fails", False)


@in_garage(OpenEvse)
async def test_a_forwarded_charge_does_not_outlast_a_drive(garage: Garage) -> None:
    async with garage.node():
        await garage.computes()
        garage.device.driving = True
        await garage.wait(600)
        for _ in range(10):  # charging again, but nobody tells the charger the charge
            garage.device.send({"state": 3, "vehicle": 1, "amp": 10_000})
            assert await garage.wait(STEP_S, silent=True) == {"stale"}
