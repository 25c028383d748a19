"""Commands that query or control a running node: status, pause and peers."""

import time
from pathlib import Path
from typing import Any

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.node.abilities import ability_lines
from p2pfleet.cli.node.own_tasks import own_tasks
from p2pfleet.cli.node.workers import mention_workers, order_workers, selected_pools, show_workers
from p2pfleet.cli.options import located, parse_duration
from p2pfleet.cli.output import CommandFailed, Output, exit_codes, table
from p2pfleet.core.errors import (
    Advice,
    ExitCode,
    Malformed,
    P2pfleetError,
    find_commands,
    suggest,
    usage_error,
)
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.ids import PeerId, parse_peer, short_peer
from p2pfleet.core.model.network import plain_name
from p2pfleet.core.rules.energy.words import RULES, rule_name
from p2pfleet.evidence.row_text import counted
from p2pfleet.installation.build import described
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.tabs.device_text import device_text, gpu_work_text
from p2pfleet.ports.replies.energy import FINISH, PAUSE, RESUME, DecisionView
from p2pfleet.ports.replies.node import MEASURING, MORE_DISK, STATUS, Grants, Status, WorkedJob
from p2pfleet.ports.replies.peers import BANS, PEERS, PeerView
from p2pfleet.ports.replies.sandbox import (
    NativeGpusView,
    ProbeView,
    SandboxView,
)

NEEDS_NODE = exit_codes(ExitCode.NO_NODE)
_NOTICE_LABELS = {
    "required": "stopped", "release": "upgrade", "name": "name", "host": "host", "places": "host",
    "peers": "peers",
}  # fmt: skip
_FOUND_BY = {"dht": "DHT", "mdns": "mDNS", "inbound": "it dialled us", "page": "project's page"}


def client_of(place: DataDir) -> ControlClient:
    """Return a client of the node in the selected data folder."""
    return ControlClient(place.folder)


@click.command(epilog=NEEDS_NODE)
@located
def status(output: Output, place: DataDir) -> None:
    """Show what the running node is doing, or why it is idle.

    Your unfinished tasks are listed with their files and expiry, even if no node is running.
    """
    if pools := selected_pools(place.folder):
        show_workers(output, pools)
        return
    mention_workers(output, place.folder, "status")
    reply = _status_reply(output, place)  # --json shows it as the node's release wrote it
    lines = _status_lines(STATUS.decode(reply))
    tasks = own_tasks(place)
    advised = [find_commands(line, "resume", "doctor", "ui") for line in lines]
    output.result(reply | tasks.fields, [*advised, *tasks.lines])


def _labelled(*rows: tuple[str, object]) -> list[str]:
    """Return a line for each row that has something to say."""
    return [f"{label:<10}{value}" for label, value in rows if value not in (None, "")]


def _status_lines(found: Status) -> list[str]:
    """Describe a node."""
    network, jobs = found["network"], sorted(found["jobs"].items())
    return [
        f"{'node':<10}{found['peer']}",
        f"{'network':<10}{plain_name(network['name'])} ({network['id'][:8]})",
        *_alert_lines(found),
        *_state_lines(found),
        f"{'roles':<10}{', '.join(found['roles'])}",
        *_labelled(
            ("slots", found["slots"]),
            ("peers", found["peers"]),
            ("jobs", ", ".join(f"{count} {name}" for name, count in jobs) or "none"),
            ("works on", works_on_text(found["works_on"])),
            ("executed", f"{counted(found['executed'], 'unit')} since the start"),
            ("sandbox", sandbox_text(found["sandbox"])),
            ("limits", limits_text(found["limits"])),
            ("up", duration(found["uptime_s"])),
            ("memory", f"{found['memory_mb']} MB"),
            ("version", found["version"]),
            ("folder", found["data_dir"]),
            ("process", found["pid"]),
        ),
        *_burden_lines(found),
        *_device_lines(found),
        *_project_lines(found),
        *(f"{'address':<10}{address}" for address in found["addresses"]),
    ]


def _must_upgrade(found: Status) -> bool:
    """Whether a notice already has the advice to upgrade, which is then given only once."""
    return any(one["kind"] == "required" for one in found["project_notices"])


