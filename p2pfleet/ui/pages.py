"""Gather the node's views for the pages about the machine and the network.

The numbers after each method are the seconds for which its answer is cached.
"""

import json
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final

from p2pfleet.adapters.control.client import ControlClient, NoNode, NotReady
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.local.cars import car_view, script_of
from p2pfleet.local.fork_server import PROGRAM
from p2pfleet.local.testnet_file import Kind
from p2pfleet.node.data_dir import DEFAULT_NETWORK, folder_option
from p2pfleet.node.project.folders import has_project
from p2pfleet.node.project.transitions import starting_node
from p2pfleet.node.timeline import TIMELINE
from p2pfleet.ports.replies.car import CAR
from p2pfleet.ports.replies.energy import ENERGY
from p2pfleet.ports.replies.jobs import JOBS
from p2pfleet.ports.replies.node import MACHINES, SETTINGS, STATUS, WORK, MachineView, Status
from p2pfleet.ports.replies.peers import (
    BANS,
    CREDIT,
    MEMBERS,
    NAMES,
    PEERS,
    REPUTATION_HISTORY,
    VOLUNTEERS,
    JobCredit,
    PublisherCredit,
    did_text,
)
from p2pfleet.publishing.records.part_messages import split_part_name
from p2pfleet.system.console import quote
from p2pfleet.ui.fleet import Fleet, Member
from p2pfleet.ui.members import roster
from p2pfleet.ui.prose import elements
from p2pfleet.ui.reader import READ_TIMEOUT_S, NodeReader

LIVE_S: Final = 0.8
DONE_SHOWN: Final = 5
ENERGY_DAYS: Final = 56
DOCTOR_EVERY_S: Final = 3600.0
DOCTOR_TIMEOUT_S: Final = 120.0
UPTIME_STEP_S: Final = 0.1


def status_of(
    member: Member, every_s: float = LIVE_S
) -> tuple[Status | None, dict[str, Any] | None]:
    """Return the node's status, or why there is none and the command that starts it."""
    state = member.process_state()
    if state in ("frozen", "stopped"):
        return None, {"message": f"This node is {state}.", "advice": "", "command": ""}
    entry = member.reader.entry(STATUS, every_s)
    error = entry.error
    if error is None:
        return entry.value, None
    absent = FileNotFoundError | NotADirectoryError | ConnectionRefusedError
    if not isinstance(error.__cause__, absent):
        return None, {"message": error.message, "advice": error.advice, "command": ""}
    if state == "running" or (isinstance(error, NoNode) and starting_node(member.home)):
        return None, {"message": "This node is starting.", "advice": "", "command": ""}
    if isinstance(error, NotReady):
        return None, {"message": "This node is starting or stopping.", "advice": "", "command": ""}
    where = folder_option(member.home)
    if member.record is None and not has_project(member.home):
        return None, {
            "message": "This machine has no project yet.",
            "advice": "To help a project, give this command the link on the project's page:",
            "command": f"p2pfleet join LINK{where}",
            "others": [["Or start a project of your own:", f"p2pfleet project new NAME{where}"]],
        }
    return None, {
        "message": "No node is running.",
        "advice": "Start one with this command. The page will follow by itself.",
        "command": f"p2pfleet run{where}",
        "stopped": True,
    }


def frame(fleet: Fleet, member: Member, page: str) -> dict[str, Any]:
    """Return what every page needs: the nodes, the chosen one, and its status."""
    status, absent = status_of(member, 4 if page == "job" else LIVE_S)
    if fleet.testnet and absent and absent["command"] and not has_project(member.home):
        absent = {
            "message": "No publisher is running.",
            "advice": "Press Publish a job on the page Network, or start one with this command.",
            "command": "p2pfleet run --profile publisher --network "
            f"{quote(fleet.testnet.network_file)}{folder_option(member.home)}",
        }
    return {
        "nodes": [
            {"key": one.key, "name": one.name, "network": one.network} for one in fleet.members()
        ],
        "node": member.key,
        "folder_option": folder_option(member.reader.folder),
        "testnet": None if fleet.testnet is None else str(fleet.testnet.network_file),
        "status": status,
        "absent": absent,
        "again": _again(fleet),
        "names": _names(member.reader, status) | _testnet_names(fleet),
    }


def _again(fleet: Fleet) -> dict[str, str] | None:
    """Say what a testnet's page shows once its dashboard has stopped."""
    if fleet.testnet is None:
        return None
    if fleet.ends_nodes:
        return {
            "text": "So has the demo's network. To run it again:",
            "command": "p2pfleet demo --ui",
        }
    text = "The testnet's nodes go on; a publisher that this page started has stopped. To see them:"
    return {"text": text, "command": f"p2pfleet ui --testnet {quote(fleet.testnet.directory)}"}


