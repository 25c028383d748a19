"""Battery, user activity and network connection on Windows and macOS.

Linux reports these, the temperature and the energy counters in files, which are read
where ``KERNEL_FILES`` is set. Nothing here needs an administrator or sends a packet.
"""

import re
import subprocess
import sys
from typing import Final, Literal, NamedTuple

KERNEL_FILES: Final = sys.platform == "linux"
"""Whether ``/proc`` and ``/sys`` describe this machine."""

Network = Literal["wifi", "cable", "mobile", "unknown"]

_ASK_S = 3.0
_PHONE = re.compile(r"iPhone|iPad|Apple Mobile|Android|Remote NDIS|Bluetooth|Modem", re.IGNORECASE)


class Battery(NamedTuple):
    """The machine's battery. ``None`` is a value that the system does not know."""

    in_use: bool | None
    charge_pct: float | None


class Connection(NamedTuple):
    """The type of the default route's interface, and whether its traffic is metered."""

    kind: Network
    metered: bool | None


def windows_battery(line: int, flags: int, percent: int) -> Battery | None:
    """Interpret ``SYSTEM_POWER_STATUS``, in each field of which 255 stands for unknown."""
    if line != 0 and flags & 128 and (flags != 255 or line == 1):
        return None
    return Battery({0: True, 1: False}.get(line), float(percent) if percent <= 100 else None)


def windows_idle_s(now_ms: int, input_ms: int) -> float:
    """Subtract tick counts, which wrap after 49 days. An input's count may be slightly ahead."""
    return max(0, (now_ms - input_ms + 60_000) % 2**32 - 60_000) / 1000


def windows_network(kind: int, description: str, hardware: bool) -> Network:
    """Classify an interface by its IANA type. VPNs and tethered phones pose as Ethernet."""
    if kind in (237, 243, 244) or _PHONE.search(description):
        return "mobile"
    if kind == 71:
        return "wifi"
    return "cable" if kind == 6 and hardware else "unknown"


def mac_idle_s(registry: str) -> float | None:
    """Parse ``HIDIdleTime``, in nanoseconds, from the output of ``ioreg``."""
    found = re.findall(r'"HIDIdleTime" = (\d{1,20})\b', registry)
    return min(map(int, found)) / 1e9 if found else None


def mac_connection(route: str, ports: str) -> Connection | None:
    """Parse ``route -n get default`` and ``networksetup -listallhardwareports``."""
    interface = re.search(r"^\s*interface: (\S+)", route, re.MULTILINE)
    if interface is None:
        return None
    names = {device: name for name, device in re.findall(r"Port: (.*)\nDevice: (\S+)", ports)}
    name = names.get(interface[1], "")
    if _PHONE.search(name):
        return Connection("mobile", True)
    if re.search("Wi-?Fi|WLAN|AirPort", name):
        return Connection("wifi", None)
    return Connection("cable" if re.search("Ethernet|LAN|Thunderbolt", name) else "unknown", None)


if sys.platform == "win32":
    import ctypes
    import os
    import struct

    def battery() -> Battery | None:
        """Read the battery; ``None`` if the machine has none."""
        status = ctypes.create_string_buffer(12)  # psutil takes "unknown" for "no battery"
        if not ctypes.windll.kernel32.GetSystemPowerStatus(status):
            return Battery(None, None)
        return windows_battery(*status.raw[:3])

    def idle_s() -> tuple[float | None, str]:
        """Return the seconds since the last keyboard or mouse input, or ``None`` and why not."""
        import pywintypes
        import win32api
        import win32ts

        try:
            # GetLastInputInfo knows only the caller's session. Session 0 has services and SSH.
            own = win32ts.ProcessIdToSessionId(os.getpid())  # type: ignore[no-untyped-call]
            if own == 0:
                return None, "The node runs outside a desktop session, so it cannot see input."
            for one in win32ts.WTSEnumerateSessions():
                if one["State"] == win32ts.WTSActive and one["SessionId"] != own:
                    return None, "Another user's session is active, and its input cannot be seen."
            input_ms = win32api.GetLastInputInfo()
        except pywintypes.error as error:
            return None, f"Windows does not report the last input: {error.strerror}"
        return windows_idle_s(win32api.GetTickCount(), input_ms), ""

    def connection() -> Connection | None:
        """Describe the default IPv4 route; ``None`` without one."""
        helper, index = ctypes.windll.iphlpapi, ctypes.c_uint32()
        # This only consults the routing table, for an address that no local network has.
        target = ctypes.c_uint32(int.from_bytes(bytes((192, 0, 2, 1)), "little"))
        if helper.GetBestInterface(target, ctypes.byref(index)):
            return None
        row = ctypes.create_string_buffer(1352)  # MIB_IF_ROW2
        struct.pack_into("I", row, 8, index.value)
        kind: Network = "unknown"
        if not helper.GetIfEntry2(row):
            description = row.raw[542:1056].decode("utf-16-le", "replace").partition("\0")[0]
            (number,) = struct.unpack_from("I", row, 1128)
            kind = windows_network(number, description, bool(row.raw[1152] & 1))
        hint = (ctypes.c_uint32 * 3)()  # NL_NETWORK_CONNECTIVITY_HINT, since Windows 10 2004
        ask = getattr(helper, "GetNetworkConnectivityHint", None)
        cost = 0 if ask is None or ask(hint) else hint[1]
        return Connection(kind, kind == "mobile" or {1: False, 2: True, 3: True}.get(cost))

else:

    def battery() -> Battery | None:
        """Read the battery; ``None`` if the machine has none."""
        import psutil

        try:
            found = psutil.sensors_battery()
        except OSError, RuntimeError:
            return Battery(None, None)
        if found is None:
            return None
        plugged = found.power_plugged
        return Battery(None if plugged is None else not plugged, float(found.percent))

    def idle_s() -> tuple[float | None, str]:
        """Return the seconds since the last keyboard or mouse input, or ``None`` and why not."""
        seconds = mac_idle_s(output_of("/usr/sbin/ioreg", "-r", "-d", "1", "-c", "IOHIDSystem"))
        return seconds, "The system does not report the last input." if seconds is None else ""

    def connection() -> Connection | None:
        """Describe the default IPv4 route; ``None`` without one."""
        route = output_of("/sbin/route", "-n", "get", "default")
        return mac_connection(route, output_of("/usr/sbin/networksetup", "-listallhardwareports"))


def output_of(*command: str, timeout_s: float = _ASK_S) -> str:
    """Return what a program prints; nothing if it fails."""
    try:
        done = subprocess.run(
            command, capture_output=True, timeout=timeout_s, check=True, stdin=subprocess.DEVNULL
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return done.stdout.decode(errors="replace")