def _alert_lines(found: Status) -> list[str]:
    """List what needs the owner's attention. It stands above the state."""
    from p2pfleet.node.project.description.document import key_change_text
    from p2pfleet.node.project.owner.recovery_file import left_behind

    network, project = found["network"], found["project"]
    left = left_behind(Path(found["data_dir"]), network["name"], bytes.fromhex(network["id"]))
    changed = key_change_text(project) if project else None
    notices = [
        (_NOTICE_LABELS.get(one["kind"], "page"), f"{one['text']} {one['remedy']}")
        for one in reversed(found["project_notices"])
        if not (one["kind"] == "release" and _must_upgrade(found))
    ]
    is_other_build = described(found) != described()
    return _labelled(
        ("clock", found["clock"]["warning"]),
        ("recovery", left and f"the recovery key protects nothing here: move {left}"),
        ("key", changed and f"the project's key was {changed}"),
        ("identity", found["identity"]["warning"]),
        ("member", network["outside"] and f"no: {network['outside']}"),
        ("upgrade", found["upgrade"]),
        *notices,
        ("restart", f"restart the node to use job commands of {described()}" * is_other_build),
    )


def _state_lines(found: Status) -> list[str]:
    """Say what the node does. For a pause, add the setting behind it and the remedies."""
    state = found["state"]["sentence"]
    if found["paused"] and found["resumes_ms"] is not None:
        state += f" (in {duration(found['resumes_ms'] / 1000)})"
    if _must_upgrade(found):
        state = state.replace("; run 'p2pfleet upgrade'", "")
    lines = [f"{'state':<10}{state}"]
    if (setting := found["state"]["setting"]) and MORE_DISK not in state:
        name = rule_name(setting) if setting in RULES else setting
        lines.append(f"{'setting':<10}{name}; change it with 'p2pfleet ui'")
    if found["paused"] and state != MEASURING:
        lines += _pause_lines(found["energy"])
    return lines


def _burden_lines(found: Status) -> list[str]:
    """Give today's traffic, and each way in which the node cannot spare its machine."""
    traffic = found["traffic_today"]
    most = "" if traffic["limit_mb"] is None else f" of {traffic['limit_mb']:,.10g}"
    until = "while on a mobile network" if traffic.get("mobile") else "until midnight"
    offline = f"; offline {until}" if traffic["offline"] else ""
    lines = [f"{'traffic':<10}{traffic['used_mb']:,.1f}{most} MB today{offline}"]
    lines += _labelled(("heat", found["heat_warning"]), ("programs", found["programs_warning"]))
    if (priority := found["priority"]) and priority["standing"] == "competes":
        lines.append(f"{'priority':<10}{priority['text']}")
    return lines


def _device_lines(found: Status) -> list[str]:
    if not (tabs := found.get("devices")):
        return []
    own = {"the GPU's browser": tabs["gpu"], "this machine's browser": tabs["browser"]}
    named = [*own.items(), *((one["name"], one) for one in tabs["paired"])]
    lines = [
        f"{'device':<10}{name}: {device_text(one).rstrip('.')}; {counted(one['units'], 'unit')}"
        for name, one in named
        if one
    ]
    lines += _labelled(("device", tabs["problem"]))
    browser, able = tabs["gpu"] or tabs["browser"], found["abilities"]
    if browser and able and able["gpu"]["on"] and (work := browser.get("gpu_work")):
        where = "in the browser: " if tabs.get("native_gpus") else ""
        lines.append(f"{'GPU':<10}{where}{probe_text(browser.get('probe'))}")
        lines.append(f"{'GPU work':<10}{where}{gpu_work_text(work)}")
    return lines + native_gpu_lines(tabs.get("native_gpus"))


def _project_lines(found: Status) -> list[str]:
    helped, lines = found["projects"], []
    for use in helped:
        if len(helped) > 1:
            lines.append(
                f"{'project':<10}{use['name']}: share {use['share']}, {use['peers']} peers, "
                f"{counted(use['executed'], 'unit')} since the start"
            )
        if able := use.get("abilities"):
            lines += ability_lines(able, Path(use["folder"]))
    lines += [
        f"{'route':<10}connected through the port of the page {url}, because plain TCP failed"
        for one in helped
        for url in one.get("through_pages", [])
    ]
    lines += [f"{'server':<10}{one['page']}: {one['summary']}" for one in found["hosts"]]
    return lines + [
        f"{'places':<10}{one['taken']:,} of {one['places']:,} taken at {one['page']}"
        for one in found["host_places"]
    ]


