"""The command ``project require``, which stops the machines that have an unsafe version."""

import time
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import click
from msgspec.structs import asdict, replace

from p2pfleet import __version__
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.options import owners_folder
from p2pfleet.cli.output import Output, can_ask, exit_codes, table
from p2pfleet.cli.project.describe import key_folder
from p2pfleet.cli.project.reach import note_spread
from p2pfleet.cli.project.servers import with_owners_node
from p2pfleet.cli.project.texts import one_line
from p2pfleet.config.node_file import NO_PROJECT
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.rules.required import REASON_BYTES, Required, release_of
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import Project, check_owner, read_project
from p2pfleet.node.project.description.source import source_of
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.requirement import IMPACT, Impact

REASON_MAX = 200
COUNT_S = 60.0
_ROWS = {
    "stop": "stop",
    "go_on": "go on, because they meet it",
    "unknown": "have an unknown version",
}


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.option("--release", metavar="VERSION", help="The lowest release of p2pfleet; 0 for any.")
@click.option("--onnxruntime", metavar="VERSION", help="The lowest ONNX Runtime; 0 for any.")
@click.option(
    "--reason", metavar="TEXT",
    help=f"Why, in at most {REASON_MAX} characters. It is public, and stopped volunteers see it.",
)  # fmt: skip
@click.option("--lift", is_flag=True, help="Require nothing any more.")
@click.option("--dry-run", is_flag=True, help="Only show whom it would stop.")
@click.option("--yes", is_flag=True, help="Do not ask. Without a terminal, it never asks.")
@key_folder
@owners_folder
def require(
    output: Output,
    folder: Path,
    /,
    lift: bool,
    dry_run: bool,
    yes: bool,
    key_dir: Path | None,
    **given: str | None,
) -> None:
    """Stop the project's jobs on machines and tabs with an older version, until they upgrade.

    This also binds volunteers that trust the project, and it installs nothing. The command first
    shows how many it would stop. A version that is not given stays as it is. Without options, it
    shows the requirement in force.
    """
    from p2pfleet.node.project.owner.requirement import in_force, sign_required

    project = read_project(folder)
    if project is None:
        raise usage_error(f"{folder} has no project.", NO_PROJECT)
    changes = {key: value for key, value in given.items() if value is not None}
    if lift and changes:
        raise usage_error(
            "--lift takes no version and no reason.", "To drop only one version, give it as 0."
        )
    required = Required() if lift else _changed(in_force(folder, project), changes)
    signer = None
    if lift or changes:
        signer = folder_key(DataDir(key_dir or folder, None).folder, existing=True)
        check_owner(project.parameters, project, signer.peer)
    found, warnings = None, []
    if required and (signer or folder_key(folder, existing=True).peer == project.description.owner):
        found = _count(output, folder, project, required)
        warnings = list(version_warnings(folder, project, required, found))
        for line in (*impact_lines(found, required), *(f"Warning: {one}" for one in warnings)):
            output.note(line)
    label = "would require" if signer and dry_run else "requires"
    if signer and not dry_run:
        asks = required and not yes and can_ask(output)
        if asks and not click.confirm(f"Require {required.text}?", err=True):
            raise P2pfleetError("Nothing was changed.")
        project = sign_required(folder, project, signer, required, time.time_ns() // 10**6)
        note_spread(output, folder, project, folders.reload_network(folder))
        if required:
            output.note(f"To undo it: p2pfleet project require --lift{folder_option(folder)}")
    rows = {label: required.text, "reason": required.reason}
    output.result(
        {
            "requirement": asdict(required) if required else None,
            "signed": bool(signer and not dry_run),
            "impact": found,
            "warnings": warnings,
        },
        [f"{key:<15}{text}" for key, text in rows.items() if text],
    )


def _changed(before: Required, changes: dict[str, str]) -> Required:
    """Apply the options that were given. Raises :class:`P2pfleetError`."""
    from p2pfleet.node.project.owner.requirement import parse_version

    given = {k: parse_version(f"--{k}", text) for k, text in changes.items() if k != "reason"}
    after = replace(before, **given)
    if "reason" not in changes:
        if any(given.values()):
            raise usage_error(
                "A requirement needs a reason, which stopped volunteers see.",
                'Add, for example: --reason "Older versions have a security hole."',
            )
        return after or Required()
    if not (after or given):
        raise usage_error("--reason needs a version.", "Add --release or --onnxruntime.")
    reason = one_line("--reason", changes["reason"], REASON_MAX)
    if (size := len(reason.encode())) > REASON_BYTES:
        raise usage_error(
            f"--reason has {size} bytes in UTF-8; the limit is {REASON_BYTES}.", "Shorten it."
        )
    return replace(after, reason=reason) or Required()


def _count(output: Output, folder: Path, project: Project, required: Required) -> Impact | None:
    """Ask the folder's node. If it is stopped, one runs in this process to ask the hosts."""
    import trio

    async def ask(link: Link) -> Impact:
        with trio.move_on_after(COUNT_S):
            return await IMPACT.call(
                link, release=required.release, onnxruntime=required.onnxruntime
            )
        raise P2pfleetError(f"The node in {folder} did not answer in {COUNT_S:.0f} s.")

    if not (running := ControlClient(folder, COUNT_S).alive()):
        if not project.hosts:
            output.note("The volunteers cannot be counted, because no node answers here.")
            return None
        output.note("asking the hosts who is connected")
    try:
        ended = with_owners_node(folder, running, ask)
    except P2pfleetError as error:  # an urgent requirement must not depend on the count
        output.note(f"The volunteers cannot be counted: {error}")
        return None
    if ended.interrupted:
        raise KeyboardInterrupt
    return ended.result


def impact_lines(found: Impact | None, required: Required) -> Iterator[str]:
    """Lay out the counts, and say what they leave out."""
    if found is None:
        return
    machines, tabs = dict(found["machines"]), dict(found["tabs"])
    rows = [(machines[key], tabs[key], words) for key, words in _ROWS.items()]
    shown = rows[:2] + [row for row in rows[2:] if any(row[:2])]
    yield from table(("machines", "tabs", "under this requirement"), shown)
    where = "this node or a host" if found["hosts"] else "this node"
    yield f"These are connected to {where} now. Others get the requirement when they return."
    if required.onnxruntime:
        yield "Windows and macOS count with their browser's engine, even if they trust you."
    for host in found["hosts"]:
        if not host["counts"]:
            yield f"The host {host['page']} does not answer, so there may be many more."


def version_warnings(
    folder: Path, project: Project, required: Required, found: Impact | None
) -> Iterator[str]:
    """Name the owner's own programs that are below the requirement."""
    from p2pfleet.adapters.browser.engine import VERSION

    release, source = release_of(__version__), source_of(folder)
    stuck = "so volunteers who install or upgrade from there stay stopped"
    if unmet := required.unmet(release, runtime := metadata.version("onnxruntime")):
        yield (
            f"this machine has p2pfleet {__version__} with onnxruntime {runtime}, not "
            f"{unmet.text}. It still computes its own jobs. Run 'p2pfleet upgrade'."
        )
        if not (project.page_is_hosted or source):
            yield f"the page serves this machine's program, {stuck}."
    if source and not project.page_is_hosted:
        yield f"the page installs from {source}. Check that it has {required.text}."
    for host in found["hosts"] if found else ():
        # A host whose sandbox does not work states no ONNX Runtime.
        runtime = host["onnxruntime"] or required.onnxruntime
        if host["connected"] and (unmet := required.unmet(host["release"], runtime)):
            yield (
                f"the host {host['page']} lacks {unmet.text}. Unless it has a --source, its page "
                f"serves its own program, {stuck}. Run 'p2pfleet upgrade' on it."
            )
    if required.unmet(release, VERSION).onnxruntime:
        yield (
            f"the browser engine of p2pfleet {__version__} is onnxruntime {VERSION}. Tabs, GPUs, "
            "and Windows and macOS machines that do not trust you need a release with a newer one."
        )
