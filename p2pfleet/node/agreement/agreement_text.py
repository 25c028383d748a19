"""The terms of the volunteer agreement, with the figures of this machine and its settings."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from p2pfleet.adapters.telemetry.sensors.heat import cpu_heat
from p2pfleet.config.node_file import NODE_FILE, NodeConfig
from p2pfleet.core.rules.energy.limits import below_critical
from p2pfleet.core.rules.energy.metering import cpu_w
from p2pfleet.node.agreement import car_terms
from p2pfleet.node.agreement.sandbox_check import check_sandbox
from p2pfleet.node.data_dir import folder_option, pool_of
from p2pfleet.node.profiles import VEHICLE
from p2pfleet.node.project.folders import project_folders
from p2pfleet.system import HAS_NAMESPACES, usable_cores, usable_memory
from p2pfleet.system.browsers import browser_name
from p2pfleet.system.console import quote

if TYPE_CHECKING:
    from p2pfleet.ports.sandbox import Backend

IP_NOTE: Final = "Other peers see this machine's IP address."
UPNP_NOTE: Final = (
    "The node may ask your router to forward two ports for each open project while it runs "
    "(UPnP); 'upnp = false' in node.toml prevents that."
)
_ROUTER: Final = "Open projects may ask your router for ports (UPnP). "
_NAMED: Final = "A closed project's owner sees this machine's name. "


def summary_rows(config: NodeConfig, trusts: bool = False) -> dict[str, str]:
    """Return the main terms by their labels. With ``trusts``, a project is about to be trusted."""
    from p2pfleet.node.machine import backend_for, in_tabs
    from p2pfleet.node.project.trust import keeps_a_sandbox, trusted_in

    trusts |= bool(config.trusted_publishers or trusted_in(project_folders(config.data_dir)))
    kind = "a browser's" if in_tabs(config) else "a"
    runs = f"Models and data of people you do not know, in {kind} sandbox. No sandbox is perfect."
    if check_sandbox(config).problem and not trusts:
        runs = f"Nothing, until the warning above is dealt with. Then: {runs}"
    if backend_for(config).in_browser:
        runs += " It downloads and starts browser software."
    runs += " Models reach the GPU." if config.devices.any_gpu else ""
    if trusts:
        needed = "only grade C" if keeps_a_sandbox(config) else "no sandbox"
        runs += f" Trusted publishers need {needed}."
    heat, daily = heat_limit(config), config.energy.daily_mb
    watts = cpu_w(config.meter, os.cpu_count() or 1) * config.slots + config.meter.awake_w
    when = "plus the GPU's" if config.devices.any_gpu else "while computing"
    notes = (_ROUTER if config.upnp else "") + (_NAMED if config.worker else "")
    power = {
        "Power": f"About {watts:.0f} W extra {when}. "
        + ("No heat limit." if heat is None else f"Pauses at {heat:g} °C.")
    }
    rows = {
        "Runs": runs,
        "Uses": f"Up to {config.slots} of the {usable_cores()} cores at the lowest priority, "
        f"{config.units_memory_mb + config.browser_mb:,} of {usable_memory().total // 2**20:,} "
        f"MiB of memory for models, and {config.disk_mb:,} MiB of disk.",
        **(car_terms.short_terms(config, watts) if config.based_on == VEHICLE else power),
        "Network": f"Peers see your IP address and when this machine works. {notes}"
        + (f"At most {daily:,.10g} MB a day." if daily else "No daily traffic limit."),
        "To stop": "'p2pfleet pause' pauses. 'p2pfleet leave' or 'p2pfleet agreement withdraw' "
        "ends it." + (" Add your --data-dir to each." if folder_option(config.data_dir) else ""),
    }
    if config.worker:
        rows["Uses"] += " It adapts at every start."
        rows["To stop"] = "'p2pfleet pause' pauses all workers, and 'p2pfleet leave' ends them."
    return rows


def agreement_rows(config: NodeConfig) -> dict[str, str]:
    """Return all terms by their labels."""
    from p2pfleet.node.machine import backend_for

    backend = backend_for(config)
    awake = " With keep_awake, computing keeps the machine from sleeping."
    folder, where = quote(config.data_dir), folder_option(config.data_dir)
    memory_mb = config.units_memory_mb + config.browser_mb
    rows = {
        "What runs": _confinement_text(config, backend),
        "Browsers": _browser_text(config, backend),
        "Cores": f"Up to {config.slots} of the {usable_cores()} available run models, at the "
        "lowest priority. The node transfers and checks data at normal priority.",
        "Memory": f"Up to {memory_mb:,} of {usable_memory().total // 2**20:,} MiB for "
        "running models. The node itself, and its copies of the models, inputs and outputs in "
        "use, come on top.",
        "Heat": _heat_text(config),
        "Power": _power_text(config) + (awake if config.energy.keep_awake else ""),
        **(car_terms.all_terms(config) if config.based_on == VEHICLE else {}),
        "Disk": f"Up to {config.disk_mb} MiB in {folder}, apart from jobs that you publish.",
        "Network": _traffic_text(config),
        "Ports": UPNP_NOTE if config.upnp else "The node does not ask your router to forward any.",
        "Privacy": "Other peers, and the web server of a project's page, see this machine's IP "
        "address and that it takes part. Peers also see when it is online and when it works, and "
        "can infer your habits from that. "
        f"'p2pfleet privacy{where}' lists everything that leaves this machine.",
        "To change": f"p2pfleet ui{where}   sets cores, memory, heat and traffic; node.toml has "
        "every limit. They apply to all projects on this machine together.",
        "To pause": f"p2pfleet pause{where}   stops computing; transfers go on",
        "To choose": f"p2pfleet work{where}   shows and selects publishers and subjects",
        "To leave": f"p2pfleet leave{where}   ends one project, and deletes its models and data",
        "To withdraw": f"p2pfleet agreement withdraw{where}",
        "To uninstall": f"p2pfleet uninstall   removes the program, and asks about {folder}",
    }
    if config.worker:
        pool = pool_of(config.data_dir) or config.data_dir
        rows["Cores"] += " At every start, cores and memory follow what the worker is allotted."
        rows["Privacy"] = _NAMED + rows["Privacy"]
        rows["To change"] = f"Edit {quote(pool / NODE_FILE)}, which has the limits of each worker."
        rows["To withdraw"] = f"p2pfleet leave{folder_option(pool)}   ends all workers"
    return rows


def _confinement_text(config: NodeConfig, backend: Backend) -> str:
    text = "ONNX models and data from people you do not know. They run "
    if HAS_NAMESPACES:
        kind = "a browser's" if backend.in_browser else "a kernel"
        return (
            f"{text}in {kind} sandbox with no access to files, the network or other programs. No "
            "sandbox is perfect."
        )
    text += "only in a browser's sandbox, like a web page. No sandbox is perfect."
    if config.slots and backend.open is not None:
        text = "Only ONNX models and data of the publishers that you trust."
    return (
        f"{text} Models of publishers that you choose to trust ('p2pfleet work trust', or "
        "trusted_publishers in node.toml) run with no sandbox, so trust only those who may read "
        "and change your files. Agreeing to this text trusts nobody."
    )


def _browser_text(config: NodeConfig, backend: Backend) -> str:
    from p2pfleet.node.gpus.consent import NO_SANDBOX

    return _tabs_text(config, backend) + (f" {NO_SANDBOX}" if config.devices.gpu_native else "")


def _tabs_text(config: NodeConfig, backend: Backend) -> str:
    if backend.in_browser:
        text = (
            f"The node starts {browser_name()} without a window, in a profile of its own, and "
            "downloads its engine (35 MB) from the npm registry once. Devices that you pair "
            "compute too."
        )
        gpu = " Models reach the GPU's driver. Its memory and power come on top of the figures."
        return text + gpu if config.devices.gpu else text
    text = "On devices that you pair, models run in the browser's sandbox instead."
    if config.devices.gpu:
        text += (
            f" So they do here, in {browser_name()}, from where they reach the GPU's driver. "
            "The GPU's memory and power, and a core that feeds it, come on top of the figures "
            "below."
        )
    return text


def heat_limit(config: NodeConfig) -> float | None:
    """Return the processor's temperature at which this machine pauses, given its sensor."""
    limit, heat = config.energy.max_cpu_celsius, cpu_heat()
    if limit is None or (heat is None and config.energy.run_without_cpu_sensor):
        return None
    return below_critical(limit, None if heat is None else heat.critical_celsius)


