"""Build telemetry sources and the Home Assistant device from the sections of ``node.toml``."""

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import trio

from p2pfleet import __version__
from p2pfleet.adapters.telemetry.home_assistant import (
    HomeAssistantSource,
    HomeAssistantTelemetry,
)
from p2pfleet.adapters.telemetry.home_assistant_discovery import (
    Discovery,
    HomeAssistantDevice,
    NodeFigures,
    random_device_id,
)
from p2pfleet.adapters.telemetry.machine import MachineSource, MachineTelemetry, absent_sensors
from p2pfleet.adapters.telemetry.mqtt import MqttSource, MqttTelemetry, profile_of
from p2pfleet.adapters.telemetry.replay import Replay, ReplaySource
from p2pfleet.adapters.telemetry.scripted_car import ScriptedCar, ScriptedSource
from p2pfleet.adapters.telemetry.sensors.heat import cpu_heat
from p2pfleet.adapters.telemetry.tariffs import (
    EvccTariffSource,
    OctopusSource,
    TariffSource,
    TariffTelemetry,
    TibberSource,
    UkCarbonSource,
)
from p2pfleet.config.node_file import NodeConfig, Sections
from p2pfleet.config.sections import read_section
from p2pfleet.config.toml_file import Mistakes
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import KINDS, Preferences
from p2pfleet.core.rules.energy.missing_sensors import lacking
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.telemetry import Listener, SourceState, Telemetry
from p2pfleet.runtime.power.controller import PowerController
from p2pfleet.runtime.power.metering import Metering
from p2pfleet.system.cpu_time import own_cpu_s

Played = ReplaySource | ScriptedSource
"""Sources that stand in for all sensors, and bring their own clock."""
Source = MqttSource | HomeAssistantSource | MachineSource | Played | TariffSource

log = logging.getLogger(__name__)

OWN_SENSORS = frozenset({"own_power_w", "own_energy_kwh", "own_traffic_mb"})
BATTERY_SENSORS = frozenset({"state_of_charge_pct", "battery_energy_kwh"})
CAR_SENSORS = frozenset(n for n, kind in KINDS.items() if kind.source == "car") - BATTERY_SENSORS
MACHINE_SENSORS = (
    frozenset(n for n, kind in KINDS.items() if kind.source == "machine") - OWN_SENSORS
)
OWN_S, OWN_MIN_S = 10.0, 0.05
HOME_ASSISTANT_S = 10.0
DEVICE_FILE = "home-assistant-device"
NO_CAR_SOURCE = (
    "No source reports on the car yet, so the node stays paused. Set one up in the dashboard, or "
    "run 'p2pfleet telemetry setup'."
)


def read_sources(sections: Sections, folder: Path, mistakes: Mistakes) -> tuple[Any, ...]:
    """Parse ``[[telemetry]]`` and ``[home_assistant]``, adding any errors to ``mistakes``.

    File names are relative to ``folder``, which holds the configuration.
    """
    found: list[Any] = []
    for number, section in enumerate(sections.telemetry, 1):
        one = _read(section, Source, f"telemetry.{number}", folder, mistakes)
        if one is not None:
            found.append(one)
    if any(isinstance(one, Played) for one in found) and len(found) > 1:
        mistakes.add(
            "telemetry", "a replay or a scripted car has its own clock and must be the only source"
        )
    if sections.home_assistant:
        one = _read(sections.home_assistant, Discovery, "home_assistant", folder, mistakes)
        found += [] if one is None else [one]
    return tuple(found)


def _read(
    section: Mapping[str, Any], kind: Any, key: str, folder: Path, mistakes: Mistakes
) -> Any | None:
    placed = {
        name: str(folder / value)
        if name == "file" or (name.endswith("_file") and isinstance(value, str))
        else value
        for name, value in section.items()
    }
    return read_section(placed, kind, key, mistakes)


def _is_played(config: NodeConfig) -> bool:
    return any(isinstance(source, Played) for source in config.sources)


def _told_elsewhere(config: NodeConfig) -> frozenset[str]:
    """Return the sensors of all sources but this machine."""
    others = (one for one in config.sources if not isinstance(one, MachineSource))
    return frozenset().union(*map(tells, others))


def _machine(source: MachineSource, config: NodeConfig) -> MachineTelemetry:
    return MachineTelemetry(source, own_cpu_s, elsewhere=_told_elsewhere(config))


