"""Describe a host to its owner: its state, and each problem with its remedy."""

from collections.abc import Iterator
from typing import Final

from p2pfleet import __version__
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.rules.hosts import Host
from p2pfleet.core.rules.required import is_newer
from p2pfleet.core.wire.messages import HostHealth
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.web.health import problems_of
from p2pfleet.node.project.web.host_probe import Probe
from p2pfleet.ports.replies.node import HostProblem, HostStatus
from p2pfleet.system.clocks import utc_text

_START: Final = (
    "On that server, run 'sudo p2pfleet project host', which starts it and names the ports to open."
)
_LOST: Final = "If the server is lost, the owner runs 'p2pfleet project update --add-host NAME'."
_FREE: Final = "Free some space on that server, or collect the results of finished jobs."
_UPGRADE: Final = (
    "On that server, run 'sudo p2pfleet upgrade'; if that finds nothing newer, add --source with "
    "the URL, folder or zip file of a newer copy. It needs no new key."
)
_Problem = tuple[str, str, str]


def connected(project: Project, host: Host, version: str, health: HostHealth | None) -> HostStatus:
    """Describe a host by what it has told this node."""
    names = () if health is None else problems_of(health)
    found = [*_reported(names, health), *_outdated(project, version)]
    view = _view(host, "connected", f"connected, p2pfleet {version or 'unknown'}", version, found)
    if health is not None:
        view["free_bytes"] = health.free_bytes
        view["summary"] += f", {health.free_bytes / 1e9:,.2f} GB free"
        if health.certificate_ms:
            view["certificate_until_ms"] = health.certificate_ms
            view["summary"] += f", certificate until {_end(health)}"
    return view


def probed(project: Project, host: Host, probe: Probe, online: bool) -> HostStatus:
    """Describe a host by its page. ``online`` says that this machine reaches another host."""
    if probe.state == "unknown":
        return _view(host, "unknown", f"not connected: {probe.why}", "", [])
    if probe.summary is not None:
        version = probe.summary.version
        found = [*_reported(probe.summary.problems, None), *_outdated(project, version)]
        return _view(host, "up", "its page answers", version, found)
    text, remedy = f"is down: {probe.why}", f"{_START} {_LOST}"
    if probe.state == "unreachable":
        text = f"cannot be reached from this machine: {probe.why}"
        if not online:
            remedy = f"If this machine is online, the fault is probably the host's. {remedy}"
    return _view(host, probe.state, probe.state, "", [(probe.state, text, remedy)])


def _view(host: Host, state: str, summary: str, version: str, found: list[_Problem]) -> HostStatus:
    problems = [
        HostProblem(kind=kind, text=f"The host at {host.page} {text}.", remedy=remedy)
        for kind, text, remedy in found
    ]
    return HostStatus(
        peer=peer_text(host.peer), page=host.page, state=state, summary=summary, version=version,
        free_bytes=None, certificate_until_ms=None, problems=problems,
    )  # fmt: skip


def _reported(names: tuple[str, ...], health: HostHealth | None) -> Iterator[_Problem]:
    if "disk-full" in names:
        text = "stores no further jobs or results, because its disk is full or takes no writes"
        yield "disk-full", text, f"{_FREE} Until then, jobs need their publisher online."
    if "disk-low" in names:
        yield "disk-low", "has a nearly full disk", _FREE
    if "quota" in names:
        more = "or on that server run 'sudo p2pfleet project host --disk-mb N'"
        yield "quota", "has nearly used up its disk quota", f"Collect finished jobs, {more}."
    if "certificate" in names:
        text = "fails to renew its certificate"
        if health is not None:
            ends = f"{text}, whose last valid time is {_end(health)}"
            text = ends if health.certificate_ms else "has no certificate"
            text += f" (it says: {health.renewal!r})"
        again = "On that server, run 'sudo p2pfleet project host', which names the remedy."
        yield "certificate", text, f"Without one, its link does not work. {again}"
    if "removed" in names:
        yield "removed", "runs with a key that the project no longer lists", (
            "On that server, run the command that 'p2pfleet project update --add-host NAME' prints."
        )  # fmt: skip


def _outdated(project: Project, version: str) -> Iterator[_Problem]:
    wanted = {
        "the project requires": project.required.release,
        "this machine has": __version__,
        "the owner has": project.release,
    }
    for who, release in wanted.items():
        if is_newer(release, version):
            yield (
                "outdated",
                f"is outdated: it runs p2pfleet {version}, and {who} {release}",
                _UPGRADE,
            )
            return


def _end(health: HostHealth) -> str:
    return utc_text(min(health.certificate_ms, 2**44))  # Windows formats no later time
