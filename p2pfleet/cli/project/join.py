"""The ``join`` command: verify a project, ask for consent, and set this machine up for it."""

import os
import sys
from dataclasses import replace
from pathlib import Path

import click

from p2pfleet.cli.desktop.background import add_launcher, offer_service, start_service
from p2pfleet.cli.node.agreement import offer_agreement, record_consent
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.node.profiles.choice import ask_profile, finish_car
from p2pfleet.cli.node.run import lifetime_options, run
from p2pfleet.cli.node.workers import check_can_compute
from p2pfleet.cli.options import machines_folder
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.cli.project.join_consent import Answers, get_consent, show_terms, with_options
from p2pfleet.cli.project.join_report import Outcome, note_obstacles, print_result
from p2pfleet.cli.project.texts import one_line
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.choice import SHARE_MAX
from p2pfleet.core.wire.messages import DISPLAY_NAME_MAX
from p2pfleet.node.agreement.sandbox_check import native_grade
from p2pfleet.node.data_dir import PROFILES, WORKER, DataDir
from p2pfleet.node.profiles import VEHICLE
from p2pfleet.node.project.folders import finish_leaving
from p2pfleet.node.project.joining.agreement import How, may_start
from p2pfleet.node.project.joining.checks import checked_offer
from p2pfleet.node.project.joining.offer import UNCHANGED, Offer, open_offer
from p2pfleet.node.project.joining.plan import JoinPlan, apply_join, plan_join, update_node
from p2pfleet.node.signals import Interruptions
from p2pfleet.node.workers.lifetime import Lifetime
from p2pfleet.node.workers.pool import pool_for
from p2pfleet.service.installed import service_of

INVITATION_VARIABLE = "P2PFLEET_INVITATION"


@click.command(epilog=exit_codes(ExitCode.UNTRUSTED, ExitCode.NO_PEERS, ExitCode.DAMAGED))
@click.argument("link", required=False)
@click.option(
    "--agree", is_flag=True,
    help="Consent to this project and accept the volunteer agreement, without a prompt.",
)  # fmt: skip
@click.option(
    "--name", metavar="NAME",
    help="Your name on the public pages of your projects (default: anonymous; '' withdraws it).",
)  # fmt: skip
@click.option(
    "--share", type=click.IntRange(1, SHARE_MAX), metavar="N",
    help="This project's weight among the projects of this machine (default: 1).",
)  # fmt: skip
@click.option("--details", is_flag=True, help="Show the whole description and agreement.")
@click.option(
    "--browser", is_flag=True,
    help="Run jobs in a browser's sandbox, where the system's own is too weak (in node.toml: "
    "browser).",
)  # fmt: skip
@click.option(
    "--trust", is_flag=True,
    help="Run the models of the project's present publishers without a sandbox (Windows, macOS), "
    "or in one of grade C (Linux that allows no better). With --gpu, their language models run on "
    "the GPU without a sandbox. That puts your files at risk.",
)  # fmt: skip
@click.option(
    "--gpu", is_flag=True,
    help="Also compute on the GPU; models then reach its driver (in node.toml: gpu). With "
    "--trust, an NVIDIA card is also used natively, through PyTorch (gpu_native; experimental).",
)  # fmt: skip
@click.option(
    "--profile", type=click.Choice((*PROFILES, WORKER)),
    help="The kind of node; vehicle is for a car (default: the present one; for a new machine, ask "
    "on a terminal, otherwise volunteer). A worker is unattended, uses all that it is allotted, "
    "and can share its home folder with other workers.",
)  # fmt: skip
@click.option(
    "--start/--no-start", default=None,
    help="Run the node afterwards, in the foreground (default: ask on a terminal, otherwise do "
    "not).",
)  # fmt: skip
@lifetime_options
@machines_folder
def join(
    output: Output,
    home: Path,
    link: str | None,
    agree: bool,
    name: str | None,
    share: int | None,
    profile: str | None,
    start: bool | None,
    details: bool = False,
    browser: bool = False,
    trust: bool = False,
    gpu: bool = False,
    for_ms: int | None = None,
    idle_ms: int | None = None,
) -> None:
    """Help the project at LINK with this machine.

    LINK is the address of a project's page, a saved project.json, or an invitation (its text or its
    file). The command checks the owner's signature and this machine's sandbox, shows who asks for
    what, and changes nothing unless you agree. A machine can join several projects; 'p2pfleet
    leave' undoes it.

    On a terminal, it then offers to run the node as a service, with a launcher that opens the
    dashboard. With --agree, --start, --no-start or --json, it installs neither.

    Other users can read a command line, so give an invitation as a file. Without LINK, the variable
    P2PFLEET_INVITATION is used. Once the node has started, Ctrl-C or SIGTERM ends it with code 0.
    """
    context = click.get_current_context()
    name = None if name is None else one_line("--name", name, DISPLAY_NAME_MAX, empty=True)
    lifetime, worker = Lifetime(for_ms, idle_ms), profile == WORKER
    if lifetime.limited and not start:
        raise click.UsageError("--for and --exit-when-idle need --start.")
    answers = Answers(can_ask(output), agree, details, browser, trust, gpu)
    offer = open_offer(_link_or_variable(link))
    if worker:
        home = _take_workers_folder(output, home, offer, answers)
    offer = checked_offer(home, offer, output.note)
    if profile is None and answers.interactive and not (home / NODE_FILE).exists():
        profile = ask_profile(output)
    plan = replace(plan_join(home, offer, profile), name=name, share=share)
    plan = with_options(output, plan, answers)
    if worker and start:
        check_can_compute(plan.config, bool(plan.trusted))

    outcome = _agree_and_apply(output, plan, answers, worker)
    if outcome.running and start:
        _say_it_runs(output, home, lifetime)
    if start is None and answers.terminal and may_start(plan.base):
        start = _report_and_offer_start(output, outcome, offers_service=answers.interactive)
    else:
        print_result(output, outcome, outcome.hints(starts=bool(start) and not outcome.running))
    if start and not outcome.running:
        sys.stdout.flush()
        output.as_json = False  # the one document has been printed
        context.invoke(run, data_dir=home, lifetime=lifetime)


