"""Describe the effective settings of a node in words, for ``config check``."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from msgspec.structs import replace

from p2pfleet.config.devices import DevicesConfig
from p2pfleet.config.energy import energy_document
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.node.agreement.agreement_text import heat_limit

LABEL_WIDTH: Final = 16
_MODES: Final = {"auto": "automatic", "on": "on", "off": "off"}
RULES: Final = {
    "only_parked": "computes only while parked",
    "pause_on_drive": "pauses during a drive",
    "never_wake_vehicle": "never wakes the car",
    "pause_on_user_present": "pauses while somebody is in the car",
    "pause_on_climate": "pauses while the climate control runs",
    "pause_on_update": "pauses during the car's software update",
    "pause_on_sentry": "pauses in sentry mode",
    "only_plugged": "computes only while plugged in",
    "min_soc_pct": "pauses below {:g} % charge",
    "resume_soc_pct": "resumes at {:g} % charge",
    "reserve_range_km": "keeps a range of {:g} km",
    "max_cabin_celsius": "pauses at {:g} °C in the cabin",
    "max_battery_celsius": "pauses at {:g} °C in the battery",
    "max_cpu_celsius": "pauses at {:g} °C in the processor",
    "min_outside_celsius": "pauses at {:g} °C outside, or colder",
    "daily_kwh_cap": "uses at most {:g} kWh a day",
    "session_kwh_cap": "uses at most {:g} kWh a session",
    "max_power_w": "draws at most {:g} W",
    "wifi_only": "pauses on a mobile network",
    "daily_mb": "transfers at most {:,.10g} MB a day",
    "metered_daily_mb": "transfers at most {:,.10g} MB a day on a metered connection",
    "max_price_per_kwh": "power is cheap up to {:g} a kWh",
    "max_carbon_g_per_kwh": "power is cheap up to {:g} g of CO2 a kWh",
    "max_others_cpu_pct": "pauses while other programs use over {:g} % of the processor",
    "keep_awake": "prevents sleep while there is work",
}
"""The rules of the energy policy that are off by default. The other keys only tune them."""


def config_lines(config: NodeConfig, sources: Sequence[str], agreed: bool) -> list[str]:
    """Format the settings that apply to the node's roles. ``sources`` name its telemetry."""
    parameters = config.network.parameters
    ways = {"the DHT": config.dht, "mDNS": config.mdns}
    facts: dict[str, Sequence[str]] = {
        "folder": [str(config.data_dir)],
        "network": [f"{parameters.name} ({config.network.id.hex()[:8]})"],
        "puzzle": [f"{parameters.puzzle_bits} bits"],
        "roles": [", ".join(config.roles) + (", as a worker" if config.worker else "")],
        "name": [config.display_name] if config.display_name else [],
        "listens on": config.listen,
        "announces": config.announce,
        "bootstrap": config.bootstrap or ["no address"],
        "discovery": [", ".join(f"{way} is {'on' if on else 'off'}" for way, on in ways.items())],
        "peers": [f"aims for {config.peers}"],
        "routers": [f"UPnP is {_MODES[config.upnp_mode]}, relaying is {_MODES[config.relay]}"],
        "disk": [f"{config.disk_mb:,} MiB, of which {config.custody_mb:,} for offline publishers"],
        **(_volunteer_facts(config, agreed) if config.slots else {}),
        "telemetry": sources,
        "page": [config.page.url or f"on port {config.page.port}"] if config.page.port else [],
        "visitors": [f"at most {config.visitors_max:,} browser tabs"] if config.visitors else [],
        "log level": [config.log_level + (", with a recording" if config.recording else "")],
    }
    return [
        f"{'' if number else label:<{LABEL_WIDTH}}{text}"
        for label, texts in facts.items()
        for number, text in enumerate(texts)
    ]


def _volunteer_facts(config: NodeConfig, agreed: bool) -> dict[str, Sequence[str]]:
    work, total = config.work, config.total_memory_mb
    together = "" if total is None else f", {total:,} MiB together"
    publishers = "the publishers that a project lists, or any in a network without a project"
    return {
        "agreement": ["accepted" if agreed else "not accepted yet"],
        "units at once": [f"{config.slots}, for {config.cpu_percent} % of the time"],
        "memory": [f"{config.memory_mb:,} MiB a unit{together}"],
        "processor time": [f"{config.unit_cpu_s:,} s a unit"],
        "GPU": [_gpu_text(config.devices)],
        "works for": [publishers if work.strangers else "only allowed publishers"],
        "allows": _peers(work.allow),
        "refuses": _peers(work.deny),
        "trusts": _peers(config.trusted_publishers),
        "only subjects": work.subjects,
        "not subjects": work.not_subjects,
        "energy policy": list(_rules(config)) or ["no limits"],
    }


def _peers(peers: Sequence[PeerId]) -> list[str]:
    return list(map(peer_text, peers))


def _rules(config: NodeConfig) -> Iterator[str]:
    policy = replace(config.energy, max_cpu_celsius=heat_limit(config))
    for key, text in RULES.items():
        if (value := getattr(policy, key)) is not None and value is not False:
            yield text.format(value)
    if not policy.run_on_battery:
        yield "pauses on battery power"
    if not policy.run_if_user_active:
        yield f"computes only after {policy.idle_before_running_s:g} s without a user"
    if policy.pause_for_programs:
        yield f"pauses for the programs {', '.join(policy.pause_for_programs)}"
    has_limit = policy.max_price_per_kwh is not None or policy.max_carbon_g_per_kwh is not None
    is_always_cheap = "cheap" in policy.power_source and not has_limit
    if policy.power_source != "any" and not is_always_cheap:
        yield f"computes only on {policy.power_source.replace('-', ' ')} power"
    times: dict[str, Any] = energy_document(policy, config.departures)
    for one in times.get("windows", ()):
        days = ", ".join(one["days"])
        yield f"computes from {one['start']} to {one['end']} at {one['share_pct']} % on {days}"
    for one in times.get("departures", ()):
        yield f"expects a trip of {one['trip_km']:g} km at {one['at']} on {', '.join(one['days'])}"


def _gpu_text(devices: DevicesConfig) -> str:
    if not devices.gpu_native:
        return "on" if devices.gpu else "off"
    native = f"{devices.native_device} without a sandbox, for trusted publishers"
    return f"on in a browser; {native}" if devices.gpu else native
