"""The meter of a machine, from folders as the kernel shows them."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

from p2pfleet.adapters.meter import MachineMeter, open_meter
from p2pfleet.adapters.meter.battery import BatteryPower
from p2pfleet.adapters.meter.machine import CpuSeconds, cpu_seconds
from p2pfleet.adapters.meter.rapl import Rapl
from p2pfleet.adapters.telemetry import power_supplies
from p2pfleet.system import cpu_time


def put(folder: Path, **files: object) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    for name, value in files.items():
        (folder / name).write_text(f"{value}\n")
    return folder


def package(folder: Path, number: int, energy_uj: object, wraps_at: object = 1_000_000) -> Path:
    return put(
        folder / f"intel-rapl:{number}",
        name=f"package-{number}", energy_uj=energy_uj, max_energy_range_uj=wraps_at,
    )  # fmt: skip


def battery(folder: Path, number: int = 0, status: str = "Discharging", **files: object) -> Path:
    return put(folder / f"BAT{number}", type="Battery", status=status, **files)


class World:
    """A machine whose clocks and processor say what the test wants."""

    def __init__(self, folder: Path) -> None:
        self.powercap, self.power_supply = folder / "powercap", folder / "power_supply"
        self.now, self.slept = 100.0, 0.0
        self.cpu = CpuSeconds(10.0, 50.0)

    def meter(self) -> MachineMeter:
        return MachineMeter(
            Rapl(self.powercap),
            BatteryPower(self.power_supply),
            cpu=lambda: self.cpu,
            clock=lambda: (self.now, self.now + self.slept),
            threads=4,
        )

    def work(self, seconds: float, own: float = 1.0, busy: float = 2.0) -> None:
        self.now += seconds
        self.cpu = CpuSeconds(self.cpu.own + own, self.cpu.busy + busy)


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


# ---- the processor's counters --------------------------------------------------------------------


def test_packages_are_added_up_and_what_lies_in_them_is_not(tmp_path: Path) -> None:
    first, second = package(tmp_path, 0, 100), package(tmp_path, 1, 7)
    inner = put(tmp_path / "intel-rapl:0:0", name="core", energy_uj=5, max_energy_range_uj=99)
    whole = put(tmp_path / "intel-rapl:2", name="psys", energy_uj=5, max_energy_range_uj=99)
    rapl = Rapl(tmp_path)
    put(first, energy_uj=350)
    put(second, energy_uj=57)
    put(inner, energy_uj=50)
    put(whole, energy_uj=90)
    assert rapl.take_uj() == 300
    assert rapl.take_uj() == 0


def test_a_counter_that_wraps_goes_on(tmp_path: Path) -> None:
    domain = package(tmp_path, 0, 999_000)
    rapl = Rapl(tmp_path)
    put(domain, energy_uj=500)
    assert rapl.take_uj() == 1_500


def test_a_counter_that_wraps_at_an_unknown_end_tells_nothing_once(tmp_path: Path) -> None:
    domain = package(tmp_path, 0, 999_000)
    (domain / "max_energy_range_uj").unlink()
    rapl = Rapl(tmp_path)
    put(domain, energy_uj=500)
    assert rapl.take_uj() is None
    put(domain, energy_uj=600)
    assert rapl.take_uj() == 100


def test_a_machine_without_counters_says_so(tmp_path: Path) -> None:
    rapl = Rapl(tmp_path / "missing")
    assert rapl.take_uj() is None
    assert "no CPU energy counter" in rapl.missing


@pytest.mark.parametrize("said", ["", "many", "-5", "1e6", "9" * 70, "0x10", "٣"])
def test_a_counter_that_is_no_number_is_none(tmp_path: Path, said: str) -> None:
    package(tmp_path, 0, 100)
    package(tmp_path, 1, said)
    rapl = Rapl(tmp_path)
    assert rapl.take_uj() is None
    assert "cannot be read" in rapl.missing


def test_a_counter_that_cannot_be_opened_is_named(tmp_path: Path) -> None:
    domain = package(tmp_path, 0, 100)
    (domain / "energy_uj").unlink()
    (domain / "energy_uj").mkdir()
    rapl = Rapl(tmp_path)
    assert rapl.take_uj() is None
    assert str(domain / "energy_uj") in rapl.missing
    assert "to root" in rapl.missing


def test_a_package_that_comes_or_goes_costs_one_interval(tmp_path: Path) -> None:
    first = package(tmp_path, 0, 100)
    rapl = Rapl(tmp_path)
    package(tmp_path, 1, 100)
    assert rapl.take_uj() is None
    put(first, energy_uj=130)
    assert rapl.take_uj() == 30


# ---- the battery ---------------------------------------------------------------------------------


def test_a_discharging_battery_tells_its_power(tmp_path: Path) -> None:
    one = battery(tmp_path, power_now=10_000_000)
    found = BatteryPower(tmp_path)
    put(one, power_now=20_000_000)
    assert found.take_uj(4.0) == 60_000_000
    assert found.on_battery is True


def test_current_and_voltage_do_where_there_is_no_power(tmp_path: Path) -> None:
    battery(tmp_path, current_now=-1_500_000, voltage_now=12_000_000)
    assert BatteryPower(tmp_path).take_uj(2.0) == 36_000_000


@pytest.mark.parametrize("status", ["Charging", "Full", "Not charging", "Unknown", ""])
def test_a_battery_that_does_not_discharge_says_nothing_about_the_machine(
    tmp_path: Path, status: str
) -> None:
    battery(tmp_path, status=status, power_now=10_000_000)
    put(tmp_path / "AC", type="Mains", online=1)
    found = BatteryPower(tmp_path)
    assert found.take_uj(4.0) is None
    assert (found.on_battery, "mains" in found.missing) == (False, True)


def test_an_interval_in_which_it_was_plugged_in_is_not_its_own(tmp_path: Path) -> None:
    one = battery(tmp_path, power_now=10_000_000)
    found = BatteryPower(tmp_path)
    put(one, status="Charging")
    assert found.take_uj(4.0) is None
    put(one, status="Discharging")
    assert found.take_uj(4.0) is None
    assert found.take_uj(4.0) == 40_000_000


def test_two_batteries_give_together_and_that_of_a_mouse_does_not_count(tmp_path: Path) -> None:
    battery(tmp_path, 0, power_now=10_000_000)
    battery(tmp_path, 1, status="Full", power_now=5_000_000)
    battery(tmp_path, 2, power_now=3_000_000)
    battery(tmp_path, 3, power_now=1_000_000, scope="Device")
    assert BatteryPower(tmp_path).take_uj(1.0) == 13_000_000


@pytest.mark.parametrize("power", ["", "lots", 10**14])
def test_a_battery_that_tells_what_cannot_be_tells_nothing(tmp_path: Path, power: object) -> None:
    battery(tmp_path, power_now=power)
    found = BatteryPower(tmp_path)
    assert found.take_uj(1.0) is None
    assert "does not report" in found.missing


@pytest.mark.parametrize(
    ("supplies", "on_battery", "used_uj"),
    [
        ({"BAT0": {}}, True, 9_000_000),
        ({"CMB0": {}}, True, 9_000_000),
        ({"macsmc-battery": {"power_now": -9_000_000}}, True, 9_000_000),
        ({"BAT0": {}, "AC": {"type": "Mains", "online": 1}}, True, 9_000_000),
        ({"BAT0": {}, "BAT1": {"present": 0}}, True, 9_000_000),
        ({"BAT0": {"status": "Full"}, "BAT1": {"present": 0}}, False, None),
        ({"BAT0": {"status": "Full"}, "hidpp_battery_0": {"scope": "Device"}}, False, None),
        ({"BAT0": {"status": "Full"}, "BAT-ups": {"type": "UPS"}}, False, None),
        ({"BAT0": {"status": "Full"}, "AC": {"type": "Mains", "online": 0}}, True, None),
        ({"BAT0": {"status": "Unknown"}}, None, None),
    ],
)
def test_the_meter_and_the_policy_agree_on_whether_the_battery_is_in_use(
    tmp_path: Path,
    supplies: dict[str, dict[str, object]],
    on_battery: bool | None,
    used_uj: int | None,
) -> None:
    usual = {"type": "Battery", "status": "Discharging", "power_now": 9_000_000}
    for name, files in supplies.items():
        put(tmp_path / name, **usual | files)
    meter = BatteryPower(tmp_path)
    assert meter.take_uj(1.0) == used_uj
    assert meter.on_battery is power_supplies.read(tmp_path).is_on_battery is on_battery
    assert ("mains" in meter.missing) is (on_battery is False)


def test_a_machine_without_a_battery_knows_nothing_of_one(tmp_path: Path) -> None:
    found = BatteryPower(tmp_path / "missing")
    assert (found.take_uj(1.0), found.on_battery) == (None, None)


# ---- the best method there is --------------------------------------------------------------------


def test_the_processors_counter_comes_first_and_the_others_as_it_falls_silent(world: World) -> None:
    domain = package(world.powercap, 0, 0, 10**12)
    battery(world.power_supply, power_now=10_000_000)
    meter = world.meter()

    put(domain, energy_uj=2_000)
    world.work(5)
    first = meter.take()
    assert (first.method, first.machine_uj, first.span_s) == ("rapl", 2_000, 5.0)
    assert (first.own_cpu_s, first.busy_cpu_s, first.threads) == (1.0, 2.0, 4)

    (domain / "energy_uj").unlink()
    world.work(5)
    second = meter.take()
    assert (second.method, second.machine_uj, second.on_battery) == ("battery", 50_000_000, True)

    put(world.power_supply / "BAT0", status="Charging")
    world.work(5)
    third = meter.take()
    assert (third.method, third.machine_uj, third.on_battery) == ("calibrated", None, False)
    assert meter.state.method == "calibrated"
    assert len(meter.state.missing) == 2


def test_what_was_drawn_while_the_machine_slept_was_not_ours(world: World) -> None:
    domain = package(world.powercap, 0, 0, 10**12)
    meter = world.meter()
    world.work(10)
    world.slept = 30.0
    put(domain, energy_uj=4_000)
    assert meter.take().machine_uj == 1_000


def test_processor_time_never_runs_backwards(world: World) -> None:
    meter = world.meter()
    world.work(5, own=-3.0, busy=-4.0)
    found = meter.take()
    assert (found.own_cpu_s, found.busy_cpu_s) == (0.0, 0.0)


@pytest.mark.parametrize("hidden", [False, True])
def test_the_time_of_children_is_our_own_also_when_they_have_ended(
    hidden: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``hidden``: as by systemd's ProtectProc, of a child that locked itself in."""

    class Seen(psutil.Process):
        def __init__(self, pid: int | None = None) -> None:
            if hidden and pid != os.getpid():
                raise psutil.NoSuchProcess(pid)
            super().__init__(pid)

    monkeypatch.setattr("psutil.Process", Seen)
    before = cpu_seconds()
    # It says when it has used more than the kernel's ticks can hide, and ends when it is told to.
    burn = "import time\nwhile time.process_time() < 0.5: pass\nprint(flush=True)\ninput()"
    with subprocess.Popen(
        [sys.executable, "-c", burn], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        watchdog = threading.Timer(30, child.kill)
        watchdog.start()
        try:
            assert child.stdout is not None
            child.stdout.readline()
            running = cpu_seconds()
            child.communicate(b"\n")
        finally:
            watchdog.cancel()
    ended = cpu_seconds()
    assert running.own - before.own >= 0.4
    assert ended.own >= running.own - 0.02  # the kernel's accounts of the dead have ticks
    assert ended.busy - before.busy >= 0.4


def test_the_nodes_of_a_local_network_are_not_our_own(monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert child.pid in cpu_time._family(os.getpid())
        monkeypatch.setattr(cpu_time, "OTHER_NODES", {child.pid})
        assert child.pid not in cpu_time._family(os.getpid())
        child.communicate(b"\n")


def test_this_machine_has_a_meter_of_some_kind(tmp_path: Path) -> None:
    meter = open_meter(powercap=tmp_path, power_supply=tmp_path)
    found = meter.take()
    assert (found.method, found.machine_uj) == ("calibrated", None)
    assert found.threads >= 1
    assert len(meter.state.missing) == 2
