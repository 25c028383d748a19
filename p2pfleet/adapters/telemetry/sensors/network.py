"""Detect whether the machine's network connection is wired, wireless or mobile."""

import re
import shutil
from pathlib import Path

from p2pfleet.system.readings import Network, output_of
from p2pfleet.system.sysfs import inside, text

_MOBILE = re.compile(r"(ppp|wwan|wwp|rmnet|ccmni)")
_PHONES = frozenset({"rndis_host", "ipheth", "cdc_mbim", "qmi_wwan"})
"""Drivers of what is plugged in and has a mobile network behind it."""
_NAME = re.compile(r"[A-Za-z0-9_.:@-]{1,15}")
_UP = 1


def default_interface(proc: Path = Path("/proc")) -> str | None:
    """The interface of the default route, by IPv4 before IPv6; the one with the least metric."""
    found: list[tuple[int, int, str]] = []
    for line in text(proc / "net" / "route").splitlines()[1:]:
        fields = line.split()
        if len(fields) > 7 and fields[1] == fields[7] == "00000000" and int(fields[3], 16) & _UP:
            found.append((0, int(fields[6]), fields[0]))
    for line in text(proc / "net" / "ipv6_route").splitlines():
        fields = line.split()
        if len(fields) > 9 and fields[0] == "0" * 32 and fields[1] == "00" and fields[9] != "lo":
            found.append((1, int(fields[5], 16), fields[9]))
    usable = [one for one in sorted(found) if _NAME.fullmatch(one[2])]
    return usable[0][2] if usable else None


def kind_of(interface: str, sys: Path = Path("/sys")) -> Network:
    """What an interface is. A tunnel may go through anything: that is not known."""
    here = sys / "class" / "net" / interface
    about = text(here / "uevent")
    driver = (here / "device" / "driver").resolve().name
    if _MOBILE.match(interface) or driver in _PHONES:
        return "mobile"
    if "DEVTYPE=wwan" in about or "DEVTYPE=bluetooth" in about:
        return "mobile"
    if any(one.name in ("wireless", "phy80211") for one in inside(here)):
        return "wifi"
    if any(one.name in ("bridge", "device", "bonding") for one in inside(here)):
        return "cable" if text(here / "type") == "1" else "unknown"
    # Without a device of its own: virtual. Within a container, one end of a cable to the host.
    virtual_cable = text(here / "type") == "1" and interface.startswith(("eth", "en", "veth"))
    return "cable" if virtual_cable else "unknown"


def metered(interface: str, kind: Network, nmcli: str | None = None) -> bool | None:
    """Whether traffic costs, by NetworkManager, if there is one; a mobile network always does."""
    program = nmcli or shutil.which("nmcli")
    if kind == "mobile":
        return True
    if program is None:
        return None
    ask = [program, "--terse", "--get-values", "GENERAL.METERED", "device", "show", interface]
    answer = output_of(*ask)[:64]
    # With "(guessed)" behind it where NetworkManager guesses.
    return {"yes": True, "no": False}.get(answer.strip().partition(" ")[0])
