"""The commands and options that are not drawn, each with its reason.

``tests/cli/test_owner_commands.py`` holds this list against the command line's own. If a new
command or option can end or replace a job, a key, a host or a publisher, or can write over an
output, add a move to ``moves.py``. Otherwise add it here, under a reason that is true of it.
"""

from __future__ import annotations

from collections.abc import Iterator

import click

from tests.e2e.owner.moves import MOVES, NO_COLLECT

HARMLESS = {
    "It only reads, apart from a report of its own": """
        status, credit, energy, policy preview, telemetry watch, privacy, doctor, config check,
        identity show, job list, job show, job watch, job report, verify, reputation, peers,
        unit run, unit show, manual,
        project show, project list, project bans, project volunteers, project export,
        project install-command,
        project serve, network show, network members list, service status, devices list,
        machines list, cache list, work, agreement
    """,
    "It sets what this machine computes for others": """
        pause, finish, resume, work allow, work deny, work gpu, work reset, work share,
        work strangers, work subjects, work trust, work untrust, devices pair, devices remove,
        machines add, machines remove, agreement accept, agreement withdraw, project share,
        policy programs,
        telemetry setup
    """,
    "It starts or stops a node, as the events between the moves do": """
        run, service install, service start, service stop, service uninstall, upgrade
    """,
    "It sets a machine up, or only adds to a project": """
        init, join, project new, project host, project add-recovery, project unban, network new,
        network create, network join, network invite, network add-bootstrap, network members add,
        network members workers
    """,
    "It changes what kind of node this is, and keeps its keys and jobs": "profile",
    "It stops new work on some volunteers, and ends no job": "project require, network require",
    "It does not use the project's data folder": """
        demo, convert, sim, cache remove, testnet up, testnet down, testnet node,
        work beside,
        testnet run, testnet status, testnet drive, testnet park, testnet kill, testnet restart
    """,
    "It publishes and replaces a task with the code that embed and classify use": """
        transcribe, rerank, entities, train, generate
    """,
    "It publishes a job that is no task, and ends no other": "submit",
    "Its buttons call the node's methods that the job commands call": "ui",
    "It is for a copy of a data folder, and the original keeps the jobs": "identity renew",
    "Discarding a volunteer's unchecked results is its stated purpose": "project ban",
    "It keeps the data folder, unless she asks to delete it": "uninstall",
}

_TASK_OPTIONS = {
    "It makes other rows or vectors, so the command starts another task, as classify does": """
        --column --max-tokens --chunk --pixel-range --fast-decode --window --overlap --rate --track
        --normalize --pooling --prefix --prompt-name --sheet --header --top --labels --template
        --multi-label --pair --min-score --chunk-overlap --pages
    """,
    "It is a term of the job, so the command replaces the task, as with --lease-s": """
        --quorum --confidence --assume-faulty --replicas-max --exact --tolerance --audit
        --max-wrong --ringers --model-class --subject --memory-mb --cpu-s --output-mb --shards
        --batch --reveal-window --deadline --budget --strict --private --volunteers --key-delegate
    """,
    "It asks for every row to be computed again": "--anew",
    "It publishes nothing in the project": "--local --dry-run --help-all",
    "It changes what the command says, or how it waits": """
        --verbose --yes --upload-mbit --wait --wait-for-peers --own-cores
    """,
}
_DESCRIPTION = "--name --about --contact --host --page --download-mb --memory-mb"
HARMLESS_OPTIONS = {
    "*": {"It selects the folder, or the form of messages": "--data-dir --network --json --debug"},
    "embed": _TASK_OPTIONS,
    "classify": _TASK_OPTIONS | {
        "It is drawn with embed": """
            --output --limit --detach --priority --expires-h --name --purpose --licence --lease-s
        """,
    },
    "job results": {"It chooses another kind of file": "--format --stack"},
    "job retry": {
        "It is a term of the new job, or says how to wait for it": """
            --memory-mb --cpu-s --output-mb --lease-s --replicas-max --own-cores --audit --max-wrong
            --deadline --budget --wait --wait-for-peers
        """,
    },
    "identity import": {"It names a file to read": "--passphrase-file"},
    "identity export": {"It names a file to read": "--passphrase-file"},
    "project replace-key": {"It says where the key is": "--key-dir"},
    "project recover": {
        "It describes the project after the recovery": f"""
            {_DESCRIPTION} --publisher --address --keep-host --keep-before
        """,
        "It names a file to read, or sets the node up": """
            --recovery-file --port --page-port --upnp --no-upnp --profile --agree
        """,
    },
    "project update": {
        "It changes the page or adds to the project": f"""
            {_DESCRIPTION} --source --visitors --publisher --address --accept-terms
        """,
        "It refuses a host's address": "--remove-address",
        "It goes with --add-host, or says where the key is": "--add-host-port --key-dir",
    },
}  # fmt: skip


def listed(command: click.Command, path: str = "") -> Iterator[tuple[str, set[str]]]:
    """Yield each command that can be run, with its options."""
    is_group = isinstance(command, click.Group)
    if path and (not is_group or command.invoke_without_command):
        yield path, {one.opts[0] for one in command.params if isinstance(one, click.Option)}
    context = click.Context(command)
    for name in command.list_commands(context) if is_group else ():
        yield from listed(command.get_command(context, name), f"{path} {name}".strip())


def _drawn() -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for move in MOVES:
        options = {word for word in move.line.split() if word.startswith("--")}
        found.setdefault(move.command, set()).update(options, [NO_COLLECT][: move.collects])
    return found


def _options(command: str) -> set[str]:
    return {word for text in HARMLESS_OPTIONS.get(command, {}).values() for word in text.split()}


def unaccounted(cli: click.Group) -> list[str]:
    """Return the commands, and the options of drawn ones, that are neither drawn nor harmless."""
    drawn, found = _drawn(), []
    for command, options in listed(cli):
        if command in drawn:
            others = options - drawn[command] - _options(command) - _options("*")
            found += [f"{command} {option}" for option in sorted(others)]
        elif command not in _harmless():
            found.append(command)
    return found


def unknown(cli: click.Group) -> list[str]:
    """Return the commands and the drawn options that the command line does not have."""
    known, drawn = dict(listed(cli)), _drawn()
    found = sorted({*drawn, *_harmless(), *HARMLESS_OPTIONS} - {*known, "*"})
    for command in sorted(drawn.keys() & known.keys()):
        found += [f"{command} {option}" for option in sorted(drawn[command] - known[command])]
    return found


def _harmless() -> set[str]:
    return {" ".join(one.split()) for text in HARMLESS.values() for one in text.split(",")}