def _names(reader: NodeReader, status: Status | None) -> dict[str, dict[str, Any]]:
    if status:
        return peer_names(reader, status)
    chosen = stored.read(NAMES, 5) if (stored := reader.stored()) else None
    return {peer: {"name": name, "ambiguous": True} for peer, name in (chosen or {}).items()}


def machine_page(fleet: Fleet, member: Member) -> dict[str, Any]:
    """Return the views of the pages Machine and Settings, for all the machine's projects."""
    group = [member] if fleet.testnet else fleet.members()
    reader = group[0].reader
    energy = partial(ENERGY.call_sync, reader, days=ENERGY_DAYS)
    doctor = reader.in_background(("doctor",), partial(_doctor, reader.folder), DOCTOR_EVERY_S)
    settings = reader.read(SETTINGS, 5)
    projects = _projects(group, settings["warnings"] if settings else [])
    return {
        **projects,
        "names": projects["names"] | _testnet_names(fleet),
        "car_clock_rate": script_of(member.home).rate if member.is_car else None,
        "car": member.reader.read(CAR, LIVE_S),
        "timeline": reader.read(TIMELINE, 5),
        "settings": settings,
        "energy": reader.in_background(("energy",), energy, 20).value,
        "machines": machines(reader),
        "doctor": doctor.value,
        "doctor_error": None if doctor.error is None else str(doctor.error),
    }


def _projects(group: list[Member], warnings: list[str]) -> dict[str, Any]:
    """Merge the views that each project's node has of its own network."""
    running = [(one, status) for one in group if (status := status_of(one)[0]) is not None]
    uses = {row["network"]: row for _, status in running[:1] for row in status["projects"]}
    projects, works_on, publishers = [], [], []
    credit: list[PublisherCredit] = []
    names: dict[str, Any] = {}
    warned: dict[str, list[str]] = {}
    for member, status in running:
        reader, network, project = member.reader, status["network"], status["project"]
        name = project["name"] if project else network["name"]
        use = uses.get(network["id"], {"network": network["id"], "share": 1, "peers": 0})
        about = elements(project["purpose"], name) if project else []
        projects.append(
            {**use, "node": member.key, "name": name, "project": project, "about": about}
        )
        works_on += status["works_on"]
        publishers += work["publishers"] if (work := reader.read(WORK, 10)) else []
        receipts = reader.in_background(("credit",), partial(CREDIT.call_sync, reader), 30).value
        credit += receipts["publishers"] if receipts else []
        names |= peer_names(reader, status)
        for text in _warnings(status):
            warned.setdefault(text, []).append(name)
    labelled = [
        text if len(among) == len(running) else f"{', '.join(among)}: {text}"
        for text, among in warned.items()
    ]
    return {
        "projects": projects,
        "works_on": works_on,
        "work": {"publishers": publishers},
        "done": _done(credit),
        "names": names,
        "warnings": [*labelled, *warnings],
        "outdated": any(_is_outdated(status) for _, status in running),
    }


def _is_outdated(status: Status) -> bool:
    kinds = {one["kind"] for one in status["project_notices"]}
    return bool(status["upgrade"] or kinds & {"required", "release"})


def _done(credit: list[PublisherCredit]) -> dict[str, Any]:
    """Sum this machine's accepted results, of ``all`` jobs and the ``latest``, with their parts."""
    tasks: dict[tuple[str, str], list[JobCredit]] = {}
    for one in credit:
        for job in () if one["own"] else one["jobs"]:
            tasks.setdefault((one["publisher"], job.get("task", job["job"])), []).append(job)
    ordered = sorted(tasks.items(), key=lambda one: -max(job["issued_ms"] for job in one[1]))
    return {
        "jobs": len(tasks),
        "all": did_text(job for jobs in tasks.values() for job in jobs),
        "latest": [
            {
                "publisher": publisher,
                "name": split_part_name(jobs[0]["name"])[0] or task[:12],
                "text": did_text(jobs),
            }
            for (publisher, task), jobs in ordered[:DONE_SHOWN]
        ],
    }


def _warnings(status: Status) -> Iterator[str]:
    network = status["network"]
    copied = status["identity"]["warning"]
    yield from filter(
        None, (copied, network["outside"], status["upgrade"], status["clock"]["warning"])
    )
    yield from (f"{one['text']} {one['remedy']}" for one in status["project_notices"])
    trust = able["trust"] if (able := status["abilities"]) else None
    if trust and trust["trusted"] and trust["untrusted"]:
        yield "The project has publishers that you have not trusted; see Trust in Settings."
    if network["id"] == DEFAULT_NETWORK.id.hex() and not status["peers"]:
        yield "This machine has no project yet. To help one, run 'p2pfleet join' with its link."


