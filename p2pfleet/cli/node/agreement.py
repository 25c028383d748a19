"""The ``agreement`` command: show the terms of volunteering, and ask for consent to them."""

import time
from pathlib import Path
from typing import Any

import click
import msgspec

from p2pfleet.adapters.control.client import NotReady
from p2pfleet.cli.node.consent_screen import confirm, row
from p2pfleet.cli.node.sandbox_warning import warn_of_sandbox
from p2pfleet.cli.node.workers import mention_workers, selected_pools
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.network import plain_name
from p2pfleet.node.agreement.agreement_text import IP_NOTE, UPNP_NOTE, agreement_rows, summary_rows
from p2pfleet.node.agreement.sandbox_check import SandboxField, check_sandbox
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.joining.agreement import (
    VERSION,
    Agreement,
    How,
    accepted,
    answer_file,
    answering_folder,
    choose_browser,
    has_agreed,
    save_answer,
    save_consent,
    save_withdrawal,
    upnp_told,
)
from p2pfleet.node.project.transitions import tell_node, with_or_without_node
from p2pfleet.ports.replies.node import STATUS
from p2pfleet.system.files import is_own


def summary_text(config: NodeConfig, trusts: bool = False) -> list[str]:
    """Return the main terms of :func:`agreement_text` in at most 13 lines.

    ``trusts`` says that the owner is about to trust a project.
    """
    rows = summary_rows(config, trusts)
    return [line for label, text in rows.items() for line in row(label, text)]


def agreement_text(config: NodeConfig) -> list[str]:
    """Return the agreement's lines, with this machine's figures."""
    rows = agreement_rows(config)
    return [
        *_heading(config),
        *(line for label, text in rows.items() for line in row(label, text, indent=14)),
    ]


def _heading(config: NodeConfig) -> list[str]:
    name = plain_name(config.network.parameters.name)
    return [*row("", f"This machine is about to volunteer on the network {name}.", 2, 0), ""]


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


def record_consent(output: Output, config: NodeConfig, how: How) -> None:
    """Save a yes to :func:`agreement_text`, and say so if nobody was asked."""
    if save_consent(config, how) and how != "terminal":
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
        for line in f"not yet ready to run: {error.message}".splitlines():
            output.note(line)
        output.note(error.suggestion)
        return None
    needed = config.slots and not config.network.parameters.testnet
    return check_sandbox(config).view() if needed else None


def with_upnp_consent(output: Output, config: NodeConfig) -> NodeConfig:
    """Return ``config`` with UPnP allowed by default if the owner was told about it."""
    if config.upnp != "auto" or config.network.parameters.testnet:
        return config
    if upnp_told(config):
        return msgspec.structs.replace(config, upnp_told=True)
    if config.network.parameters.closed:
        return config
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
    folder = answering_folder(place.folder)
    if not folder.is_dir():
        raise usage_error(
            f"there is no data folder {folder}, so nothing was withdrawn.",
            "Give the node's folder with --data-dir.",
        )
    if selected_pools(folder):
        raise usage_error(
            "workers agree anew with every 'join --agree', so a withdrawal would not hold.",
            suggest("Remove that line from your scripts, and end the workers with: {}", "leave"),
        )
    mention_workers(output, folder, "leave")
    save_withdrawal(folder)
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
