"""The readings of Windows and macOS: their parsers, and the policy on top of them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from p2pfleet.adapters.meter import open_meter
from p2pfleet.adapters.telemetry.machine import MachineSource, MachineTelemetry
from p2pfleet.adapters.telemetry.secret_files import read_secret
from p2pfleet.system import cpu_time, readings
from p2pfleet.system.readings import Battery, Connection

IOREG = """+-o IOHIDSystem  <class IOHIDSystem, id 0x1000004f2, registered, retain 8>
    {
      "IOClass" = "IOHIDSystem"
      "HIDIdleTime" = 3190655804708
      "HIDIdleTimeDelta" = 1
    }
"""
ROUTE = """   route to: default
destination: default
    gateway: 192.168.1.1
  interface: {}
      flags: <UP,GATEWAY,DONE,STATIC,PRCLONING>
"""
PORTS = "".join(
    f"\nHardware Port: {name}\nDevice: en{number}\nEthernet Address: N/A\n"
    for number, name in enumerate(("Wi-Fi", "iPhone USB", "USB 10/100/1000 LAN", "WLAN"))
)


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        ((1, 128, 255), None),  # a desktop
        ((1, 255, 255), None),  # a virtual machine
        ((1, 9, 80), Battery(False, 80)),
        ((0, 2, 20), Battery(True, 20)),
        ((0, 255, 255), Battery(True, None)),
        ((255, 255, 255), Battery(None, None)),
    ],
)
def test_an_unknown_power_status_is_not_taken_for_mains(
    status: tuple[int, int, int], expected: Battery | None
) -> None:
    assert readings.windows_battery(*status) == expected


def test_idle_time_survives_the_wrap_of_the_tick_count() -> None:
    assert readings.windows_idle_s(2**32 + 2000, 2**32 - 1000) == 3
    assert readings.windows_idle_s(2**31 + 1000, -(2**31)) == 1  # a signed count
    assert readings.windows_idle_s(1000, 1016) == 0


def test_a_vpn_or_a_phone_is_not_taken_for_a_cable() -> None:
    assert readings.windows_network(6, "Intel(R) Ethernet Connection I219-V", True) == "cable"
    assert readings.windows_network(71, "Intel(R) Wi-Fi 6 AX201", True) == "wifi"
    assert readings.windows_network(6, "TAP-Windows Adapter V9", False) == "unknown"
    assert readings.windows_network(6, "Apple Mobile Device Ethernet", True) == "mobile"
    assert readings.windows_network(243, "Generic Mobile Broadband Adapter", True) == "mobile"


def test_the_output_of_the_macs_tools() -> None:
    assert readings.mac_idle_s(IOREG) == pytest.approx(3190.66, abs=0.01)
    assert readings.mac_idle_s("") is None
    names = ("en0", "en1", "en2", "en3", "utun4")
    assert [readings.mac_connection(ROUTE.format(name), PORTS) for name in names] == [
        ("wifi", None), ("mobile", True), ("cable", None), ("wifi", None), ("unknown", None),
    ]  # fmt: skip
    assert readings.mac_connection("", PORTS) is None


def test_without_kernel_files_the_system_is_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readings, "KERNEL_FILES", False)
    monkeypatch.setattr(readings, "battery", lambda: Battery(True, 55.0))
    monkeypatch.setattr(readings, "idle_s", lambda: (7.0, ""))
    monkeypatch.setattr(readings, "connection", lambda: Connection("wifi", None))
    machine = MachineTelemetry(MachineSource(), lambda: 0.0)
    said = {name: value for name, value in machine.look().items() if value is not None}
    assert said == {
        "is_on_battery": True, "state_of_charge_pct": 55, "idle_s": 7, "is_on_wifi": True,
    }  # fmt: skip
    assert "temperature" in machine.state.trouble
    assert "metered" in machine.state.trouble
    meter = open_meter()
    interval = meter.take()
    assert interval is not None
    assert (interval.method, interval.on_battery) == ("calibrated", True)
    assert "no battery" not in " ".join(meter.state.missing)


def test_a_grandchilds_time_stays_ours_after_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a browser's renderer does. Otherwise the node would pause for its own load."""
    burn = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ninput()"
    launch = f"import subprocess as s; s.run({[sys.executable, '-Sc', burn]}); print(); input()"
    monkeypatch.setattr(cpu_time.os, "times", lambda: cpu_time.os.times_result((0.0,) * 5))
    tracked = cpu_time.TrackedTime()
    before = tracked.total_s()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([sys.executable, "-uSc", launch], **pipes) as child:
        child.stdout.readline()
        running = tracked.total_s()
        child.stdin.write(b"\n")
        child.stdout.readline()
        assert not psutil.Process(child.pid).children()
        assert tracked.total_s() >= running >= before + 0.25
        child.communicate(b"\n")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_secret_as_windows_programs_save_it(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "token").write_bytes("pässword\r\n".encode(encoding))
    assert read_secret(str(tmp_path / "token"), "the token").value == "pässword"
