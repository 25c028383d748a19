"""The ``agreement`` command: show the terms of volunteering, and ask for consent to them."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
import msgspec

from p2pfleet.adapters.control.client import NotReady
from p2pfleet.adapters.telemetry.sensors.heat import cpu_heat
from p2pfleet.cli.node import car_terms
from p2pfleet.cli.node.consent_screen import confirm, row
from p2pfleet.cli.node.sandbox_check import SandboxField, check_sandbox, warn_of_sandbox
from p2pfleet.cli.node.workers import mention_workers, selected_pools
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.config.machine_share import AGREEMENT_FILE
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.network import plain_name
from p2pfleet.core.rules.energy.limits import below_critical
from p2pfleet.core.rules.energy.metering import cpu_w
from p2pfleet.node.data_dir import DataDir, folder_option, pool_of
from p2pfleet.node.profiles import VEHICLE
from p2pfleet.node.project.folders import PROJECTS, project_folders
from p2pfleet.node.project.joining.agreement import (
    VERSION,
    Agreement,
    How,
    accepted,
    answer_file,
    has_agreed,
    save_answer,
    upnp_told,
)
from p2pfleet.node.project.transitions import tell_node, with_or_without_node
from p2pfleet.ports.replies.node import STATUS
from p2pfleet.system import HAS_NAMESPACES, usable_cores, usable_memory
from p2pfleet.system.browsers import browser_name
from p2pfleet.system.console import quote
from p2pfleet.system.files import is_own

if TYPE_CHECKING:
    from p2pfleet.ports.sandbox import Backend

IP_NOTE: Final = "Other peers see this machine's IP address."
UPNP_NOTE: Final = (
    "The node may ask your router to forward two ports for each project while it runs (UPnP); "
    "'upnp = false' in node.toml prevents that."
)
_ROUTER: Final = "Your router may be asked to forward ports (UPnP). "
_NAMED: Final = "A closed project's owner sees this machine's name. "


def summary_text(config: NodeConfig, trusts: bool = False) -> list[str]:
    """Return the main terms of :func:`agreement_text` in at most 13 lines.

    ``trusts`` says that the owner is about to trust a project.
    """
    rows = summary_rows(config, trusts)
    return [line for label, text in rows.items() for line in row(label, text)]


def summary_rows(config: NodeConfig, trusts: bool = False) -> dict[str, str]:
    """Return the terms of :func:`summary_text` by their labels."""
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
    heat, daily = _heat_limit(config), config.energy.daily_mb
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
        "Network": f"Peers and a project's web server see your IP address. {notes}"
        + (f"At most {daily:,.10g} MB a day." if daily else "No daily traffic limit."),
        "To stop": "'p2pfleet pause' pauses. 'p2pfleet leave' or 'p2pfleet agreement withdraw' "
        "ends it." + (" Add your --data-dir to each." if folder_option(config.data_dir) else ""),
    }
    if config.worker:
        rows["Uses"] += " It adapts at every start."
        rows["To stop"] = "'p2pfleet pause' pauses all workers, and 'p2pfleet leave' ends them."
    return rows


def agreement_text(config: NodeConfig) -> list[str]:
    """Return the agreement's lines, with this machine's figures."""
    rows = agreement_rows(config)
    return [
        *_heading(config),
        *(line for label, text in rows.items() for line in row(label, text, indent=14)),
    ]


def agreement_rows(config: NodeConfig) -> dict[str, str]:
    """Return the terms of :func:`agreement_text` by their labels."""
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
        "address and that it takes part. "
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


def _heading(config: NodeConfig) -> list[str]:
    name = plain_name(config.network.parameters.name)
    return [*row("", f"This machine is about to volunteer on the network {name}.", 2, 0), ""]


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


def _heat_limit(config: NodeConfig) -> float | None:
    limit, heat = config.energy.max_cpu_celsius, cpu_heat()
    if limit is None or (heat is None and config.energy.run_without_cpu_sensor):
        return None
    return below_critical(limit, None if heat is None else heat.critical_celsius)


def _heat_text(config: NodeConfig) -> str:
    most, blind = _heat_limit(config), cpu_heat() is None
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


def settle_agreement(output: Output, config: NodeConfig, agree: bool) -> None:
    """Make sure that the owner has agreed to volunteer, asking if necessary.

    ``agree`` is the option ``--agree``. Testnets need no consent, and a node without slots only
    shows the notice about its address. Raises :class:`P2pfleetError` without consent.
    """
    if config.network.parameters.testnet:
        return
    if not config.slots:
        tell_address(output, config, upnp=True)
        return
    file = answer_file(config.data_dir)
    known = file.load()
    if known.agreed and known.version == VERSION:
        return
    how: How = "--agree" if agree else "node.toml"
    if known.version == 0 and (agree or config.agreed):
        _show(output, config, asks=False)
        output.note(suggest("All terms: {}", "agreement"))
        record_consent(output, config, how)
        return
    if known.version == VERSION:
        why = f"the agreement to volunteer was withdrawn on {_date(known.at_ms)}."
        raise usage_error(why, suggest("To agree again: {}", "agreement accept"))
    if known.version:
        output.note("The agreement has changed since you accepted it. Please read it again.")
    if not can_ask(output):
        raise usage_error(
            "the volunteer agreement has not been accepted on this machine.",
            suggest("Read and accept it with: {}   Without a terminal, ", "agreement accept")
            + "pass --agree at the first start or set 'agreed = true' in node.toml.",
        )
    if not ask(output, config):
        raise P2pfleetError(
            "you did not agree, so nothing was started.",
            suggest("To only publish jobs: {}", "init --profile publisher"),
        )


def ask(output: Output, config: NodeConfig) -> bool:
    """Show the agreement on the terminal, ask, and save the answer if it is yes."""
    chosen = _show(output, config, asks=True)
    if not confirm(output, "Do you agree?", agreement_text(chosen)):
        return False
    if chosen != config:
        choose_browser(config.data_dir)
    record_consent(output, chosen, "terminal")
    return True


def consent_to_change(output: Output, config: NodeConfig, agree: bool) -> None:
    """Get consent to the terms of another profile, whose configuration is not saved yet.

    An earlier yes was to other terms, so it does not count. ``agree`` is the option ``--agree``.

    Raises:
        P2pfleetError: The answer is no, or there is no terminal for a question.
    """
    if not config.slots or config.network.parameters.testnet:
        return
    if can_ask(output) and not agree:
        if not ask(output, config):
            raise P2pfleetError("you did not agree.", "Nothing was changed.")
        return
    _show(output, config, asks=False)
    if not agree:
        raise usage_error(
            "there is no terminal to ask for your consent.",
            "Nothing was changed. To consent to the above, repeat the command with --agree.",
        )
    if answer_file(config.data_dir).load().version and not has_agreed(config):
        raise usage_error(
            "the agreement was withdrawn or has changed, and --agree does not renew it.",
            suggest(
                "Nothing was changed. Repeat this on a terminal, or run: {}", "agreement accept"
            ),
        )
    record_consent(output, config, "--agree")


def _show(output: Output, config: NodeConfig, asks: bool) -> NodeConfig:
    """Check the sandbox and print the main terms. The result has the browser if it was chosen."""
    config = _warn(output, config, asks)
    for line in (*_heading(config), *summary_text(config)):
        output.note(line)
    return config


def _warn(output: Output, config: NodeConfig, asks: bool) -> NodeConfig:
    file = config.data_dir / NODE_FILE
    editable = config.file == file and is_own(file)  # under sudo, root would take the file over
    return warn_of_sandbox(output, config, f"set 'browser = true' in {file}", asks and editable)


def choose_browser(folder: Path) -> None:
    """Save ``browser = true`` in the folder's ``node.toml``."""
    from p2pfleet.config.editing import set_keys

    set_keys(folder, {"browser": True})


