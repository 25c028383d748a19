"""This machine: folders that stand for what Linux tells, and once the machine itself."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import pytest
import trio

from p2pfleet.adapters.telemetry import power_supplies
from p2pfleet.adapters.telemetry.machine import MachineSource, MachineTelemetry, SystemPaths
from p2pfleet.adapters.telemetry.sensors import network
from p2pfleet.adapters.telemetry.sensors.heat import cpu_heat
from p2pfleet.adapters.telemetry.sensors.idle import HIDDEN_CONSOLE, IdleTime
from p2pfleet.adapters.telemetry.sensors.load import OthersLoad
from p2pfleet.core.model.energy import KINDS
from p2pfleet.system import cpu_time
from p2pfleet.system.cpu_time import own_cpu_s
from tests.sandbox.guarded import guarded

from .heard import Heard


def supply(folder: Path, name: str, **files: object) -> None:
    (folder / name).mkdir(parents=True)
    for file, content in files.items():
        (folder / name / file).write_text(f"{content}\n")


def program(path: Path, lines: str) -> str:
    path.write_text(f"#!/bin/sh\n{lines}\n")
    path.chmod(0o755)
    return str(path)


def test_a_laptop_on_its_battery(tmp_path: Path) -> None:
    supply(tmp_path, "AC", type="Mains", online=0)
    supply(
        tmp_path, "BAT0", type="Battery", status="Discharging", capacity=57,
        energy_now=28_500_000, power_now=9_400_000,
    )  # fmt: skip
    supply(
        tmp_path, "hidpp_battery_0", type="Battery", scope="Device", capacity=3, status="Unknown"
    )

    told = power_supplies.read(tmp_path)

    assert told.has_battery
    assert told.is_on_battery is True
    assert told.is_charging is False
    assert told.state_of_charge_pct == 57
    assert told.battery_energy_kwh == pytest.approx(0.0285)
    assert told.charging_power_w is None


def test_a_laptop_that_charges_by_its_charge_and_voltage(tmp_path: Path) -> None:
    supply(tmp_path, "ucsi", type="USB", online=1)
    supply(
        tmp_path, "BAT0", type="Battery", status="Charging", capacity=90,
        charge_now=3_000_000, current_now=2_000_000, voltage_now=12_000_000,
    )  # fmt: skip

    told = power_supplies.read(tmp_path)

    assert told.is_on_battery is False
    assert told.is_charging is True
    assert told.battery_energy_kwh == pytest.approx(0.036)
    assert told.charging_power_w == pytest.approx(24)


@pytest.mark.parametrize(
    ("status", "mains", "expected"),
    [
        ("Discharging", None, True), ("Full", None, False), ("Not charging", None, False),
        ("Unknown", None, None), ("garbage", None, None), ("Unknown", 1, False),
        ("Full", 0, True), ("Discharging", 1, True),
    ],
)  # fmt: skip
def test_whether_a_machine_is_on_its_battery(
    status: str, mains: int | None, expected: bool | None, tmp_path: Path
) -> None:
    supply(tmp_path, "BAT1", type="Battery", status=status, capacity="not a number")
    if mains is not None:
        supply(tmp_path, "AC0", type="Mains", online=mains)

    told = power_supplies.read(tmp_path)

    assert told.is_on_battery is expected
    assert told.state_of_charge_pct is None


def test_a_machine_without_a_battery_is_not_on_one(tmp_path: Path) -> None:
    told = power_supplies.read(tmp_path / "none")

    assert not told.has_battery
    assert told.is_on_battery is False


def test_others_are_all_that_is_not_this_node(monkeypatch: pytest.MonkeyPatch) -> None:
    class Times:
        def __init__(self, user: float, idle: float, steal: float = 0.0) -> None:
            self.user, self.idle, self.steal = user, idle, steal

    told = iter(
        [Times(10, 100), Times(16, 104), Times(16, 104), Times(16, 114, 10), Times(36, 114)]
    )
    own = iter([1.0, 3.0, 3.0, 3.0, 99.0])
    monkeypatch.setattr(cpu_time, "PROC", Path("missing"))
    monkeypatch.setattr(cpu_time.psutil, "cpu_times", lambda: next(told))
    others = OthersLoad(lambda: next(own))

    assert [others.look_pct() for _ in range(5)] == [None, 40.0, None, 0.0, 0.0]


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_only_usable_cores_count(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(cpu_time, "PROC", tmp_path)
    others, busy = OthersLoad(lambda: 0.0), {0: 100, 2: 0, 3: 50, 4: 100}  # core 1 is offline

    def look(second: int, cores: set[int]) -> float | None:
        rows = (f"cpu{n} {b * second} 0 0 {(100 - b) * second} 0 0 0 0" for n, b in busy.items())
        (tmp_path / "stat").write_text("\n".join(rows))
        monkeypatch.setattr("os.sched_getaffinity", lambda _: cores)
        return others.look_pct()

    assert [look(1, {2}), look(2, {2}), look(3, {2, 3}), look(4, {2, 3})] == [None, 0, None, 25]


Chips = dict[str, list[tuple[str, int, int | None]]]


@pytest.mark.parametrize(
    ("chips", "expected"),
    [
        (
            {"nvme": [("", 99, 85)], "k10temp": [("Tctl", 95, None), ("Tccd1", 61, None)]},
            (61, None),
        ),
        ({"k10temp": [("Tctl", 70, None)], "acpitz": [("", 20, 120)]}, (70, None)),
        ({"coretemp": [("Package id 0", 70, 100), ("Core 0", 72, 90)]}, (72, 90)),
        ({"bigcore0_thermal": [("", 66, 115)], "gpu_thermal": [("", 80, 115)]}, (66, 115)),
        ({"nct6798": [("SYSTIN", 90, 0), ("CPUTIN", 55, 0), ("PECI CPU", 127, 0)]}, (55, None)),
        ({"unheard_of": [("", 48, 255)], "iwlwifi_1": [("", 70, None)]}, (48, None)),
        ({"nvme": [("Composite", 40, 85)], "drivetemp": [("", 30, 70)]}, None),
        ({}, None),
    ],
)
def test_the_processors_temperature(tmp_path: Path, chips: Chips, expected: object) -> None:
    for number, (name, sensors) in enumerate(chips.items()):
        files: dict[str, object] = {}
        for at, (label, celsius, critical) in enumerate(sensors, 1):
            files |= {f"temp{at}_label": label, f"temp{at}_input": celsius * 1000}
            files |= {} if critical is None else {f"temp{at}_crit": critical * 1000}
        supply(tmp_path / "class/hwmon", f"hwmon{number}", **files)
        (tmp_path / f"class/hwmon/hwmon{number}/name").write_text(name)
    assert cpu_heat(tmp_path) == expected


def test_a_thermal_zone_without_hwmon(tmp_path: Path) -> None:
    supply(
        tmp_path / "class/thermal", "thermal_zone0", type="cpu-thermal", temp=51_500,
        trip_point_0_type="passive", trip_point_0_temp=70_000,
        trip_point_1_type="critical", trip_point_1_temp=90_000,
    )  # fmt: skip
    assert cpu_heat(tmp_path) == (51.5, 90)


def test_a_terminal_that_was_typed_into_tells_of_its_user(tmp_path: Path) -> None:
    (tmp_path / "pts").mkdir()
    now = time.time()
    for name, age in (("pts/0", 500), ("pts/1", 42), ("pts/ptmx", 0), ("tty1", 9000), ("ttyS0", 1)):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (now - age, now))
    idle = IdleTime(tmp_path, tmp_path / "run", "/nonexistent", {})

    seconds, why = idle.look_s(now)

    assert seconds == pytest.approx(42, abs=1)
    assert why == ""


def test_a_console_that_a_service_may_not_see_is_not_taken_for_idle(tmp_path: Path) -> None:
    sessions = tmp_path / "run" / "systemd" / "sessions"
    sessions.mkdir(parents=True)
    (sessions / "1").write_text("UID=4321\nTTY=tty1\nTYPE=tty\n")
    idle = IdleTime(tmp_path, tmp_path / "run", "/nonexistent", {})
    assert idle.look_s(time.time()) == (None, HIDDEN_CONSOLE)
    (tmp_path / "tty1").touch()
    assert idle.look_s(time.time())[0] == pytest.approx(0, abs=3)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("echo IdleHint=no; echo IdleSinceHint=0", None),
        ("echo IdleHint=no; echo IdleSinceHint=1700000000000000", 0),
        ('[ "$4" = 2 ] && echo IdleHint=no && echo IdleSinceHint=1', 0),
        ("echo IdleHint=yes; echo IdleSinceHint=$(($(date +%s) - 100))000000", 100),
        ("echo IdleHint=yes; echo IdleSinceHint=0", None),
        ("echo nonsense", None),
        ("exit 1", None),
    ],
)
def test_a_desktop_is_asked_through_logind(
    answer: str, expected: float | None, tmp_path: Path
) -> None:
    sessions = tmp_path / "run" / "systemd" / "sessions"
    sessions.mkdir(parents=True)
    (sessions / "2").write_text("UID=4321\nTTY=tty2\nTYPE=wayland\nSTATE=active\n")
    idle = IdleTime(tmp_path, tmp_path / "run", program(tmp_path / "loginctl", answer), {})

    seconds, why = idle.look_s(time.time())

    if expected is None:
        assert seconds is None
        assert "desktop" in why
    else:
        assert seconds == pytest.approx(expected, abs=3)


ROUTES = (
    "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n"
    "wlan0 00000000 0102A8C0 0003 0 0 600 00000000 0 0 0\n"
    "eth0 00000000 0102A8C0 0003 0 0 100 00000000 0 0 0\n"
    "eth0 0002A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0\n"
)


def test_the_default_route_with_the_least_metric_counts(tmp_path: Path) -> None:
    (tmp_path / "net").mkdir()
    assert network.default_interface(tmp_path) is None
    (tmp_path / "net" / "ipv6_route").write_text(
        f"{'0' * 32} 00 {'0' * 32} 00 {'0' * 32} ffffffff 00000001 00000000 00200200 lo\n"
        f"{'0' * 32} 00 {'0' * 32} 00 fe80{'0' * 28} 00000400 00000001 00000000 00000003 wwan0\n"
    )
    assert network.default_interface(tmp_path) == "wwan0"
    (tmp_path / "net" / "route").write_text(ROUTES)
    assert network.default_interface(tmp_path) == "eth0"


def test_kinds_of_networks(tmp_path: Path) -> None:
    net = tmp_path / "class" / "net"
    for name, uevent, parts in (
        ("wlan0", "DEVTYPE=wlan", ("wireless", "device")), ("eth0", "", ("device",)),
        ("wwan0", "DEVTYPE=wwan", ("device",)), ("ppp0", "", ()),
        ("bnep0", "DEVTYPE=bluetooth", ()),
        ("br0", "DEVTYPE=bridge", ("bridge",)), ("wg0", "DEVTYPE=wireguard", ()),
        ("enx1", "", ("device",)),
    ):  # fmt: skip
        for part in parts:
            (net / name / part).mkdir(parents=True)
        (net / name).mkdir(parents=True, exist_ok=True)
        (net / name / "uevent").write_text(uevent)
        (net / name / "type").write_text("65534" if name == "wg0" else "1")
    (tmp_path / "rndis_host").mkdir()
    (net / "enx1" / "device" / "driver").symlink_to(tmp_path / "rndis_host")

    kinds = {one.name: network.kind_of(one.name, tmp_path) for one in net.iterdir()}

    assert kinds == {
        "wlan0": "wifi", "eth0": "cable", "wwan0": "mobile", "ppp0": "mobile", "bnep0": "mobile",
        "br0": "cable", "wg0": "unknown", "enx1": "mobile",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("echo yes", True), ("echo no", False), ("echo 'yes (guessed)'", True),
        ("echo 'no (guessed)'", False), ("echo unknown", None), ("exit 10", None),
    ],
)  # fmt: skip
def test_networkmanager_tells_whether_traffic_costs(
    answer: str, expected: bool | None, tmp_path: Path
) -> None:
    nmcli = program(tmp_path / "nmcli", answer)
    assert network.metered("wlan0", "wifi", nmcli) is expected
    assert network.metered("wwan0", "mobile", nmcli) is True


def test_a_phones_hotspot_is_mobile_and_a_new_route_is_doubtful_until_it_was_read(
    tmp_path: Path,
) -> None:
    (tmp_path / "class" / "net" / "wlan0" / "wireless").mkdir(parents=True)
    (tmp_path / "net").mkdir()
    nmcli = str(tmp_path / "nmcli")
    places = SystemPaths(sys=tmp_path, proc=tmp_path, dev=tmp_path, run=tmp_path, nmcli=nmcli)
    machine = MachineTelemetry(MachineSource(), lambda: 0.0, places)
    for gateway, answer, is_home in (("0102A8C0", "no", True), ("012BA8C0", "yes", False)):
        program(tmp_path / "nmcli", f"echo '{answer} (guessed)'")
        route = f"wlan0 00000000 {gateway} 0003 0 0 600 00000000 0 0 0"
        (tmp_path / "net" / "route").write_text(f"{ROUTES.splitlines()[0]}\n{route}\n")
        assert machine.may_be_mobile()
        assert machine.look()["is_on_wifi"] is is_home
        assert machine.may_be_mobile() is not is_home


def test_this_machine_tells_what_it_can_and_says_what_it_cannot() -> None:
    @guarded()
    async def main() -> None:
        heard = Heard()
        telemetry = MachineTelemetry(MachineSource(every_s=0.05), own_cpu_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, heard)
            await heard.until(lambda: heard.values.get("others_cpu_pct") is not None)
            nursery.cancel_scope.cancel()
        assert set(heard.values) <= set(KINDS)
        assert {"is_on_battery", "cpu_celsius", "idle_s", "is_on_wifi"} <= set(heard.values)
        if heard.values["cpu_celsius"] is None:
            assert "temperature" in telemetry.state.trouble
            assert telemetry.state.advice
        assert "others_cpu_pct" in telemetry.state.sensors

    main()


def test_a_kernel_that_knows_no_batteries_silences_nothing_else(tmp_path: Path) -> None:
    @guarded()
    async def main() -> None:
        heard = Heard()
        places = SystemPaths(sys=tmp_path, proc=tmp_path, dev=tmp_path, run=tmp_path)
        telemetry = MachineTelemetry(MachineSource(every_s=0.05), lambda: 0.0, places)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(telemetry.run, heard)
            await heard.until(lambda: "is_metered" in heard.values)
            nursery.cancel_scope.cancel()
        assert heard.values["is_on_battery"] is False

    main()


def test_beside_a_car_the_charge_of_the_machine_is_not_told(tmp_path: Path) -> None:
    folder = tmp_path / "class" / "power_supply"
    supply(folder, "BAT0", type="Battery", status="Discharging", capacity=50)

    @guarded()
    async def main() -> None:
        for charge in (True, False):
            heard = Heard()
            source = MachineSource(every_s=0.05, charge=charge)
            places = SystemPaths(sys=tmp_path, proc=tmp_path, dev=tmp_path, run=tmp_path)
            telemetry = MachineTelemetry(source, lambda: 0.0, places)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(telemetry.run, heard)
                await heard.until(lambda heard=heard: "is_metered" in heard.values)
                nursery.cancel_scope.cancel()
            assert heard.values["is_on_battery"] is True
            assert ("state_of_charge_pct" in heard.values) is charge
            assert "no default route" in telemetry.state.trouble

    main()
