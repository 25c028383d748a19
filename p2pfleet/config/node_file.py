"""Load ``node.toml`` and apply command-line overrides."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from p2pfleet.config.addresses import (
    check_addresses,
    check_announced,
    check_bootstrap,
    check_listen,
    on_loopback,
)
from p2pfleet.config.devices import (
    BROWSER_MB,
    DEVICES_KEYS,
    TAB_MB,
    DevicesConfig,
    browser_memory_mb,
    checked_devices,
)
from p2pfleet.config.energy import checked_energy
from p2pfleet.config.machine_share import (
    LARGE_UNIT_MB,
    MAX_SLOTS,
    UNIT_MB,
    Megabytes,
    default_settings,
    worker_settings,
)
from p2pfleet.config.network_file import MAX_BOOTSTRAP, NETWORK_FILE, load_network
from p2pfleet.config.page import PAGE_KEYS, FileName, PageConfig, checked_page
from p2pfleet.config.sections import keys_of, read_section
from p2pfleet.config.toml_file import ConfigError, Mistakes, checked, checked_peers, read_toml
from p2pfleet.config.work import checked_work
from p2pfleet.core.errors import suggest, usage_error, uses_keywords
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.energy import DEFAULT_HEAT, HOME, Departure, Preferences
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.metering import MeterConfig
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.rules.hosts import PLACES_MAX
from p2pfleet.core.wire.messages import DisplayName
from p2pfleet.system import HAS_NAMESPACES
from p2pfleet.system.console import quote
from p2pfleet.system.files import data_folder

NODE_FILE = "node.toml"
DATA_DIR_VARIABLE = "P2PFLEET_DATA_DIR"
NO_PROJECT = suggest(
    "Help a project with '{}' (the link is on its page), or start your own with '{}'.",
    "join LINK",
    "project new",
)
MAX_LISTEN = 16
MAX_ANNOUNCED = 8
MAX_SOURCES = 16
DISK_MB = 10240
_FLUCTUATING = frozenset({"power_source", "max_price_per_kwh", "max_carbon_g_per_kwh"})

Role = Literal["volunteer", "publisher", "bootstrap"]


class Sections(msgspec.Struct, frozen=True):
    """Sections that others than this module can read: they are adapters' affair."""

    telemetry: tuple[dict[str, Any], ...] = ()
    home_assistant: dict[str, Any] = {}


SectionReader = Callable[[Sections, Path, Mistakes], tuple[Any, ...]]
"""Reads them; files in them are relative to the folder. What is wrong becomes a mistake."""


class _PlainKeys(msgspec.Struct, frozen=True, kw_only=True):
    """The keys whose values ``NodeConfig`` takes as they are. A field here is all a key needs."""

    offline: bool = False
    worker: bool = False
    announce: Annotated[tuple[str, ...], Meta(max_length=MAX_ANNOUNCED)] = ()
    bulk_port: Annotated[int, Meta(ge=0, le=65535)] = 0
    mdns: bool = True
    dht: bool = True
    upnp: bool | Literal["auto"] = "auto"
    relay: Literal["auto", "on", "off"] = "auto"
    peers: Annotated[int, Meta(ge=2, le=50)] = 24
    places: Annotated[int, Meta(ge=8, le=PLACES_MAX)] | None = None
    timeout_multiplier: Annotated[int, Meta(ge=1, le=20)] = 1
    memory_mb: Megabytes = UNIT_MB
    total_memory_mb: Megabytes | None = None
    disk_mb: Annotated[int, Meta(ge=64, le=2**30)] = DISK_MB
    custody_mb: Annotated[int, Meta(ge=0, le=2**30)] = DISK_MB // 4
    unit_cpu_s: Annotated[int, Meta(ge=1, le=24 * 3600)] = 3600
    cpu_percent: Annotated[int, Meta(ge=1, le=100)] = 100
    contrib_ops: bool | None = None
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    recording: bool = False
    agreed: bool = False
    display_name: DisplayName = ""
    heard_days: Annotated[int, Meta(ge=0, le=7)] = 7
    owner_bans: bool = True
    visitors: bool = False
    visitors_max: Annotated[int, Meta(ge=1, le=10_000)] = 500


