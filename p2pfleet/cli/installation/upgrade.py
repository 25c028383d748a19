"""The ``upgrade`` command: show what the source offers, then run its installer.

The source is the installation's or the user's. Nothing here reads a project's description.
"""

import atexit
import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import click

from p2pfleet.cli.options import with_output
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.installation.build import PACKAGE, change_between, described, identify
from p2pfleet.installation.environment import delete_unused
from p2pfleet.installation.files import locked
from p2pfleet.installation.layout import WINDOWS, Installation
from p2pfleet.installation.removal import exclusive
from p2pfleet.installation.tools import Failure
from p2pfleet.node.project.description.source import parse_source
from p2pfleet.system.shared_folders import is_shared
from p2pfleet.upgrade import running
from p2pfleet.upgrade.download import Offer, fetch
from p2pfleet.upgrade.switch import Switch


@click.command(epilog=exit_codes())
@click.option(
    "--source", metavar="URL|PATH",
    help="A project's page that carries the program, a git repository, a .zip or .tar.gz file, or "
    "a clone. It becomes the source of later upgrades (default: where this version came from).",
)  # fmt: skip
@click.option("--check", is_flag=True, help="Only show what the source offers.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option(
    "--expect", metavar="DIGEST", help="Install only what has this DIGEST, as --check shows it."
)
@click.option("--allow-downgrade", is_flag=True, help="Install an older version too.")
@with_output
def upgrade(
    output: Output,
    source: str | None,
    check: bool,
    yes: bool,
    expect: str | None,
    allow_downgrade: bool,
) -> None:
    """Install a newer p2pfleet, and restart the node with it.

    The command shows the source and its version, and asks. Whoever controls that source can run
    any program as you. The new version is installed beside the old one. If the node does not start
    with it, the old version and the saved databases are put back.
    """
    ours = running.writable_installation(
        "Upgrade it as it was installed, with git, pip or uv, and then restart the node."
    )
    if not (address := (ours.source() if source is None else source).strip()):
        raise usage_error("There is no source to upgrade from.", "Name one with --source.")
    installed = _installed(ours)
    with tempfile.TemporaryDirectory(
        prefix="p2pfleet-upgrade-", ignore_cleanup_errors=True
    ) as scratch:
        with output.while_busy(lambda: "still fetching the source"):
            offer = fetch(address, Path(scratch), named=source is not None, checked=bool(expect))
        offered = identify(offer.tree / "p2pfleet")
        change = change_between(installed, offered)
        document = {
            "source": offer.source, "installed": installed, "offered": offered,
            "digest": offer.digest, "change": change,
            "warning": "", "upgraded": False,
        }  # fmt: skip
        lines = [
            f"source     {offer.source}",
            f"installed  {described(installed)}",
            f"offered    {described(offered)}: {change}",
            f"digest     {offer.digest}",
        ]
        if check:
            output.result(document, lines)
            return
        for line in lines:
            output.early(line)
        if expect is not None and expect.strip().lower() != offer.digest:
            raise P2pfleetError(
                "The source's digest is not the expected one, so nothing was installed.",
                "Check again what it offers.",
            )
        _clean_up(output, ours, "")
        if change == "same":
            kept = "" if source is None else f" Later upgrades still come from {ours.source()}"
            lines = [
                f"This version is installed already.{kept}",
                "If a project requires a newer one, ask its owner when this source will have it.",
            ]
        elif _is_wanted(output, offer, change, yes, allow_downgrade):
            _install(output, ours, offer, offered)
            if not (WINDOWS or is_shared(ours.environment)):
                atexit.register(_delete_own_version, ours)
            document["upgraded"], lines = True, [f"p2pfleet is now {described(offered)}."]
        else:
            lines = ["Nothing was installed."]
    now = described(_installed(ours))
    old = {str(folder): described(ping) for folder, ping in running.nodes(ours).items()}
    old = {folder: version for folder, version in old.items() if version != now}
    lines += [f"The node in {folder} still runs {old[folder]}. Restart it." for folder in old]
    output.result({**document, "not_restarted": list(old)}, lines)


def _installed(ours: Installation) -> dict[str, str]:
    return identify(ours.package(ours.current()) or PACKAGE)


def _is_wanted(output: Output, offer: Offer, change: str, yes: bool, allow_downgrade: bool) -> bool:
    if change == "older" and not (offer.tree / "p2pfleet" / "installation").is_dir():
        raise usage_error(
            "The source offers a release that is too old to replace this one.",
            "Name a newer one with --source. To go back all the same, uninstall p2pfleet first.",
        )
    if change == "older" and not allow_downgrade:
        raise usage_error(
            "The source offers an older version, which may lack security fixes.",
            "Name a newer one with --source, or add --allow-downgrade.",
        )
    if not (yes or can_ask(output)):
        raise usage_error("An upgrade needs your consent.", "Run it in a terminal, or add --yes.")
    question = "Whoever controls this source can run any program as you. Install it?"
    return yes or click.confirm(question, default=change == "newer", err=True)


def _install(output: Output, ours: Installation, offer: Offer, offered: dict[str, str]) -> None:
    options = ["--prefix", str(ours.prefix), "--allow-downgrade", f"--source={offer.source}"]
    # A page offers the repository that its copy came from, but never another project's page.
    if offer.source.startswith("https:") and not parse_source(offer.source).is_archive:
        options.append(f"--origin={offer.source}")
    before = ours.current()
    command = [sys.executable, "-I", str(offer.tree / "install.py"), *options]
    with subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=sys.stderr,
        stderr=subprocess.PIPE,
        errors="replace",
    ) as installer:
        said, interrupted = None, False
        while said is None:
            try:
                said = installer.communicate()[1].strip()
            except KeyboardInterrupt:  # the installer got it too, and knows whether it can stop
                interrupted = True
    _clean_up(output, ours, ours.current())
    if ours.current() == before or _installed(ours) != offered:
        if interrupted:
            raise KeyboardInterrupt
        stays = f"{described(_installed(ours))} stays in use."
        said = said[-3000:] or f"The installer ended with code {installer.returncode}."
        raise P2pfleetError(f"The upgrade failed. {said}", "" if stays in said else stays)
    if said:
        output.note(said)


def _delete_own_version(ours: Installation) -> None:
    """Delete the version that this command runs, unless another process does too.

    It runs at exit, when nothing is left to import. Otherwise the new version's node deletes it,
    but there may be none, or it may lack the right.
    """
    stub = sys.modules.get("_p2pfleet_current")
    for in_use in getattr(stub, "_open_files", ()):
        os.close(in_use)
    with suppress(Failure, OSError), exclusive(ours):
        if not ours.journal.exists():
            delete_unused(ours)


def _clean_up(output: Output, ours: Installation, name: str) -> None:
    """Finish the switch to ``name``, or clear an earlier one, if its installer was killed."""
    try:
        with exclusive(ours), locked(ours.switch_lock):
            if ours.journal.exists():
                Switch(ours, output.note).finish(name)
            delete_unused(ours)
    except Failure as error:
        raise P2pfleetError(str(error)) from error
