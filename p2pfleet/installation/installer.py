"""Install p2pfleet from this clone, with pinned dependencies, or upgrade or remove it.

The environment is PREFIX/lib/p2pfleet, and the command is in PREFIX/bin.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

from p2pfleet.installation.build import PACKAGE, change_between, described, identify
from p2pfleet.installation.command import claim, make_command
from p2pfleet.installation.environment import (
    build_version,
    delete_unused,
    download,
    offline_index,
    renew_outer,
)
from p2pfleet.installation.files import remove, write
from p2pfleet.installation.layout import (
    Installation,
    default_prefix,
    program,
)
from p2pfleet.installation.pythons import Python, other_python
from p2pfleet.installation.removal import exclusive, kept_folders, remove_program
from p2pfleet.installation.search_path import offer_command
from p2pfleet.installation.tools import (
    CLONE,
    Failure,
    hand_over,
    run,
    say,
    succeeds,
)

STEPS = "p2pfleet.cli.installation.steps"


def install(ours: Installation, options: argparse.Namespace) -> None:
    """Install this clone, unless that would replace a version that the user wants to keep."""
    index = () if options.offline is None else offline_index(options.offline)
    origin = origin_of_copy(options.origin)
    source = (
        ours.source() if options.repair else options.source or options.page or origin or str(CLONE)
    )
    if not _should_replace(ours, source, options):
        return
    claim(ours)
    with exclusive(ours):
        say(f"Installing p2pfleet {described()} into {ours.environment}")
        try:
            _switch(ours, build_version(ours, source, index))
        finally:
            if not ours.journal.exists():
                delete_unused(ours)
        renew_outer(ours)
        if origin:
            write(ours.origin, os.fsencode(origin + "\n"))
        elif not options.repair:
            remove(ours.origin)
        say(f"Installed {make_command(ours)}")
        if not (options.source or options.repair):
            offer_command(ours, not options.keep_path)


def _should_replace(ours: Installation, source: str, options: argparse.Namespace) -> bool:
    if (package := ours.package(ours.current())) is None:
        return True
    installed, known = identify(package), ours.source()
    change = change_between(installed, identify(PACKAGE))
    found = f"p2pfleet {described(installed)} is installed"
    if change == "older" and not options.allow_downgrade:
        older = f"{found}, which is newer than this copy, {described()}."
        if options.join is None and not options.page:
            raise Failure(f"{older} Nothing was changed. To replace it, add --allow-downgrade.")
        say(older)
        return _keep(ours)
    visiting = bool(options.page or options.join is not None)
    if options.source or not (visiting or options.origin):
        return True
    if change == "same" and visiting and _works(ours):
        say(f"{found} already.")
        return False
    if known.partition("#")[0] == source.partition("#")[0]:
        return True
    # Helping a second project must not hand it the program, and with that all later upgrades.
    say(f"{found}{f' from {known}' if known else ''}.")
    question = f"Replace it with {described()} from {source}, and take later upgrades from there?"
    if _agrees(question, default=not known) if sys.stdin.isatty() else not (known and visiting):
        return True
    return _keep(ours)


def _works(ours: Installation) -> bool:
    has_command = ours.command.exists() or ours.batch_file.exists()
    return has_command and succeeds(ours.python, "-I", "-m", "p2pfleet.cli.main", "--version")


def _keep(ours: Installation) -> bool:
    if not _works(ours):
        repair = ours.environment / "repair.py"
        how = f"run {repair} with Python" if repair.exists() else "install it again from its source"
        raise Failure(f"It does not start. To repair it, {how}.")
    say(f"It is kept.{' To upgrade it: p2pfleet upgrade' if ours.current() else ''}")
    return False


def _agrees(question: str, default: bool) -> bool:
    try:
        answer = input(f"{question} [{'Y/n' if default else 'y/N'}] ").strip().lower()
    except EOFError:
        return False
    return answer in ("y", "yes") if answer else default


def _switch(ours: Installation, name: str) -> None:
    previous = ours.current()

    def step(version: str, *arguments: str) -> int:
        python = program(ours.folder(version), "python")
        return hand_over(python, "-I", "-m", STEPS, ours.prefix, *arguments, shielded=True)

    step(name, "switch", name)
    # If that process died, the previous version cleans up, since it is known to work.
    for version in filter(None, (previous, name)):
        if ours.journal.exists():
            with suppress(OSError):
                step(version, "finish", name)
    if ours.journal.exists():
        raise Failure("The upgrade could be neither finished nor undone. See: p2pfleet doctor")
    if ours.current() != name:
        package = ours.package(previous)
        kept = f"; {described(identify(package))} stays in use" if package else ""
        raise Failure(f"p2pfleet {described()} was not installed{kept}.")


def uninstall(ours: Installation) -> None:
    """Stop the nodes, and remove the service, the launcher and the program."""
    if not ours.marker.is_file():
        raise Failure(
            f"p2pfleet is not installed in {ours.prefix}. Give the PREFIX that you installed with."
        )
    if not ours.current() and _works(ours):
        say("A release before 0.6.0 cannot stop its nodes, so it is upgraded and then removed.")
        options = ("--prefix", ours.prefix, "--keep-path")
        if hand_over(sys.executable, "-I", CLONE / "install.py", *options):
            raise Failure("p2pfleet was not removed. Fix the error above and run this again.")
    with exclusive(ours):
        if succeeds(ours.python, "-I", "-B", "-c", f"import {STEPS}"):
            if hand_over(ours.python, "-I", "-B", "-m", STEPS, ours.prefix, "stop"):
                raise Failure("p2pfleet may still be running, so it was not removed.")
        elif ours.package(ours.current()):
            say("It does not start, so any node, service and launcher are left alone.")
    remove_program(ours)
    say(f"Removed p2pfleet from {ours.prefix}. Data folders and identities are kept.")
    for folder in kept_folders():
        say(f"{folder} has results of --local, with their inputs. You may delete it.")


def origin_of_copy(named: str) -> str:
    """Return the address that this copy came from, without credentials, or ""."""
    if not named and (CLONE / ".git").exists():
        with suppress(Failure, OSError):
            named = run("", "git", "config", "--get", "remote.origin.url", folder=CLONE)
    address = "".join(named.strip().splitlines()[:1])
    if re.match(r"(?i)[a-z+]*https?://", address):
        pin = re.search(r"#sha256=[0-9a-fA-F]{64}$", address)
        return re.sub(r"(?<=://)[^/]*@|[?#].*", "", address) + (pin[0] if pin else "")
    return re.sub(r"(://[^/:@]*):[^/]*@", r"\1@", address)  # ssh needs the user's name


def _install_and_join(ours: Installation, options: argparse.Namespace) -> int:
    is_new = ours.package(ours.current()) is None
    # What root installs is read by a service's account.
    mask = os.umask(0o022) if sys.platform != "win32" and os.geteuid() == 0 else None
    install(ours, options)
    if mask is not None:
        os.umask(mask)
    if options.join is not None:
        return _join(ours, options.join, options.profile)
    if is_new:
        say("Try it: p2pfleet demo")
    return 0


def _join(ours: Installation, link: str, profile: str | None) -> int:
    # Release 0.3.0, which may have been kept, has no `python -m p2pfleet`.
    command = (ours.python, "-I", "-m", "p2pfleet.cli.main")
    if profile is None:
        return hand_over(*command, "join", "--", link)
    # Up to 0.6.0, join keeps the profile that a machine has, and succeeds.
    if not succeeds(*command, "profile", "--help"):
        raise Failure(
            f"The installed p2pfleet is too old to change to the profile {profile}, so the project "
            "was not joined. Upgrade it, and run this again."
        )
    return hand_over(*command, "join", f"--profile={profile}", "--", link)


def main() -> int:
    """Run the command line of ``install.py``, and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--uninstall", action="store_true", help="remove it; data folders are kept")
    parser.add_argument("--prefix", default=str(default_prefix()), help="default: %(default)s")
    parser.add_argument("--keep-path", action="store_true", help="do not change PATH")
    parser.add_argument("--join", metavar="LINK", help="then join this project")
    parser.add_argument("--profile", metavar="NAME", help="with --join: vehicle sets up a car")
    packages = parser.add_mutually_exclusive_group()
    packages.add_argument("--download", metavar="DIR", help="only save the packages for --offline")
    packages.add_argument("--offline", metavar="DIR", help="install the packages saved there")
    parser.add_argument(
        "--origin", metavar="URL", default="", help="where this copy came from; default: git's"
    )
    parser.add_argument(
        "--print-python", action="store_true", help="only find or fetch a Python that fits"
    )
    parser.add_argument("--check", action="store_true", help="only check that this Python fits")
    parser.add_argument("--allow-downgrade", action="store_true", help="replace a newer version")
    # Given by a page that carries the program, by `p2pfleet upgrade`, and by repair.py.
    parser.add_argument("--page", metavar="URL", help=argparse.SUPPRESS)
    parser.add_argument("--source", help=argparse.SUPPRESS)
    parser.add_argument("--repair", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.profile is not None and options.join is None:
        parser.error("--profile needs --join. To change it later, run: p2pfleet profile NAME")
    sys.stdout.reconfigure(errors="backslashreplace")  # type: ignore[union-attr]
    try:
        if not options.prefix:
            raise Failure(f"PREFIX is empty. Name a folder, such as {default_prefix()}.")
        # Not every shell expands the tilde in `make install PREFIX=~/opt`.
        installation = Installation(Path(os.path.abspath(os.path.expanduser(options.prefix))))
        if options.uninstall:
            uninstall(installation)
        elif problem := Python.this().problem():
            if options.check:
                raise Failure(problem)
            other = other_python(installation, problem, fetch=options.offline is None)
            return hand_over(*other, "-I", CLONE / "install.py", *sys.argv[1:])
        elif options.print_python:
            print(sys.executable)
        elif options.download is not None:
            download(options.download)
        elif not options.check:
            return _install_and_join(installation, options)
    except (Failure, OSError) as error:
        remedy = ". Fix that and run this again." if isinstance(error, OSError) else ""
        print(f"{error}{remedy}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("Interrupted. Run the command again to finish.", file=sys.stderr)
        return 130
    return 0