class NodeConfig(_PlainKeys, frozen=True):
    """The effective configuration of a node.

    Most fields are the ``node.toml`` keys of the same name, documented in ``nodes/*/node.toml``.
    Sizes are in MiB. The others:

    Attributes:
        bootstrap: The addresses from the network file, ``node.toml`` and the command line.
        slots: Units that run at once, one thread each; 0 unless the node is a volunteer.
        page: The ``page_*`` keys.
        devices: The ``devices_*`` keys, those for the GPU, and ``browser``.
        based_on: The policy that ``energy`` starts from: "vehicle", "home" or "none".
        departures: The car's scheduled departures, from ``[[energy.departures]]``.
        sources: Telemetry sources, if parsed (see ``p2pfleet.node.telemetry_setup``).
        upnp_told: The owner has seen the notice about UPnP; not settable in a file.
        slow_s: Extra seconds for which a testnet node holds each unit; not settable in a file.
        foreground: A testnet node runs units at normal priority; not settable in a file.
        beside: The data folder of a testnet's publisher, whose models this node links instead of
            downloading them; not settable in a file.
        file: The configuration file that was read, if any.
        gpu_flag: The GPU is on by ``run --gpu``, whatever the file says.
        memory_mb_without_gpu: A unit's limit before it was lowered for the GPU's browser, or 0.
        competes: The process cannot yield to other programs; not settable in a file.
    """

    data_dir: Path
    network: NetworkFile
    listen: tuple[str, ...]
    bootstrap: tuple[str, ...]
    roles: tuple[str, ...]
    slots: int
    trusted_publishers: tuple[PeerId, ...] = ()
    upnp_told: bool = False
    energy: Preferences = Preferences()
    based_on: str = "none"
    departures: tuple[Departure, ...] = ()
    meter: MeterConfig = MeterConfig()
    work: Choice = Choice()
    page: PageConfig = PageConfig()
    sources: tuple[Any, ...] = ()
    slow_s: float = 0.0
    foreground: bool = False
    beside: Path | None = None
    file: Path | None = None
    devices: DevicesConfig = DevicesConfig()
    gpu_flag: bool = False
    memory_mb_without_gpu: int = 0
    competes: bool = False

    @property
    def upnp_mode(self) -> Literal["auto", "on", "off"]:
        """Whether ports are mapped. "auto" needs an owner who was told, and an open network."""
        if self.upnp != "auto":
            return "on" if self.upnp else "off"
        kind = self.network.parameters
        return "auto" if self.upnp_told and not (kind.testnet or kind.closed) else "off"

    @property
    def in_browser(self) -> bool:
        """Whether the node starts a browser for strangers' units, and runs none natively."""
        wanted = self.devices.browser
        wanted = not HAS_NAMESPACES if wanted is None else wanted
        return wanted and self.slots > 0 and not self.devices.only

    @property
    def browser_mb(self) -> int:
        """The memory that is set aside for the GPU's browser and its unit."""
        used = self.devices.gpu and self.slots > 0 and not self.in_browser
        return browser_memory_mb(self.memory_mb, self.total_memory_mb) if used else 0

    def with_room_for_gpu(self) -> NodeConfig:
        """Lower a unit's limit that is the whole total, as a new volunteer's, if ``gpu`` is set."""
        whole = self.memory_mb == self.total_memory_mb and self.memory_mb > UNIT_MB
        if not (whole and self.devices.gpu and self.slots and not self.in_browser):
            return self
        both_mb = self.memory_mb - BROWSER_MB
        gpu_mb = max(UNIT_MB, min(LARGE_UNIT_MB, both_mb - LARGE_UNIT_MB))
        unit_mb = max(UNIT_MB, both_mb - gpu_mb)
        return msgspec.structs.replace(
            self, memory_mb=unit_mb, memory_mb_without_gpu=self.memory_mb
        )

    def without_gpu(self) -> NodeConfig:
        """Give the native slots the memory that is set aside for the GPU's browser."""
        devices = msgspec.structs.replace(self.devices, gpu=False)
        unit_mb = self.memory_mb_without_gpu or self.memory_mb
        return msgspec.structs.replace(self, devices=devices, memory_mb=unit_mb)

    @property
    def units_memory_mb(self) -> int:
        """The most that the memory limits of the running units add up to.

        That leaves out the GPU's browser, but includes the one of ``in_browser``.
        """
        each_full = self.slots * self.memory_mb
        if self.in_browser:
            # As much again as the browser takes is for its copies of the models.
            return self.total_memory_mb or each_full + 2 * BROWSER_MB + self.slots * TAB_MB
        if self.total_memory_mb is None:
            return each_full
        return min(each_full, self.total_memory_mb - self.browser_mb)

    @property
    def unit_limits(self) -> Limits:
        """What one unit may use at most, whatever its job asks for."""
        memory_bytes = self.memory_mb * 2**20
        return Limits(
            memory_bytes=memory_bytes,
            cpu_ms=self.unit_cpu_s * 1000,
            output_bytes=min(memory_bytes, 2**32),
        )