def record_consent(output: Output, config: NodeConfig, how: How) -> None:
    """Save a yes to :func:`agreement_text`. Only one from a terminal replaces an earlier answer."""
    if how == "terminal":
        save_answer(config.data_dir, accepted(config, how))
    elif not answer_file(config.data_dir).load().version:
        save_answer(config.data_dir, accepted(config, how))
        output.note(f"agreed by {how}")


def offer_agreement(output: Output, folder: Path, agree: bool) -> SandboxField:
    """Ask for consent during setup, where a refusal or a missing terminal is only a note.

    Returns:
        The sandbox's check for JSON; ``None`` without consent, or if none is needed.
    """
    try:
        settle_agreement(output, load_config(None, data_dir=folder), agree)
        config = load_config(None, data_dir=folder)
    except P2pfleetError as error:
        output.note(f"not yet ready to run: {error}")
        return None
    needed = config.slots and not config.network.parameters.testnet
    return check_sandbox(config).view() if needed else None


def with_upnp_consent(output: Output, config: NodeConfig) -> NodeConfig:
    """Return ``config`` with UPnP allowed by default if the owner was told about it."""
    if config.upnp != "auto" or config.network.parameters.testnet:
        return config
    if upnp_told(config):
        return msgspec.structs.replace(config, upnp_told=True)
    output.note(
        "UPnP is off, because this folder was set up without a notice about it. To have your "
        "router forward ports to this node, set 'upnp = true' in node.toml; 'upnp = false' hides "
        "this note."
    )
    return config


