"""The questions of ``join`` before anything is changed: sandbox, consent, GPU and trust."""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import click

from p2pfleet import system
from p2pfleet.cli.node.abilities import confirm_gpu, confirm_native_gpu, confirm_trust, work_lines
from p2pfleet.cli.node.agreement import agreement_text, summary_text
from p2pfleet.cli.node.consent_screen import confirm, row
from p2pfleet.cli.node.sandbox_warning import warn_of_sandbox
from p2pfleet.cli.output import Output
from p2pfleet.cli.project.texts import card
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.rules.consent import STRANGERS_GRADES
from p2pfleet.node.agreement.sandbox_check import (
    check_sandbox,
    native_grade,
    with_browser,
)
from p2pfleet.node.project.folders import project_folders
from p2pfleet.node.project.joining.offer import UNCHANGED, Offer
from p2pfleet.node.project.joining.plan import JoinPlan
from p2pfleet.node.project.trust import trust_obstacle, trusted_in
from p2pfleet.ports.replies.node import AbilitiesView

_SCREEN_LINES: Final = 19
"""With the question, 20."""
_OWNERS_WORDS: Final = "Its owner wrote this; p2pfleet checked only the signature."


@dataclass(frozen=True)
class Answers:
    """The options that answer a question in advance, and whether a ``terminal`` can be asked."""

    terminal: bool
    agree: bool
    details: bool
    browser: bool
    trust: bool
    gpu: bool

    @property
    def interactive(self) -> bool:
        """Whether optional questions are asked. A line with --agree may be a script's."""
        return self.terminal and not self.agree

    @property
    def offers_sandboxes(self) -> bool:
        """Whether the browser, the GPU and trust are offered. --trust has made that choice."""
        return self.interactive and not self.trust


def with_options(output: Output, plan: JoinPlan, answers: Answers) -> JoinPlan:
    """Add --browser, --trust and --gpu to ``plan``, and warn of a sandbox that runs no jobs.

    Raises:
        P2pfleetError: An option does not work on this machine.
    """
    from p2pfleet.node.gpus.consent import why_not_native, with_native

    config = with_browser(plan.config) if answers.browser else plan.config
    if answers.browser and (problem := check_sandbox(config).problem):
        raise usage_error(f"--browser does not work here, because {problem}", UNCHANGED)
    asks = answers.offers_sandboxes
    config = warn_of_sandbox(output, config, "join with --browser", asks, answers.trust)
    if (
        native := answers.gpu
        and not why_not_native(config)
        and _wants_native(output, plan, answers)
    ):
        config = with_native(config)
    if native or (answers.trust and _needs_trust(output, config)):
        plan = replace(plan, trusted=plan.offer.publishers)
    return replace(plan, config=_with_browsers_gpu(output, config) if answers.gpu else config)


def _wants_native(output: Output, plan: JoinPlan, answers: Answers) -> bool:
    """--gpu alone is consent only to the browser's GPU, as it is in released scripts."""
    if answers.trust or answers.interactive:
        return confirm_native_gpu(output, plan.config, plan.offer.publishers, not answers.trust)
    output.note("note: to run the project's language models on the GPU natively, add --trust")
    return False


def _with_browsers_gpu(output: Output, config: NodeConfig) -> NodeConfig:
    """Add the GPU's browser. A machine that has a native GPU, as in a cluster, may lack one."""
    from p2pfleet.node.abilities import with_gpu

    try:
        return with_gpu(config)
    except P2pfleetError as error:
        if not config.devices.gpu_native:
            raise
        output.note(f"note: other models stay on the processor: {error.message}")
        return config


def _needs_trust(output: Output, config: NodeConfig) -> bool:
    if (
        native_grade() in STRANGERS_GRADES and not config.devices.gpu_native
    ):  # one line may serve unequal machines
        output.note(f"--trust is ignored: the native sandbox has grade {native_grade()} here.")
        return False
    if obstacle := trust_obstacle(config, native_grade()):
        raise obstacle
    return True


def get_consent(output: Output, plan: JoinPlan, answers: Answers, needed: bool) -> JoinPlan:
    """Show the risks of ``plan``, ask for consent if that is ``needed``, and add what is chosen.

    Raises:
        P2pfleetError: The answer is no, or there is no terminal for a question.
    """
    if plan.trusted:
        confirm_trust(output, plan.config, plan.trusted, asks=False)
    if answers.gpu and plan.config.devices.gpu:
        confirm_gpu(output, asks=False)
    if needed or answers.details:
        show_terms(output, plan, answers, asks=needed and not answers.agree)
    if needed and answers.offers_sandboxes and _runs_only_in_browser(plan.config):
        return _offer_more(output, plan)
    return plan


def _runs_only_in_browser(config: NodeConfig) -> bool:
    return not (system.HAS_NAMESPACES or trust_obstacle(config, native_grade()))