def _link_or_variable(link: str | None) -> str:
    from_variable = os.environ.pop(INVITATION_VARIABLE, "").strip()  # no child inherits it
    if not (link := link or from_variable):
        raise click.UsageError(f"missing argument 'LINK', and {INVITATION_VARIABLE} is not set.")
    return link


def _take_workers_folder(output: Output, home: Path, offer: Offer, answers: Answers) -> Path:
    """Reserve a folder of the project's workers until the command ends."""
    pool = pool_for(home, offer.network)
    if not answers.agree:
        show_terms(output, plan_join(pool, offer, WORKER), answers, asks=False)
        raise usage_error(
            "a worker is unattended, and asks no questions.",
            f"{UNCHANGED} To consent to the above, repeat the command with --agree.",
        )
    hold = click.get_current_context().with_resource
    hold(Interruptions().raised())
    from p2pfleet.node.workers.cleanup import worker_folder

    folder = hold(worker_folder(pool, output.note))
    output.place = DataDir(folder, None)
    finish_leaving(folder)
    return folder


def _agree_and_apply(output: Output, plan: JoinPlan, answers: Answers, worker: bool) -> Outcome:
    from p2pfleet.cli.convert import converter
    from p2pfleet.node.gpus import pytorch
    from p2pfleet.node.settings import gpu_warnings

    home, network, volunteers = plan.home, plan.offer.network, plan.config.slots > 0
    needs_consent = bool(plan.change) or not (plan.member and may_start(plan.base))
    plan = get_consent(output, plan, answers, needs_consent)
    if "gpu_native" in plan.settings:
        pytorch.install(plan.config.devices, converter(output, yes=True))
    joined = apply_join(
        plan, native_grade, lambda folder: make_identity(output, folder, network), output.note
    )
    # A testnet needs no consent, so a script's --agree there must not count for real projects.
    if needs_consent and volunteers and not (answers.agree and network.parameters.testnet):
        how: How = "--agree" if answers.agree else "terminal"
        record_consent(output, load_config(None, data_dir=home), how)
    offer_agreement(output, home, answers.agree)
    note_obstacles(output, plan)
    running = update_node(plan, joined)
    for warning in gpu_warnings(
        running and not plan.settings.keys().isdisjoint(("gpu", "gpu_native"))
    ):
        output.note(warning)
    became_car = plan.change is not None and plan.profile == VEHICLE
    finish_car(output, home, answers.interactive, is_new=became_car)
    service = service_of(home) if volunteers and not worker else None
    return Outcome(plan, joined, worker, running, service)


def _say_it_runs(output: Output, home: Path, lifetime: Lifetime) -> None:
    runs = f"A node is already running in {home}, so no other was started."
    advice = "To run several, use --profile worker."
    if lifetime.limited:
        raise P2pfleetError(runs, f"--for and --exit-when-idle do not apply to it. {advice}")
    output.note(f"{runs} {advice}")


def _report_and_offer_start(output: Output, outcome: Outcome, offers_service: bool) -> bool:
    """Print the result and offer to start the node. Return whether to run it in this terminal."""
    home, service, hints = outcome.plan.home, outcome.service, outcome.hints(starts=False)
    print_result(output, outcome, [] if offers_service and outcome.startable else hints)
    if offers_service and service:
        add_launcher(output, service, home)
    if not outcome.startable:
        return False
    if offers_service and not service:
        if offer_service(output, home):
            return False
        output.note("In this terminal, the node runs until you close it.")
    if not click.confirm("Start the node now?", default=True, err=True):
        output.result(None, hints if offers_service else [])
        return False
    if service:
        start_service(output, service)
    return service is None