class OpenSources:
    """The configured sources, ready to run, and the policy's clock.

    In a replay and with a scripted ``car``, ``clock`` runs ``rate`` times as fast as real time.
    """

    def __init__(
        self,
        config: NodeConfig,
        clock: Clock,
        metering: Metering,
        moved_bytes: Callable[[], int],
    ) -> None:
        self.clock, self.rate = clock, 1.0
        self.telemetry: list[Telemetry] = []
        self.discovery: Discovery | None = None
        self.car: ScriptedCar | None = None
        self._config, self._metering, self._moved_bytes = config, metering, moved_bytes
        for source in config.sources:
            match source:
                case Discovery():
                    self.discovery = source
                case ReplaySource():
                    played = Replay(Path(source.file), source.rate)
                    self.clock, self.rate = played.clock, source.rate
                    self.telemetry.append(played)
                case ScriptedSource():
                    self.car = ScriptedCar(source)
                    self.clock, self.rate = self.car.clock, self.car.rate
                    self.telemetry.append(self.car)
                case MqttSource():
                    self.telemetry.append(MqttTelemetry(source))
                case HomeAssistantSource():
                    self.telemetry.append(HomeAssistantTelemetry(source))
                case MachineSource():
                    self.telemetry.append(_machine(source, config))
                case _:
                    self.telemetry.append(TariffTelemetry(source, self._wants_tariff))
        self.follow(config.energy)

    def follow(self, preferences: Preferences) -> list[Telemetry]:
        """Adopt ``preferences``; add and return the built-in sources that they newly need."""
        self._config = msgspec.structs.replace(self._config, energy=preferences)
        strict = msgspec.structs.replace(preferences, run_without_cpu_sensor=False)
        needed = {name for _, names in lacking(strict) for name in names}
        running = {type(source) for source in self.telemetry}
        added: list[Telemetry] = []
        if needed & MACHINE_SENSORS and not running & {Replay, ScriptedCar, MachineTelemetry}:
            machine = MachineSource(charge=not _has_car(self._config))
            added.append(_machine(machine, self._config))
        solar = preferences.power_source in ("solar", "solar-or-cheap")
        if (needed & OWN_SENSORS or solar) and OwnUse not in running:
            added.append(OwnUse(self._metering, self._moved_bytes, self.rate))
        self.telemetry += added
        return added

    def route_is_mobile(self) -> bool:
        """Whether this machine is one of the sources, and may be on a mobile network now."""
        return any(type(one) is MachineTelemetry and one.may_be_mobile() for one in self.telemetry)

    def _wants_tariff(self) -> bool:
        """Whether a limit depends on the tariff. Otherwise the service is not contacted."""
        energy = self._config.energy
        return energy.max_price_per_kwh is not None or energy.max_carbon_g_per_kwh is not None


class OwnUse:
    """A telemetry source for this node's own power, energy and traffic."""

    def __init__(self, metering: Metering, moved_bytes: Callable[[], int], rate: float) -> None:
        self._metering = metering
        self._moved_bytes = moved_bytes
        self._every_s = max(OWN_MIN_S, OWN_S / rate)
        self.state = SourceState("this node", connected=True, sensors=tuple(sorted(OWN_SENSORS)))

    async def run(self, listener: Listener) -> None:
        """Report every few seconds, until cancelled."""
        while True:
            listener.say("own_power_w", self._metering.own_power_w)
            listener.say("own_energy_kwh", self._metering.own_energy_kwh)
            listener.say("own_traffic_mb", self._moved_bytes() / 1e6)
            await trio.sleep(self._every_s)


# ---- Home Assistant ------------------------------------------------------------------------------


async def run_home_assistant(
    discovery: Discovery,
    folder: Path,
    controller: PowerController,
    metering: Metering,
    units: Callable[[], int],
) -> None:
    """Appear as a device in Home Assistant, obey its switch and report to it, until cancelled.

    ``folder`` stores the device's id. Raises P2pfleetError.
    """
    async with trio.open_nursery() as nursery:

        async def obey(compute: bool) -> None:
            try:
                await controller.take_order("auto" if compute else "pause")
            except P2pfleetError as error:
                log.warning("cannot save the command from Home Assistant: %s", error)

        def wanted(compute: bool) -> None:
            nursery.start_soon(obey, compute)

        name = discovery.device or await trio.to_thread.run_sync(_device_id, folder / DEVICE_FILE)
        device = HomeAssistantDevice(discovery, name, __version__, wanted)
        controller.house = device
        nursery.start_soon(device.run)
        while True:
            decision = controller.decision
            figures = NodeFigures(
                allows_compute=controller.order.kind == "auto",
                action=decision.action,
                reason=decision.sentence,
                power_w=round(metering.own_power_w, 1),
                energy_kwh=metering.own_energy_kwh,
                units=units(),
            )
            device.tell(figures)
            with trio.move_on_after(HOME_ASSISTANT_S):
                await controller.decided.wait()


