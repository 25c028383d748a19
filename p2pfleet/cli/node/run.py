"""The ``run`` command: run a node in the foreground."""

from __future__ import annotations

import gc
import itertools
import json
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click
from msgspec.structs import replace

from p2pfleet.cli.node.agreement import settle_agreement, with_upnp_consent
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.node.init import agree_option
from p2pfleet.cli.node.workers import check_can_compute, only_pool, selected_pools
from p2pfleet.cli.options import located, parse_duration, stacked
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NO_PROJECT, NodeConfig, load_config
from p2pfleet.core.errors import WHERE_TO_REPORT, ExitCode, P2pfleetError
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import plain_name
from p2pfleet.installation import relaunch
from p2pfleet.node.data_dir import (
    DEFAULT_NETWORK,
    WORKER,
    DataDir,
    folder_option,
    is_volunteer_profile,
    join_network,
    profile_file,
)
from p2pfleet.node.logs import log_to_stderr
from p2pfleet.node.project.folders import finish_leaving, project_folders
from p2pfleet.node.project.joining.agreement import may_start
from p2pfleet.node.project.transitions import wait_for_folder
from p2pfleet.node.signals import Interruptions
from p2pfleet.node.workers.lifetime import Lifetime
from p2pfleet.system.console import wait_for_end_of_input
from p2pfleet.system.linux.cpu_groups import cpu_standing

if TYPE_CHECKING:
    from p2pfleet.node.app import RunningNode

lifetime_options = stacked(
    click.option(
        "--for", "for_ms", type=parse_duration, metavar="TIME",
        help="Stop after TIME, such as 8h. The node takes no new units shortly before.",
    ),
    click.option(
        "--exit-when-idle", "idle_ms", type=parse_duration, metavar="TIME",
        help="Stop after TIME without work, such as 10m, once the results are handed over.",
    ),
)  # fmt: skip


@click.command(epilog=exit_codes(ExitCode.NO_PEERS, ExitCode.DAMAGED))
@click.option(
    "--profile", metavar="FILE",
    help="A configuration file or profile name (default: node.toml in the data folder).",
)  # fmt: skip
@click.option("--listen", metavar="ADDR", multiple=True, help="Listen on ADDR; may be repeated.")
@click.option(
    "--bootstrap", metavar="ADDR", multiple=True,
    help="An additional bootstrap address; may be repeated.",
)  # fmt: skip
@click.option("--slots", type=click.IntRange(0, 1024), help="Number of units to run at once.")
@click.option(
    "--gpu", is_flag=True,
    help="Also compute and generate text on the GPU, through a browser; models then reach its "
    "driver. 'p2pfleet work gpu on' saves this choice.",
)  # fmt: skip
@lifetime_options
@agree_option
@located
def run(
    output: Output,
    place: DataDir,
    profile: str | None,
    listen: tuple[str, ...],
    bootstrap: tuple[str, ...],
    slots: int | None,
    agree: bool,
    gpu: bool = False,
    for_ms: int | None = None,
    idle_ms: int | None = None,
    lifetime: Lifetime | None = None,
) -> None:
    """Run a node until SIGINT or SIGTERM.

    Once ready, the node prints its addresses on standard error, and with --json as a document on
    standard output. Killing it is safe: it resumes from its stored state.

    A volunteer's first start shows the volunteer agreement and asks you to accept it. With
    --profile worker, the node takes a free folder of the workers that have joined.
    """
    from p2pfleet.node.abilities import with_gpu
    from p2pfleet.node.telemetry_setup import read_sources

    lifetime = lifetime or Lifetime(for_ms, idle_ms)
    if profile == WORKER or (not (profile or place.network) and selected_pools(place.folder)):
        hold = click.get_current_context().with_resource
        hold(Interruptions().raised())
        from p2pfleet.node.workers.cleanup import worker_folder

        taken = hold(worker_folder(only_pool(place.folder), output.note, grow=False))
        output.place = place = DataDir(taken, None)
        profile = None
    file, home = profile_file(profile) if profile else None, place.folder
    finish_leaving(home)

    def load() -> NodeConfig:
        config = load_config(
            file,
            data_dir=home,
            network=place.network,
            listen=listen,
            bootstrap=bootstrap,
            slots=slots,
            read_sections=read_sources,
            sized=is_volunteer_profile(file),
            competes=cpu_standing() == "competes",
        )
        return replace(with_gpu(config), gpu_flag=True) if gpu else config

    arguments: list[str] = []
    if not (lifetime.limited or load().worker):
        options = [f"--data-dir={home}", *(["--gpu"] if gpu else [])]
        options += [f"--listen={one}" for one in listen] + [
            f"--bootstrap={one}" for one in bootstrap
        ]
        given = {"profile": profile, "slots": slots}
        options += [f"--{name}={value}" for name, value in given.items() if value is not None]
        arguments = ["run", *options]
        click.get_current_context().with_resource(relaunch.after_upgrade(arguments))

    for start in itertools.count():
        config = load()
        if place.network is not None or not (home / NETWORK_FILE).exists():
            join_network(home, config.network)
        if config.network == DEFAULT_NETWORK and not config.bootstrap:
            output.note("This machine has no project yet. " + NO_PROJECT)
        asks = not may_start(config)
        settle_agreement(output, config, agree)
        config = with_upnp_consent(output, load() if asks else config)  # it may set 'browser'
        if config.worker:
            check_can_compute(config)
        if not run_node(
            output,
            config,
            while_stdin=relaunch.has_parent(),
            projects=True,
            first=not start,
            lifetime=lifetime,
            arguments=arguments,
        ):
            return
        for folder in project_folders(home):  # a command may have taken it in this moment
            wait_for_folder(folder)
        finish_leaving(home)
        if not project_folders(home):
            output.note("stopped: this machine has left its last project")
            return
        place = DataDir(home, None)  # the network of --network may have been left