_PLAIN_KEYS = keys_of(_PlainKeys)
NODE_KEYS: dict[str, Any] = {
    "network": FileName,
    "listen": Annotated[tuple[str, ...], Meta(min_length=1, max_length=MAX_LISTEN)],
    "bootstrap": Annotated[tuple[str, ...], Meta(max_length=MAX_BOOTSTRAP)],
    **_PLAIN_KEYS,
    "patience": _PLAIN_KEYS["timeout_multiplier"],  # an alias
    "roles": Annotated[tuple[Role, ...], Meta(min_length=1, max_length=3)],
    "slots": Annotated[int, Meta(ge=0, le=MAX_SLOTS)],
    "trusted_publishers": Annotated[
        tuple[Annotated[str, Meta(max_length=80)], ...], Meta(max_length=256)
    ],
    "energy": dict[str, Any],
    "meter": dict[str, Any],
    "work": dict[str, Any],
    "telemetry": Annotated[tuple[dict[str, Any], ...], Meta(max_length=MAX_SOURCES)],
    "home_assistant": dict[str, Any],
    **PAGE_KEYS,
    **DEVICES_KEYS,
}


def load_config(
    file: Path | None,
    *,
    data_dir: Path | None = None,
    network: Path | None = None,
    listen: Sequence[str] = (),
    bootstrap: Sequence[str] = (),
    roles: Sequence[str] | None = None,
    slots: int | None = None,
    read_sections: SectionReader | None = None,
    sized: bool = False,
    competes: bool = False,
) -> NodeConfig:
    """The configuration in ``file``, overridden by what the other arguments give.

    Without ``file`` it is ``node.toml`` of the data folder; where that is missing, the defaults of
    a volunteer at home. Outside testnets, these and a ``sized`` file get their cores
    and memory from :func:`default_settings`. The network comes from ``network``, else from the file
    that the configuration names (relative to itself), else the data folder's ``network.toml``.
    ``bootstrap`` adds addresses, everything else replaces. Without ``read_sections`` the sections
    about telemetry are passed over. A process that ``competes`` with other programs pauses for them
    by default. Raises :class:`ConfigError` with every mistake, or :class:`P2pfleetError` when a
    file is missing or unreadable.
    """
    folder = (data_dir or default_data_dir()).absolute()
    if file is None and (folder / NODE_FILE).exists():
        file = folder / NODE_FILE
    text, table = ("", {}) if file is None else read_toml(file)
    mistakes = Mistakes(text, NODE_KEYS)
    values = checked(table, NODE_KEYS, mistakes)
    _resolve_alias(table, values, mistakes)
    check_addresses(values.get("listen", ()), "listen", check_listen, mistakes)
    check_addresses(values.get("announce", ()), "announce", check_announced, mistakes)
    check_addresses(values.get("bootstrap", ()), "bootstrap", check_bootstrap, mistakes)
    check_addresses(listen, "command line", check_listen, mistakes)
    check_addresses(bootstrap, "command line", check_bootstrap, mistakes)

    chosen = tuple(dict.fromkeys(values.get("roles", ("volunteer",)) if roles is None else roles))
    found = _find_network(file, folder, network, values.get("network"), mistakes)
    donates = found is not None and not found.parameters.testnet and "volunteer" in chosen
    values |= _sized(values, folder, chosen, by_machine=donates and (file is None or sized))
    count = _slots(values, chosen, roles, slots, mistakes)
    _check_network_use(values, chosen, found, mistakes)
    _check_sizes(values, mistakes)
    meter = read_section(values.get("meter", {}), MeterConfig, "meter", mistakes)
    sections = Sections(values.get("telemetry", ()), values.get("home_assistant", {}))
    origin = folder if file is None else file.absolute().parent
    sources = () if read_sections is None else read_sections(sections, origin, mistakes)
    work = checked_work(values.get("work", {}), mistakes)
    page = checked_page(values, origin, mistakes)
    devices = checked_devices(values, origin, mistakes)
    trusted = checked_peers(values.get("trusted_publishers", ()), "trusted_publishers", mistakes)
    section = values.get("energy", {})
    if donates:
        section = _based(section, file, mistakes)
        if competes:
            section = _load_pause(section, values.get("worker", False)) | section
    energy, departures = checked_energy(section, values.get("cpu_percent", 100), mistakes)
    if mistakes.found:
        raise ConfigError(
            str(file) if file else "the command line",
            mistakes.found,
            suggest("Fix the settings, then run '{}'.", "config check"),
        )
    if found is None:
        raise usage_error(
            f"{folder} has not joined a network yet.",
            "To compute on this machine alone, use Client.local(). " * uses_keywords()
            + NO_PROJECT
            + " With a network file, pass --network or run: "
            f"p2pfleet init --network FILE --data-dir {quote(folder)}",
        )
    return NodeConfig(
        data_dir=folder,
        network=found,
        listen=tuple(listen) or values.get("listen") or default_listen(found),
        bootstrap=tuple(
            dict.fromkeys((*found.bootstrap, *values.get("bootstrap", ()), *bootstrap))
        ),
        roles=chosen,
        slots=count,
        trusted_publishers=trusted,
        energy=energy,
        based_on=section.get("based_on", "none"),
        work=work,
        page=page,
        devices=devices,
        departures=departures,
        sources=sources,
        competes=competes,
        meter=meter or MeterConfig(),
        file=None if file is None else file.absolute(),
        **{key: values[key] for key in _PLAIN_KEYS if key in values},
    ).with_room_for_gpu()