def tell_address(output: Output, config: NodeConfig, upnp: bool = False) -> None:
    """Tell a publisher, once, that peers see its address; with ``upnp``, also about UPnP."""
    known = answer_file(config.data_dir).load()
    if not known.told and not config.network.parameters.testnet:
        output.note(IP_NOTE)
        upnp = upnp and config.upnp is not False
        if upnp and config.upnp == "auto":  # a command that sets it to true has its own note
            output.note(UPNP_NOTE)
        save_answer(config.data_dir, msgspec.structs.replace(known, told=True, upnp=upnp))


@click.group(invoke_without_command=True, epilog=exit_codes())
@located
def agreement(output: Output, place: DataDir) -> None:
    """Show the volunteer agreement and whether it has been accepted."""
    if click.get_current_context().invoked_subcommand is not None:
        if place != DataDir(None, None):
            raise click.UsageError("put --data-dir and --network after the subcommand.")
        return
    config = _config(place)
    known = answer_file(config.data_dir).load()
    output.result(_document(config, known), [*agreement_text(config), "", _state(known)])


@agreement.command(epilog=exit_codes())
@click.option("--yes", is_flag=True, help="Accept without a prompt, for scripts.")
@located
def accept(output: Output, place: DataDir, yes: bool) -> None:
    """Read and accept the volunteer agreement."""
    config = _config(place)
    if yes:
        _warn(output, config, asks=False)
        save_answer(config.data_dir, accepted(config, "--agree"))
    elif not can_ask(output):
        raise usage_error(
            "there is no terminal for the prompt.",
            suggest("Read it with '{}', then add --yes.", "agreement"),
        )
    elif not ask(output, config):
        raise P2pfleetError("you did not agree; nothing has changed.")
    known = answer_file(config.data_dir).load()
    config = _config(place)  # the owner may have chosen the browser
    document = _document(config, known) | {"sandbox": check_sandbox(config).view()}
    output.result(document, [_state(known)])


@agreement.command(epilog=exit_codes())
@located
def withdraw(output: Output, place: DataDir) -> None:
    """Withdraw the agreement; the node stops and does not volunteer until you accept again.

    The node hands its units back before it exits, so it loses no reputation. Models and the data of
    open jobs stay; 'leave' deletes them.
    """
    folder = place.folder
    if folder.parent.name == PROJECTS and (folder.parent.parent / AGREEMENT_FILE).exists():
        folder = folder.parent.parent  # one answer covers all projects
        place = DataDir(folder, None)
    if selected_pools(folder):
        raise usage_error(
            "workers agree anew with every 'join --agree', so a withdrawal would not hold.",
            suggest("Remove that line from your scripts, and end the workers with: {}", "leave"),
        )
    mention_workers(output, folder, "leave")
    share = None
    with suppress(P2pfleetError):  # a damaged file must not prevent a withdrawal
        share = answer_file(folder).load().share
    now_ms = time.time_ns() // 10**6
    save_answer(folder, Agreement(VERSION, False, "terminal", now_ms, told=True, share=share))
    try:
        status = with_or_without_node(folder, STATUS.call_sync, lambda: None, certain=True)
    except NotReady as error:  # it may have read the earlier answer
        error.advice = "The withdrawal is saved. Repeat this command in a moment to stop the node."
        raise
    stopped = bool(status and status["slots"]) and tell_node(folder, "stop")
    lines = ["withdrawn: this data folder no longer runs other people's jobs"]
    if stopped:
        lines.append("the running node is stopping")
    output.result({"agreed": False, "stopped": stopped}, lines)


def _config(place: DataDir) -> NodeConfig:
    return load_config(None, data_dir=place.folder, network=place.network)


def _document(config: NodeConfig, known: Agreement) -> dict[str, Any]:
    return {
        "agreed": known.agreed and known.version == VERSION,
        "version": VERSION,
        "answered": msgspec.to_builtins(known) if known.version else None,
        "text": "\n".join(agreement_text(config)),
    }


def _state(known: Agreement) -> str:
    if not known.version:
        return "not accepted yet"
    if not known.agreed:
        return f"withdrawn on {_date(known.at_ms)}"
    older = "" if known.version == VERSION else " (an older version: you will be asked again)"
    return f"agreed on {_date(known.at_ms)}{older}"


def _date(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(at_ms / 1000))