def _device_id(file: Path) -> str:
    with os_errors_explained(file):
        try:
            return file.read_text("ascii").strip()[:64]
        except FileNotFoundError, UnicodeDecodeError:
            name = random_device_id()
            replace_file(file, name.encode())
            return name


# ---- descriptions for the owner ------------------------------------------------------------------


def unheard(config: NodeConfig) -> list[str]:
    """Warn of each preference that keeps the node paused because no source has its sensor."""
    if _is_played(config):
        return []
    told = OWN_SENSORS | MACHINE_SENSORS
    for source in config.sources:
        told |= tells(source)
    missing = lacking(config.energy, told)
    if not told & CAR_SENSORS and any(set(names) & CAR_SENSORS for _, names in missing):
        return [NO_CAR_SOURCE]
    return [
        f"energy.{preference} needs {' or '.join(names)}, which no [[telemetry]] section "
        "provides, so the node stays paused. Add a source for it, or set the preference to false."
        for preference, names in missing
    ]


def unreadable(config: NodeConfig) -> list[tuple[str, str]]:
    """Return the fault and the remedy for each limit whose sensor this machine cannot read now."""
    if _is_played(config):
        return []
    machine = _machine(MachineSource(), config)
    silent = {name for name, value in machine.look().items() if value is None}
    return [
        (
            f"energy.{preference} keeps the node paused, because it cannot read "
            f"{' or '.join(names)} here. {machine.state.trouble}",
            f"Switch the limit off in node.toml, or add a [[telemetry]] source for {names[0]}.",
        )
        for preference, names in lacking(config.energy)
        if set(names) <= silent
    ]


def heat_warning(config: NodeConfig) -> list[str]:
    """Say what a heat limit does on a machine without a sensor for it; nothing if it has one."""
    if config.energy.max_cpu_celsius is None or "cpu_celsius" in _told_elsewhere(config):
        return []
    if _is_played(config) or cpu_heat() is not None:
        return []
    if config.energy.run_without_cpu_sensor:
        return ["The node can read no temperature sensor here, so the heat limit has no effect."]
    return [
        "The node can read no temperature sensor here, so max_cpu_celsius keeps it paused. Set "
        "that to false, or set run_without_cpu_sensor = true."
    ]


def reportable(config: NodeConfig) -> frozenset[str]:
    """Return the sensors that a limit could use. A replay's are known only from its readings."""
    if _is_played(config):
        return frozenset()
    own = OWN_SENSORS | tells(MachineSource(charge=not _has_car(config)))
    return (own - absent_sensors()) | _told_elsewhere(config)


def source_name(source: Any) -> str:
    """Return a short name for a source's kind."""
    kind = source.__struct_config__.tag or "home-assistant device"
    profile = getattr(source, "profile", "")
    return f"{kind} {profile}".strip()


def service_of(source: Any) -> tuple[str, str] | None:
    """Return the network address that a source contacts, and what that service learns.

    The result is ``None`` for a source that stays on this machine.
    """
    match source:
        case Discovery():
            figures = (
                "whether this node is computing, why not, its power and energy use, and its unit "
                "count"
            )
            return source.where, f"{figures}; for your Home Assistant"
        case MqttSource():
            return source.where, (
                "that a client is connected and which topics it subscribes to; nothing is published"
            )
        case HomeAssistantSource():
            return source.url, "which entities are read, with your token"
        case OctopusSource():
            return source.url, "your tariff, which reveals your region"
        case TibberSource():
            return source.url, "your token, which identifies your home"
        case UkCarbonSource():
            return source.url, "your region, if you set one"
        case EvccTariffSource():
            return source.url, "that a client requests prices"
        case _:
            return None


def tells(source: Any) -> frozenset[str]:
    """Return the sensors that a source can report."""
    match source:
        case MqttSource():
            fields = profile_of(source).fields
            return frozenset(field.sensor for field in fields if field.sensor in KINDS)
        case HomeAssistantSource():
            return frozenset(entity.sensor for entity in source.entities)
        case MachineSource():
            return MACHINE_SENSORS | (BATTERY_SENSORS if source.charge else frozenset())
        case Discovery():
            return frozenset()
        case _:
            return frozenset({"price_per_kwh", "carbon_g_per_kwh"})


def _has_car(config: NodeConfig) -> bool:
    """Whether the policy's battery is a car's rather than this machine's."""
    names = frozenset[str]().union(*(tells(source) for source in config.sources))
    return "state_of_charge_pct" in names or config.energy.only_parked