def gpu_settings(folder: Path) -> DevicesConfig:
    """Return the native GPU's settings in a data folder, which need not exist or have a network."""
    file = folder / NODE_FILE
    text, table = read_toml(file) if file.exists() else ("", {})
    mistakes = Mistakes(text, NODE_KEYS)
    own = {key: value for key, value in table.items() if key in ("gpu_device", "gpu_python")}
    found = checked_devices(checked(own, NODE_KEYS, mistakes), folder.absolute(), mistakes)
    if mistakes.found:
        where = str(file) if own else "the environment"
        raise ConfigError(where, mistakes.found, "Fix the setting, and try again.")
    return found


def _based(section: dict[str, Any], file: Path | None, mistakes: Mistakes) -> dict[str, Any]:
    """Return a volunteer's ``[energy]`` section with ``based_on`` set.

    A file that lost its end, or all of it, when the power failed must not let a car's computer run
    without any limit: it has to say which preferences it begins with. Without a file they are those
    of a home machine.
    """
    if "based_on" in section:
        return section
    if file is not None:
        mistakes.add(
            "energy.based_on",
            'it is missing; set it to "vehicle", "home", or "none" (no limits) to select when '
            "this machine may compute. If it was set before, the file is damaged: compare it with "
            "a backup or with the profile",
        )
    return {"based_on": "home", **DEFAULT_HEAT, **section}


def _load_pause(section: dict[str, Any], worker: bool) -> dict[str, Any]:
    """Return the defaults of ``[energy]`` that stand in for a low priority.

    An owner who chose no limits gets none. The workers' profile makes that choice for its users.
    """
    if section["based_on"] == "none" and not worker:
        return {}
    # A person should not share a core for a minute, but sun and prices need that dwell time.
    prompt = section["based_on"] == "home" and _FLUCTUATING.isdisjoint(section)
    return {"max_others_cpu_pct": HOME.max_others_cpu_pct} | ({"dwell_s": 10} if prompt else {})