def run_node(
    output: Output,
    config: NodeConfig,
    *,
    liar: bool = False,
    while_stdin: bool = False,
    projects: bool = False,
    first: bool = True,
    lifetime: Lifetime | None = None,
    arguments: Sequence[str] = (),
) -> bool:
    """Run a node until a signal, the end of ``lifetime``, or that of stdin (``while_stdin``).

    With ``projects`` it serves all projects of the data folder. The result is whether it stopped in
    order to start again with other projects. Only the ``first`` start prints a JSON document.
    If it does not stop in time for such a restart, a command with ``arguments`` takes its place.
    """
    import trio

    from p2pfleet.adapters.store.data_folder import lock_early
    from p2pfleet.local.embedded import supervise
    from p2pfleet.ui.public.child import page_beside

    log_to_stderr("debug" if output.debug else config.log_level)

    torn = again = False
    why: str | P2pfleetError | None = None

    async def serve(node: RunningNode) -> str | P2pfleetError:
        nonlocal again
        gc.freeze()
        _announce(output, config, node, first)
        try:
            with page_beside(config.data_dir, config.page):
                return await (lifetime or Lifetime()).wait(node.machine, node.notices)
        finally:
            again = projects and node.machine.restarting
            if again:
                gc.unfreeze()

    async def stdin_ended() -> None:
        # The parent holds the other end, which closes even if the parent is killed.
        await trio.to_thread.run_sync(wait_for_end_of_input, abandon_on_cancel=True)

    try:
        with Interruptions().raised(), lock_early(config.data_dir):
            make_identity(output, config.data_dir, config.network)
            from p2pfleet.node.app import open_node  # slow, so a signal may arrive here

            ended = supervise(
                open_node(config, liar=liar, projects=projects),
                serve,
                stop_note=lambda: output.note("stopping (interrupt again to force)"),
                until=stdin_ended if while_stdin else None,
            )
            torn, again, why = ended.torn, again and not ended.interrupted, ended.result
    except KeyboardInterrupt:
        again = False  # interrupted before the node had started
    if torn and again and arguments:
        output.note("the node did not shut down in time for its restart")
        relaunch.in_place(arguments)
    if torn:
        raise P2pfleetError(
            "the node did not shut down in time and was terminated.",
            "No data is lost. If this happens again, report it with the end of the node's log. "
            f"{WHERE_TO_REPORT}",
        )
    if isinstance(why, P2pfleetError):
        raise why
    stopped = f"stopped: {why}" if why else "stopped"
    output.note("the projects or settings have changed" if again else stopped)
    return again


def _announce(output: Output, config: NodeConfig, node: RunningNode, first: bool) -> None:
    from p2pfleet.node.project.trust import trusted_confinement
    from p2pfleet.runtime.power.priority import priority_view

    peer = peer_text(node.peer)
    roles = ", ".join(config.roles) + (f", units at once: {config.slots}" if config.slots else "")
    output.note(f"node {peer} of network {plain_name(config.network.parameters.name)}: {roles}")
    for address in node.addresses:
        output.note(f"listening on {address}")
    for other in node.machine.projects()[1:]:
        output.note(f"also helping {other['name']}, with a share of {other['share']}")
    if config.slots and config.competes:
        output.note(priority_view(config.energy)["text"])
    if node.machine.report.backend.in_browser:
        output.note("strangers' jobs run only in a browser's sandbox")
    for key in sorted(map(peer_text, node.machine.trusted)):
        output.note(f"models of the trusted publisher {key} run {trusted_confinement(config)}")
    output.note(f"status: p2pfleet status{folder_option(config.data_dir)}")
    if output.as_json and first:
        document = {
            "peer": peer,
            "addresses": list(node.addresses),
            "data_dir": str(config.data_dir),
            "network": {"name": config.network.parameters.name, "id": config.network.id.hex()},
            "roles": list(config.roles),
            "pid": os.getpid(),
        }
        sys.stdout.write(json.dumps(document) + "\n")
        sys.stdout.flush()
