"""The ``doctor`` command: run all checks and print the findings with their remedies."""

from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import click
import msgspec

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.hints import rendered
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.folders import project_configs
from p2pfleet.ports.replies.node import STATUS, Status
from p2pfleet.ports.replies.sandbox import SandboxView
from p2pfleet.ports.sandbox import BackendView

ANSWER_S = 5.0
Check = Callable[[CheckContext], Awaitable[list[Finding]]]


@click.command(epilog=exit_codes())
@click.option("--gpu/--no-gpu", default=None, help="Test the GPU (default: if the node uses it).")
@click.option("--yes", is_flag=True, help="Install PyTorch without asking, to test the GPU.")
@located
def doctor(output: Output, place: DataDir, gpu: bool | None, yes: bool = False) -> None:
    """Check that this machine can volunteer, and suggest a fix for each problem.

    Works without a running node; with one, it checks that node too. Every project of the machine is
    checked. The sandbox is tested, and --json lists each of its properties. If the node uses the
    GPU, that is tested and measured too. For an owner or a publisher, the hosts are checked too.

    Exits with 1 if there is a problem, and with 0 if there are only warnings.
    """
    import trio

    from p2pfleet.doctor import tabs

    context, found = _context(place)
    sandbox, more = trio.run(_examine, context, any(one.check == "node" for one in found))
    uses_native = context.config is not None and context.config.devices.gpu_native
    if uses_native if gpu is None else gpu:
        from p2pfleet.cli.doctor.native_gpu import native_gpu

        more += native_gpu(output, context.folder, yes)
    if tabs.uses_gpu(context) if gpu is None else gpu:
        from p2pfleet.doctor.gpu import gpu as test_gpu

        with output.while_busy(lambda: "testing the GPU in a browser"):
            more += trio.run(test_gpu, context.folder)
    found = [
        msgspec.structs.replace(one, advice=rendered(one.advice, place)) for one in found + more
    ]
    fit = all(one.level != "problem" for one in found)
    output.result(
        {
            "fit": fit,
            "checks": msgspec.to_builtins(found),
            "sandbox": sandbox,
            "running": context.status is not None,
        },
        _lines(found, context),
    )
    if not fit:
        raise SystemExit(ExitCode.FAILED)


def _context(place: DataDir) -> tuple[CheckContext, list[Finding]]:
    """What there is to examine; a configuration that does not hold is the first finding."""
    from p2pfleet.doctor.membership import project_advice
    from p2pfleet.node.telemetry_setup import read_sources

    folder, name = place.folder, "configuration"
    config = None
    if place.network is None and not (folder / NETWORK_FILE).exists():
        found = Finding(name, "warning", f"{folder} has no project yet", project_advice(folder))
    else:
        try:
            config = load_config(
                None, data_dir=folder, network=place.network, read_sections=read_sources
            )
            found = Finding(name, "ok", f"{folder / NODE_FILE}")
        except P2pfleetError as error:
            found = Finding(name, "problem", error.message.strip(), error.suggestion)
    status, silent = _ask(folder)
    return CheckContext(folder, config, status), [found, *silent]


def _ask(folder: Path) -> tuple[Status | None, list[Finding]]:
    """What the node that runs there says of itself; or that it is there, and says nothing."""
    try:
        return STATUS.call_sync(ControlClient(folder, ANSWER_S)), []
    except P2pfleetError as error:
        if isinstance(
            error.__cause__, FileNotFoundError | NotADirectoryError | ConnectionRefusedError
        ):
            return None, []
        return None, [Finding("node", "problem", error.message, error.suggestion)]


async def _examine(context: CheckContext, frozen: bool) -> tuple[SandboxView, list[Finding]]:
    """Everything, in the order in which it is told; whatever waits, waits at the same time."""
    import trio

    from p2pfleet.doctor import (
        hosts,
        installation,
        local_network,
        machine,
        membership,
        network,
        sensors,
        tabs,
    )

    answering: list[Finding] = []
    further: list[Finding] = []
    hosted: list[Finding] = []

    async def collect(into: list[Finding], check: Check) -> None:
        into.extend(await check(context))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(collect, answering, network.entry)
        nursery.start_soon(collect, hosted, hosts.hosts)
        if not frozen:
            nursery.start_soon(collect, further, _further_projects)
        # The running node's own word counts: a service may be denied what this shell is not.
        sandbox = await _look(context) if context.status is None else context.status["sandbox"]
    folder = installation.folder(context)
    obstacles = await _obstacles(context, folder) if context.status is None and not frozen else []
    return sandbox, [
        _sandbox(sandbox, context),
        *([_backend(sandbox["backend"], context)] if "backend" in sandbox else ()),
        *(tabs.tabs(context) if context.volunteers else ()),
        folder,
        *obstacles,
        *installation.crashes(context),
        *installation.agreement(context),
        *installation.versions(context),
        machine.clock(context),
        machine.disk(context),
        *((machine.memory(context), machine.cores(context)) if context.volunteers else ()),
        *machine.priority(context),
        machine.descriptors(context),
        *membership.project(context),
        *membership.identity(context),
        *membership.admission(context),
        *answering,
        *local_network.permission(context, answering[0]),
        network.peers(context),
        *hosted,
        *network.project_notices(context),
        network.reachability(context),
        *(sensors.sensors(context) if context.volunteers else ()),
        *((machine.meter(context),) if context.volunteers else ()),
        *further,
    ]