def _heat_text(config: NodeConfig) -> str:
    most, blind = heat_limit(config), cpu_heat() is None
    if most is None and blind:
        return "The node can read no temperature sensor, so no heat limit applies."
    if most is None:
        return "No limit is set."
    text = f"Computing slows down as the processor gets hot, and pauses at {most:g} °C."
    lacking = " The node can read no sensor, so it stays paused while this limit is on."
    return text + lacking if blind else text


def _power_text(config: NodeConfig) -> str:
    meter, cap = config.meter, config.energy.daily_kwh_cap
    watts = cpu_w(meter, os.cpu_count() or 1) * config.slots
    source = "from [meter] in node.toml" if meter.full_w else "a guess; see [meter]"
    awake = f", plus {meter.awake_w:g} W while the car is awake" if meter.awake_w else ""
    stops = (
        "" if cap is None else f" Computing stops before the node's meter shows {cap:g} kWh a day."
    )
    stops += " The figures and the meter leave the GPU out." if config.devices.any_gpu else ""
    return (
        f"About {watts:.0f} W extra while computing ({source}){awake}: "
        f"{(watts + meter.awake_w) * 24 / 1000:.2g} kWh for a full day.{stops}"
    )


def _traffic_text(config: NodeConfig) -> str:
    daily, metered = config.energy.daily_mb, config.energy.metered_daily_mb
    caps = [f"{daily:.10g} MB per day"] if daily else []
    caps += [f"{metered:.10g} MB per day on a metered network"] if metered else []
    if not caps:
        return "Models, data and results, with no traffic limit set."
    return (
        f"Models, data, results and messages: at most {' and '.join(caps)} to and from peers, "
        "TCP/IP headers included. The node then disconnects until midnight; peers' attempts to "
        "connect still arrive. Transfers are not held back while a job of your own is open."
    )