def default_data_dir() -> Path:
    """The platform's data folder for p2pfleet, or what ``P2PFLEET_DATA_DIR`` names."""
    named = os.environ.get(DATA_DIR_VARIABLE)
    if named:
        return Path(named).expanduser().absolute()
    return data_folder()


def default_listen(network: NetworkFile) -> tuple[str, ...]:
    """Where a node listens that was not told: everywhere, or on a local testnet only there."""
    local = bool(network.bootstrap) and all(map(on_loopback, network.bootstrap))
    if network.parameters.testnet and local:
        return ("/ip4/127.0.0.1/tcp/0",)
    return ("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0")


def _resolve_alias(table: dict[str, Any], values: dict[str, Any], mistakes: Mistakes) -> None:
    if "patience" in table and "timeout_multiplier" in table:
        mistakes.add("patience", "is an alias of timeout_multiplier; set only one of them")
    elif "patience" in values:
        values["timeout_multiplier"] = values["patience"]


def _sized(
    values: dict[str, Any], folder: Path, chosen: Sequence[str], by_machine: bool
) -> dict[str, Any]:
    """Return the cores and memory that follow from a worker's allocation, or from the machine."""
    if values.get("worker") and "volunteer" in chosen:
        return dict(worker_settings(values))
    return dict(default_settings(folder)) if by_machine else {}


def _slots(
    values: dict[str, Any], chosen: Sequence[str], roles: Sequence[str] | None, slots: int | None,
    mistakes: Mistakes,
) -> int:  # fmt: skip
    """Return the slots for the ``chosen`` roles. ``roles`` and ``slots`` are the command's."""
    asked = values.get("slots") if slots is None else slots
    if roles is not None and slots is None and "volunteer" not in chosen:
        asked = 0  # the command decides; what the file says of volunteering does not apply
    if asked and "volunteer" not in chosen:
        mistakes.add(
            "slots",
            f'{asked} slots, but the node is not a volunteer: add "volunteer" to roles, or set '
            "slots to 0",
        )
    elif asked == 0 and "volunteer" in chosen:
        mistakes.add("slots", "a volunteer needs at least 1; to run nothing, remove the role")
    return (asked or 1) if "volunteer" in chosen else 0


def _check_network_use(
    values: dict[str, Any], chosen: Sequence[str], found: NetworkFile | None, mistakes: Mistakes
) -> None:
    if values.get("offline") and (values.get("visitors") or "bootstrap" in chosen):
        mistakes.add("offline", "a gateway or a bootstrap node needs the network; remove this line")
    if values.get("visitors") and found is not None and found.parameters.closed:
        mistakes.add("visitors", "a closed network admits no visitors; pair the devices instead")


def _check_sizes(values: dict[str, Any], mistakes: Mistakes) -> None:
    """Check that each part fits its total, and set the default of ``custody_mb``."""
    unit_mb = values.get("memory_mb", UNIT_MB)
    if unit_mb > values.get("total_memory_mb", unit_mb):
        mistakes.add(
            "total_memory_mb",
            f"{values['total_memory_mb']} MiB is less than memory_mb ({unit_mb} MiB); raise it or "
            "lower memory_mb",
        )
    disk_mb = values.get("disk_mb", DISK_MB)
    custody_mb = values.setdefault("custody_mb", disk_mb // 4)
    if custody_mb > disk_mb:
        mistakes.add(
            "custody_mb",
            f"{custody_mb} MiB exceeds disk_mb ({disk_mb} MiB); lower it or raise disk_mb",
        )


def _find_network(
    file: Path | None,
    folder: Path,
    given: Path | None,
    named: str | None,
    mistakes: Mistakes,
) -> NetworkFile | None:
    if given is not None:
        return load_network(given)
    path = folder / NETWORK_FILE
    if named is not None and file is not None:
        path = file.parent / named
        if not path.exists():
            mistakes.add("network", f"there is no file {path}")
            return None
    return load_network(path) if path.exists() else None