def _pause_lines(energy: DecisionView) -> list[str]:
    """List the remedies for a missing reading, and the other limits that also pause the node."""
    limits, remedies = energy.get("limits", []), list[str]()
    if energy["code"] in ("unheard", "stale"):
        remedies = [hint for source in energy["sources"] for hint in source.hints.values()]
        if energy["preference"] in ("pause_on_drive", "only_parked"):  # nothing at all is known
            remedies.append("run 'p2pfleet telemetry setup' to connect the car or check its source")
        remedies.append("run 'p2pfleet doctor' to see which sensor data is missing")
    shown = energy["sentence"]
    others = [one["text"] for one in limits[1:] if one["text"] not in shown]
    return [f"{'to do':<10}{text}" for text in dict.fromkeys(remedies)] + [
        f"{'also':<10}{text}" for text in dict.fromkeys(others)
    ]


def _status_reply(output: Output, place: DataDir) -> Any:
    """Ask the node. Without one, list the folder's unfinished tasks before failing."""
    try:
        return client_of(place).call(STATUS.name)
    except P2pfleetError as error:
        if error.code != ExitCode.NO_NODE or not (tasks := own_tasks(place)).lines:
            raise
        if not output.as_json:
            output.result(None, tasks.lines)
        from p2pfleet.service.installed import correct_start_advice

        correct_start_advice(error, place)
        raise CommandFailed(error.message, error.suggestion, error.code, tasks.fields) from error


def works_on_text(jobs: list[WorkedJob]) -> str:
    """Name the first three jobs being computed, as their publishers describe them."""
    named = [
        f"{job['name']} ({job['subject']}{': ' if job['purpose'] else ''}{job['purpose']})"
        + (f", {job['progress']['text']} done" if "progress" in job else "")
        for job in jobs[:3]
    ]
    more = len(jobs) - len(named)
    return ", ".join([*named, *([f"{more} more"] if more else [])]) or "nothing"


def native_gpu_lines(found: NativeGpusView | None) -> list[str]:
    """Describe the native GPUs: their confinement, what each does, and their share."""
    if found is None:
        return []
    rows = [f"not used: {found['problem']}"] if found["problem"] else []
    for one in found["devices"]:
        state = f"computing {one['job']}" if one["job"] else one["state"]
        speed = f"; {one['speed']:.2g} times as fast as a slot" if one["speed"] else ""
        rows.append(f"{one['name']} ({one['description']}): {state}{speed}")
    if not found["problem"]:
        rows += f"sandbox: {found['confinement']}", f"share: {gpu_work_text(found['work'])}"
    return [f"{'PyTorch':<10}{row}" for row in rows]


def probe_text(probe: ProbeView | None) -> str:
    """Say what the GPU's last probe found."""
    if probe is None:
        return "not tested yet; the test runs as soon as the node may compute"
    outcome = "passed the test" if probe["passed"] else "did not pass the test"
    return f"{probe['adapter']} {outcome}: {probe['verdict']}".strip()


def limits_text(limits: Grants) -> str:
    """Describe the resources that the owner grants."""
    within = f" within {limits['total_memory_mb']} MiB"
    return (
        f"{limits['memory_mb']} MiB and {limits['unit_cpu_s']} s per unit, {limits['threads']} at "
        f"a time{within}, {limits['cpu_percent']} % of the time, {limits['disk_mb']} MiB of disk "
        f"({limits['disk_used_mb']:g} used), {limits['custody_mb']} MiB of that for spare copies "
        f"of other people's job data ({limits['custody_used_mb']:g} used)"
    )


def sandbox_text(sandbox: SandboxView) -> str:
    """Describe the sandbox: its grade, numeric class, and why the grade is not better."""
    text = f"grade {sandbox['grade']}"
    if sandbox["numeric_class"]:
        text += f", numeric class {sandbox['numeric_class'][:8]}"
    text += f", onnxruntime {sandbox['onnxruntime']}{'.' if sandbox['reason'] else ''}"
    return " ".join(part for part in (text, sandbox["reason"], sandbox["advice"]) if part)


