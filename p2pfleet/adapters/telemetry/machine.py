"""Telemetry of this machine: battery, temperature, other load, user activity and network.

Nothing needs root. The source's state reports values that cannot be determined.
"""

import functools
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, NoReturn

import msgspec
import trio
from msgspec import Meta

from p2pfleet.adapters.telemetry import power_supplies
from p2pfleet.adapters.telemetry.broker import Short, SourceSection
from p2pfleet.adapters.telemetry.sensors import network
from p2pfleet.adapters.telemetry.sensors.heat import cpu_heat
from p2pfleet.adapters.telemetry.sensors.idle import IdleTime
from p2pfleet.adapters.telemetry.sensors.load import OthersLoad
from p2pfleet.ports.telemetry import Listener, SourceState
from p2pfleet.system import readings
from p2pfleet.system.batteries import POWER_SUPPLY
from p2pfleet.system.clocks import elapsed_ns
from p2pfleet.system.sysfs import text

NETWORK_S = 30.0
"""Seconds for which a program's answer about the network is reused."""

Said = dict[str, float | bool | None]


class MachineSource(SourceSection, frozen=True, kw_only=True, tag="machine"):
    """``[[telemetry]]`` with ``kind = "machine"``.

    ``charge``: whether its battery's charge is told; not beside a car, whose own is meant then.
    """

    name: Short = "machine"
    every_s: Annotated[float, Meta(ge=0.02, le=300)] = 5.0
    charge: bool = True


class SystemPaths(msgspec.Struct, frozen=True, kw_only=True):
    """Where Linux tells of itself; tests have folders of their own. Programs: ``None``: found."""

    dev: Path = Path("/dev")
    proc: Path = Path("/proc")
    run: Path = Path("/run")
    sys: Path = Path("/sys")
    loginctl: str | None = None
    nmcli: str | None = None


class MachineTelemetry:
    """This machine, as a :class:`Telemetry`.

    ``own_cpu_s`` tells the processor time of this node, its children included. Other sources report
    the sensors in ``elsewhere``, so a missing reading of those is neither passed on nor a trouble.
    """

    def __init__(
        self,
        source: MachineSource,
        own_cpu_s: Callable[[], float],
        places: SystemPaths | None = None,
        elsewhere: frozenset[str] = frozenset(),
    ) -> None:
        self._source, self._elsewhere = source, elsewhere
        self._places = places or SystemPaths()
        self._idle = IdleTime(self._places.dev, self._places.run, self._places.loginctl)
        self._load = OthersLoad(own_cpu_s)
        self._metered: tuple[str, float, bool | None] | None = None
        self._asked: tuple[float, readings.Connection | None] | None = None
        self._last_route: tuple[str, bool] | None = None
        self._told: set[str] = set()
        self._unknown: dict[str, str] = {}

    @property
    def state(self) -> SourceState:
        """How it is doing now; ``trouble`` tells what this machine cannot know."""
        told = tuple(sorted(self._told))
        trouble = " ".join(self._unknown.values())
        advice = "Limits that need it keep the node paused; switch those off." if trouble else ""
        return SourceState(self._source.name, True, trouble, advice, told, self._unknown)

    async def run(self, listener: Listener) -> NoReturn:
        """Look every ``every_s`` until cancelled."""
        while True:
            said = await trio.to_thread.run_sync(self.look)
            for name, value in said.items():
                if value is not None:
                    self._told.add(name)
                listener.say(name, value)
            await trio.sleep(self._source.every_s)

    def look(self) -> Said:
        """Read every sensor once. This blocks, because a battery's files are slow."""
        unknown: dict[str, str] = {}
        said = self._battery()
        heat = cpu_heat(self._places.sys)
        said["cpu_celsius"] = None if heat is None else heat.celsius
        if heat is None:
            unknown["cpu_celsius"] = "No sensor reports the CPU temperature to this node."
        elif heat.critical_celsius is not None:
            said["cpu_critical_celsius"] = heat.critical_celsius
        others = self._load.look_pct()
        if others is not None:
            said["others_cpu_pct"] = others
        said["idle_s"], unknown["idle_s"] = (
            self._idle.look_s(time.time()) if readings.KERNEL_FILES else readings.idle_s()
        )
        routes = self._routes()
        said |= self._network(unknown)
        self._last_route = routes, said["is_on_wifi"] is False
        self._unknown = {k: why for k, why in unknown.items() if why and k not in self._elsewhere}
        return {k: v for k, v in said.items() if v is not None or k not in self._elsewhere}

    def may_be_mobile(self) -> bool:
        """Whether the network was mobile at the last look, or the routes have changed since."""
        return self._last_route != (self._routes(), False)

    def _routes(self) -> str:
        """Return a text that changes with the network. Only Linux has one that is cheap to read."""
        proc = self._places.proc
        return f"{network.default_interface(proc)} {text(proc / 'net' / 'route')}"

    def _battery(self) -> Said:
        supply = power_supplies.read(self._places.sys / "class" / "power_supply")
        said: Said = {"is_on_battery": supply.is_on_battery}
        if self._source.charge and supply.has_battery:
            said |= {
                "is_charging": supply.is_charging,
                "state_of_charge_pct": supply.state_of_charge_pct,
                "battery_energy_kwh": supply.battery_energy_kwh,
                "charging_power_w": supply.charging_power_w,
            }
        return said

    def _network(self, unknown: dict[str, str]) -> Said:
        found = self._from_kernel_files() if readings.KERNEL_FILES else self._from_system()
        if found is None:
            unknown["is_on_wifi"] = "There is no default route to a network."
            return {"is_on_wifi": None, "is_metered": None}
        if found.kind == "unknown":
            unknown["is_on_wifi"] = "The connection is a tunnel or of an unknown type."
        if found.metered is None:
            unknown["is_metered"] = "It is not known whether the network is metered."
        is_mobile = found.kind == "mobile" or found.metered  # as behind a phone's hotspot
        is_on_wifi = None if found.kind == "unknown" else not is_mobile
        return {"is_on_wifi": is_on_wifi, "is_metered": found.metered}

    def _from_kernel_files(self) -> readings.Connection | None:
        interface = network.default_interface(self._places.proc)
        if interface is None:
            return None
        kind = network.kind_of(interface, self._places.sys)
        now, routes = time.monotonic(), self._routes()
        known = self._metered
        if known is None or known[0] != routes or now - known[1] > NETWORK_S:
            said = network.metered(interface, kind, self._places.nmcli)
            known = self._metered = (routes, now, said)
        return readings.Connection(kind, known[2])

    def _from_system(self) -> readings.Connection | None:
        now = elapsed_ns() / 1e9  # a laptop may wake up on another network
        if self._asked is None or now - self._asked[0] > NETWORK_S:
            self._asked = (now, readings.connection())
        return self._asked[1]


@functools.cache
def absent_sensors() -> frozenset[str]:
    """Return the sensors that this machine can never report: a battery's, and the CPU's heat."""
    absent = {"cpu_celsius"} if cpu_heat() is None else set()
    if not power_supplies.read(POWER_SUPPLY).has_battery:
        absent |= {"state_of_charge_pct", "battery_energy_kwh"}
    elif not readings.KERNEL_FILES:
        absent.add("battery_energy_kwh")
    return frozenset(absent)