def _doctor(folder: Path) -> Any:
    """Run the doctor in its own process, so that its imports do not stay in this one."""
    command = [*PROGRAM, "doctor", "--no-gpu", "--json", "--data-dir", str(folder)]
    began_s = time.monotonic()
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=DOCTOR_TIMEOUT_S,
            check=False,
        )  # fmt: skip
        checks = json.loads(done.stdout)["checks"]
    except (OSError, subprocess.TimeoutExpired, ValueError, KeyError) as error:
        raise P2pfleetError(
            "The checks did not finish.", f"Run: p2pfleet doctor{folder_option(folder)}"
        ) from error
    # A restarting node holds its folder without answering, which the doctor takes for a problem.
    status = STATUS.call_sync(ControlClient(folder, READ_TIMEOUT_S))
    if status["uptime_s"] + UPTIME_STEP_S < time.monotonic() - began_s:
        raise P2pfleetError("The node restarted during the checks, so they are repeated.")
    return checks


def network_page(fleet: Fleet, chosen: Member, status: Status | None) -> dict[str, Any]:
    """Return every node with its connections, and the reputations that ``chosen`` keeps."""
    running = status is not None
    members = fleet.members() if fleet.testnet else [replace(chosen, name="this machine")]
    with ThreadPoolExecutor(16) as pool:
        every_s = max(2, len(members) / 8)
        nodes = list(pool.map(partial(_node_row, every_s=every_s), members))
        up = [member for member, node in zip(members, nodes, strict=True) if node["status"]]
        lists = list(pool.map(lambda one: one.reader.read(JOBS, every_s) or [], up))
    newest = max(chain(*lists), key=lambda job: job.get("published_ms", 0), default=None)
    heard = {
        member.key: job.get("heard")
        for member, jobs in zip(up, lists, strict=True)
        for job in jobs
        if newest and job["id"] == newest["id"]
    }
    reader, project = chosen.reader, status["project"] if status else None
    rating = reader if running else reader.stored()
    publishes = status and project and status["peer"] in (project["owner"], *project["publishers"])
    return {
        "volunteers": reader.read(VOLUNTEERS, 2) if publishes else None,
        "members": [node | {"heard": heard.get(node["key"])} for node in nodes],
        "newest_job": newest and {"name": newest["name"], "publisher": newest["publisher"]},
        "roster": status and roster(reader, status),
        "warnings": list(_warnings(status)) if status else [],
        "reputation": rating and rating.read(REPUTATION_HISTORY, 3),
        "bans": reader.read(BANS, 5) if running else None,
    }


def _node_row(member: Member, every_s: float) -> dict[str, Any]:
    status, _ = status_of(member)
    record = member.record
    return {
        "key": member.key,
        "name": member.name,
        "peer": status["peer"] if status else member.testnet_peer,
        "kind": _kind(member, status),
        "process": member.process_state(),
        "set_to_lie": record is not None and record.liar,
        "status": status and {key: status[key] for key in ("paused", "reason", "executed")},
        "car": car_view(status) if status and member.is_car else None,
        "peers": (member.reader.read(PEERS, every_s) if status else None) or [],
    }


def _kind(member: Member, status: Status | None) -> Kind:
    if member.record is not None:
        return member.record.kind
    return "laptop" if status and status["slots"] else "publisher"


def machines(reader: NodeReader) -> list[MachineView] | None:
    """Return this machine and those that its owner has paired with it, once they have answered."""
    return reader.in_background(("machines",), partial(MACHINES.call_sync, reader), 30).value


def _testnet_names(fleet: Fleet) -> dict[str, dict[str, Any]]:
    """Return the names that a testnet gives its nodes. They take precedence over all others."""
    return {
        peer: {"name": one.name, "ambiguous": False}
        for one in (fleet.members() if fleet.testnet else ())
        if (peer := one.testnet_peer)
    }


def peer_names(reader: NodeReader, status: Status) -> dict[str, dict[str, Any]]:
    """Return the ``name`` of each named peer of a running node's network.

    A name is ``ambiguous`` if several peers have it, or if the peer chose it and so could pass for
    another. The page then adds the end of the peer id.
    """
    network, project = status["network"], status["project"]
    rows = (reader.read(MEMBERS, 2) if network["closed"] else None) or []
    title = project["name"] if project else network["name"]
    given = {row["peer"]: f"the owner of {title}" for row in rows if row["how"] == "owner"}
    given |= dict.fromkeys(project["publishers"], title) if project else {}
    given |= {row["peer"]: row["name"] for row in rows if row["name"]}
    given |= {one["peer"]: one["name"] for one in machines(reader) or ()}
    counts, chosen = Counter(given.values()), reader.read(NAMES, 5)
    return {
        peer: {"name": name, "ambiguous": peer not in given or counts[name] > 1}
        for peer, name in {**(chosen or {}), **given}.items()
    }