@click.command(epilog=NEEDS_NODE)
@click.option(
    "--for", "for_ms", type=parse_duration, metavar="TIME", help="Resume after TIME: 2h, 90m."
)
@located
def pause(output: Output, place: DataDir, for_ms: int | None) -> None:
    """Stop computing immediately; the node stays on the network. The pause survives a restart."""
    if order_workers(output, place.folder, "pause", for_ms):
        return
    decided = PAUSE.call_sync(client_of(place), for_ms=for_ms)
    until = f"for {duration(for_ms / 1000)}" if for_ms else suggest("until '{}'", "resume")
    output.result({"paused": True, "for_ms": for_ms, "energy": decided}, ["paused " + until])


@click.command(epilog=NEEDS_NODE)
@located
def finish(output: Output, place: DataDir) -> None:
    """Finish the running units, then stop computing."""
    if order_workers(output, place.folder, "finish"):
        return
    decided = FINISH.call_sync(client_of(place))
    lines: list[str | Advice] = [decided["sentence"], suggest("undo with '{}'", "resume")]
    output.result({"finishing": True, "energy": decided}, lines)


@click.command(epilog=NEEDS_NODE)
@located
def resume(output: Output, place: DataDir) -> None:
    """Resume computing, subject to the energy policy."""
    if order_workers(output, place.folder, "resume"):
        return
    decided = RESUME.call_sync(client_of(place))
    going_on = decided["action"] != "pause"
    output.result(
        {"paused": not going_on, "energy": decided},
        ["computing again"] if going_on else [find_commands(decided["sentence"], "resume")],
    )


def _banned(output: Output, place: DataDir) -> None:
    found = BANS.call_sync(client_of(place))
    rows = [
        (
            ban["peer"] or ban["address"],
            time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(ban["until_ms"] / 1000)),
            ban["times"], ban["reason"],
        )
        for ban in found
    ]  # fmt: skip
    headings = ("banned", "until", "times", "reason")
    output.result(found, table(headings, rows) if rows else ["no peer is banned"])


@click.command(epilog=NEEDS_NODE)
@click.option("--banned", is_flag=True, help="List bans with their reason and expiry.")
@click.option(
    "--unban", metavar="PEER", help="Lift the ban on a peer id or address (see --banned)."
)
@located
def peers(output: Output, place: DataDir, banned: bool, unban: str | None) -> None:
    """List connected or banned peers.

    'found by' names the source of the address that this node dialled: bootstrap, DHT, mDNS,
    remembered from an earlier connection, a project's page, or the relay of another peer. For an
    inbound connection it says 'it dialled us'.

    A peer that sends too many invalid messages is banned for 10 minutes, and for longer each time.
    """
    if unban is not None:
        if banned:
            raise click.UsageError("--banned and --unban cannot be combined.")
        client_of(place).call("unban", who=unban)
        output.result({"unbanned": unban}, [f"{unban} is no longer banned"])
        return
    if banned:
        _banned(output, place)
        return
    found = PEERS.call_sync(client_of(place))
    rows = [
        (
            peer["peer"], found_text(peer), ", ".join(peer["roles"]), peer["slots"],
            peer["agreed"], peer["contradicted"], peer["score"], peer["grade"],
            peer["numeric_class"][:8], peer["software"], peer["address"],
        )
        for peer in found
    ]  # fmt: skip
    headings = (
        "peer", "found by", "roles", "slots", "agreed", "contradicted", "score", "grade",
        "class", "software", "address",
    )  # fmt: skip
    output.result(found, table(headings, rows) if rows else ["no peer is connected"])


def found_text(peer: PeerView) -> str | None:
    """Name the source that led to a peer."""
    if through := peer.get("found_through"):
        return f"relay of {short_peer(parse_peer(through))}"
    source = peer.get("found_by")
    return source and _FOUND_BY.get(source, source)


def check_peer(text: str) -> PeerId:
    """Parse a peer id from the command line. Raises :class:`P2pfleetError`."""
    try:
        return parse_peer(text)
    except Malformed as error:
        raise usage_error(
            f"{error}.", suggest("Peer ids start with 12D3KooW; see '{}'.", "peers")
        ) from error