def show_terms(output: Output, plan: JoinPlan, answers: Answers, asks: bool) -> None:
    """Show who asks for what, and with ``asks`` get a volunteer's consent.

    Raises:
        P2pfleetError: The answer is no, or there is no terminal for a question.
    """
    if not plan.offer.protected:
        _confirm_key(output, plan.offer, answers.terminal)
    able = abilities_of(plan)
    if able and any(one["can"] != "yes" for one in able["work"]):
        for line in (*work_lines(able, "Can do"), ""):
            output.note(line)
    screen, whole = _texts(plan)
    for line in whole if answers.details else screen:
        output.note(line)
    asks = asks and plan.config.slots > 0
    if asks and answers.terminal:
        if not confirm(output, "Do you agree to help this project?", whole):
            raise _refusal()
        return
    if not answers.details:
        output.note("With --details, this command shows the whole description and agreement.")
    if asks:
        raise usage_error(
            "there is no terminal to ask for your consent.",
            f"{UNCHANGED} To consent to the above, repeat the command with --agree.",
        )


def abilities_of(plan: JoinPlan) -> AbilitiesView | None:
    """Say what the machine will be able to do for the project; ``None`` if it runs no units."""
    from p2pfleet.node.abilities import abilities_view
    from p2pfleet.node.machine import backend_for

    config = plan.config
    if not config.slots:
        return None
    return abilities_view(
        config,
        backend_for(config),
        plan.offer.project,
        plan.offer.network,
        trusted=plan.trusted | trusted_in(project_folders(config.data_dir)),
        confines=not check_sandbox(config).problem,
        grade=native_grade(),
    )


def _refusal() -> P2pfleetError:
    return P2pfleetError("you did not agree.", UNCHANGED)


def _confirm_key(output: Output, offer: Offer, terminal: bool) -> None:
    """Ask about a key that nothing vouches for. --agree does not answer this."""
    if not terminal:
        raise P2pfleetError(
            "The link is plain http without a fingerprint, so anybody on the way could replace the "
            "project.",
            f"{UNCHANGED} Ask the project's owner for the whole link, which ends in '#' and 32 "
            "digits.",
            ExitCode.UNTRUSTED,
        )
    assert offer.project is not None
    output.note(
        "Warning: this came by plain http without a fingerprint, so anybody on the way could "
        f"have replaced it. Its fingerprint is {offer.project.fingerprint}; compare that with "
        "one that its owner gave you."
    )
    if not click.confirm("Trust this project's key?", default=False, err=True):
        raise _refusal()


def _texts(plan: JoinPlan) -> tuple[list[str], list[str]]:
    """Return the lines of the short screen, and those of the whole description and agreement."""
    offer, config = plan.offer, plan.config
    if config.slots:
        terms, all_terms = summary_text(config, bool(plan.trusted)), ["", *agreement_text(config)]
    else:
        terms = all_terms = row("To stop", "'p2pfleet leave' ends it.")
    introduction = _introduction(offer, config, _SCREEN_LINES - len(terms))
    about = introduction if offer.project is None else [*card(offer.project), _OWNERS_WORDS]
    return [*introduction, *terms], [*about, *all_terms]


def _introduction(offer: Offer, config: NodeConfig, room: int) -> list[str]:
    """Say who asks, in at most ``room`` lines, which must be six or more."""
    if offer.project is None:
        owner = offer.network.owner
        assert owner is not None
        invited = row("Invited", f"to the closed network {offer.name}", 2)
        return [*invited, *row("By", peer_text(owner)), ""]
    from p2pfleet.ui.prose import plain_text

    about = offer.project.description
    asks = [f"models of up to {about.download_mb:,} MiB"] if about.download_mb else []
    asks += [f"{about.memory_mb:,} MiB of memory per unit"] if about.memory_mb else []
    if config.slots and about.memory_mb > config.memory_mb:
        asks = [f"{asks[-1]}; jobs above {config.memory_mb:,} MiB are skipped"]
    changed = " (its key has changed; see details)" if offer.project.changes else ""
    rest = [
        *row("Contact", about.contact or "none given", 1),
        *row("Asks for", "; ".join(asks), 1),
        *row("Key", offer.project.fingerprint + changed, 1),
        _OWNERS_WORDS,
    ]
    purpose = row("Purpose", plain_text(about.purpose), min(2, room - len(rest) - 1))
    return [*row("Project", about.name, 1), *purpose, *rest, ""][:room]


def _offer_more(output: Output, plan: JoinPlan) -> JoinPlan:
    """Ask about the GPU and about trust."""
    from p2pfleet.node.abilities import with_gpu

    config, keys = plan.config, plan.offer.publishers
    output.note("The rest is optional. If you are unsure, answer no.")
    with suppress(P2pfleetError):  # a GPU that cannot be used is not offered
        if not config.devices.gpu:
            possible = with_gpu(config)
            config = possible if confirm_gpu(output, asks=True) else config
    trusts = keys and confirm_trust(output, config, keys, asks=True)
    return replace(plan, config=config, trusted=keys if trusts else frozenset())