async def _further_projects(home: CheckContext) -> list[Finding]:
    """Check what each project after the first has of its own: folder, identity and network."""
    import trio

    try:
        configs = [] if home.config is None else project_configs(home.config)[1:]
    except P2pfleetError as error:
        return [Finding("projects", "problem", error.message.strip(), error.suggestion)]
    found: dict[Path, list[Finding]] = {one.data_dir: [] for one in configs}

    async def examine(config: NodeConfig) -> None:
        name = config.network.parameters.name
        checks = await _further_project(config, home.status is not None)
        found[config.data_dir] = [msgspec.structs.replace(one, project=name) for one in checks]

    async with trio.open_nursery() as nursery:
        for config in configs:
            nursery.start_soon(examine, config)
    return [one for checks in found.values() for one in checks]


async def _further_project(config: NodeConfig, home_runs: bool) -> list[Finding]:
    import trio

    from p2pfleet.doctor import hosts, installation, membership, network

    status, found = await trio.to_thread.run_sync(_ask, config.data_dir)
    context = CheckContext(config.data_dir, config, status)
    folder = installation.folder(context)
    if status is None and not found:
        found = await _obstacles(context, folder)
        if home_runs:
            seen = "the running node does not serve this project"
            found.append(Finding("node", "problem", seen, "Restart the node."))
    return [
        folder,
        *found,
        *(one for one in installation.versions(context) if one.level != "ok"),
        *membership.identity(context),
        *membership.admission(context),
        *await network.entry(context),
        *await hosts.hosts(context),
        network.peers(context),
        network.reachability(context),
    ]


async def _obstacles(context: CheckContext, folder: Finding) -> list[Finding]:
    from p2pfleet.doctor import start

    return [one for one in await start.obstacles(context) if one.seen != folder.seen]


async def _look(context: CheckContext) -> SandboxView:
    from p2pfleet.node.machine import in_tabs, report_for
    from p2pfleet.runtime.views.machine import sandbox_view
    from p2pfleet.sandbox import open_executors

    async with open_executors(in_tabs=in_tabs(context.config)) as executors:
        return sandbox_view(report_for(context.config, executors.strangers))


def _sandbox(sandbox: SandboxView, context: CheckContext) -> Finding:
    grade = sandbox["grade"]
    seen = f"grade {grade}{': ' if sandbox['reason'] else ''}{sandbox['reason']}"
    if grade == "A":
        seen += (
            ", untrusted models are isolated: a test process reached no file, network or process"
        )
        if any(one["name"] == "landlock" and not one["held"] for one in sandbox["properties"]):
            seen += (
                "; this kernel has no Landlock, so a container without namespaces would get "
                "grade C and run no untrusted jobs"
            )
        return Finding("sandbox", "ok", seen)
    if any(one["name"] == "admission" for one in sandbox["properties"]):  # the browser's alone
        return Finding("sandbox", "ok", seen, sandbox["advice"])
    if not context.volunteers:
        return Finding("sandbox", "ok", f"{seen} This node runs no untrusted jobs.")
    return Finding("sandbox", "warning" if grade == "B" else "problem", seen, sandbox["advice"])


def _backend(backend: BackendView, context: CheckContext) -> Finding:
    seen = f"{backend['name']}: {backend['engine']}; confinement: {backend['confinement']}"
    if backend["name"] == "browser":
        seen += "; skips some kinds of jobs, which the node's status names"
    elif backend["skips"]:
        seen += f"; skips jobs that need {', '.join(backend['skips'])}"
    loose = [limit for limit in backend["limits"] if not limit["held"]]
    seen += "".join(f"; {limit['name']}: {limit['detail']}" for limit in loose)
    return Finding("back end", "warning" if loose and context.volunteers else "ok", seen)


def _lines(found: Sequence[Finding], context: CheckContext) -> list[str]:
    lines, project = [], ""
    for one in found:
        if one.project != project:
            project = one.project
            lines += ["", f"project {project}"]
        lines.append(f"{one.level:<9}{one.check:<15}{' '.join(one.seen.split())}")
        if one.advice:
            lines.append(f"{'':<24}-> {one.advice}")
    problems = sum(one.level == "problem" for one in found)
    if problems:
        last = f"{problems} to fix before this machine can volunteer."
    elif any((one.check, one.level) == ("host", "warning") for one in found):
        last = "A host needs attention; see 'host' above."
    elif not context.volunteers:
        warned = any(one.level == "warning" for one in found)
        last = "This node can run, but see the warnings above." if warned else "No problems found."
    elif any((one.check, one.level) == ("browser", "warning") for one in found):
        last = "This machine computes only for trusted publishers, or in paired tabs."
    else:
        last = "This machine can run untrusted jobs."
    return [*lines, "", last]
