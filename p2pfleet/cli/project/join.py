"""The ``join`` command: verify a project, ask for consent, and set this machine up for it."""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click
from click.core import ParameterSource

from p2pfleet import __version__, system
from p2pfleet.cli.desktop.background import add_launcher, offer_service, start_service
from p2pfleet.cli.node.abilities import ability_lines, confirm_gpu, confirm_trust, work_lines
from p2pfleet.cli.node.agreement import (
    agreement_text,
    choose_browser,
    may_start,
    record_consent,
    summary_text,
)
from p2pfleet.cli.node.consent_screen import confirm, row
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.node.init import finish_setup, next_command
from p2pfleet.cli.node.joining import (
    check_expiry,
    is_admitted,
    open_invitation,
    start_by,
    store_admission,
    with_known,
)
from p2pfleet.cli.node.run import lifetime_options, run
from p2pfleet.cli.node.sandbox_check import (
    check_sandbox,
    native_grade,
    warn_of_sandbox,
    with_browser,
)
from p2pfleet.cli.node.service import service_of, start_command
from p2pfleet.cli.node.workers import check_can_compute
from p2pfleet.cli.options import machines_folder
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.cli.project.texts import card, one_line
from p2pfleet.config.addresses import on_loopback
from p2pfleet.config.network_file import NETWORK_FILE, load_network, save_network
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.core.errors import (
    BadSignature,
    ExitCode,
    Malformed,
    P2pfleetError,
    suggest,
    usage_error,
)
from p2pfleet.core.model.choice import SHARE_MAX
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile, plain_name
from p2pfleet.core.rules.consent import STRANGERS_GRADES
from p2pfleet.core.rules.required import is_newer
from p2pfleet.core.wire.messages import DISPLAY_NAME_MAX
from p2pfleet.node.data_dir import (
    PROFILES,
    WORKER,
    DataDir,
    folder_option,
    is_on,
    profile_file,
    remembered_network,
    set_up,
)
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import (
    MAX_DOCUMENT_BYTES,
    Project,
    keep_project,
    parse_project,
    pins,
    put_project,
    read_project,
)
from p2pfleet.node.project.description.links import (
    Link,
    fetch_project,
    parse_fingerprint,
    parse_link,
)
from p2pfleet.node.project.description.source import is_public_name
from p2pfleet.node.project.owner.hosting import is_reachable
from p2pfleet.node.project.owner.hosts import name_of
from p2pfleet.node.signals import Interruptions
from p2pfleet.node.trust import give_trust, publishers_of, trust_obstacle, trusted_in
from p2pfleet.node.workers.lifetime import Lifetime
from p2pfleet.node.workers.pool import pool_for
from p2pfleet.ports.replies.node import AbilitiesView

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.membership import OpenedInvitation

PUZZLE_BITS_MAX = 26
"""A key takes about half an hour with this many, and twice as long with each further bit."""
INVITATION_VARIABLE = "P2PFLEET_INVITATION"
_INVITATION = "p2pfleet-invitation-"
_SCREEN_LINES = 19
"""With the question, 20."""
_OWNERS_WORDS = "Its owner wrote this; p2pfleet checked only the signature."
_UNCHANGED = "Nothing was changed."


@dataclass(frozen=True)
class _Offer:
    """What LINK leads to. ``protected`` is false if somebody on the way could have replaced it."""

    network: NetworkFile
    project: Project | None = None
    link: Link | None = None
    invitation: OpenedInvitation | None = None
    protected: bool = True
    admitted: bool = False
    """This machine is a member already, so the invitation need not be valid any more."""

    @property
    def publishers(self) -> frozenset[PeerId]:
        return publishers_of(self.project, self.network)

    @property
    def name(self) -> str:
        if self.project is None:
            return plain_name(self.network.parameters.name)
        return self.project.description.name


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
    "or in one of grade C (Linux that allows no better). That puts your files at risk.",
)  # fmt: skip
@click.option(
    "--gpu", is_flag=True,
    help="Also compute on the GPU; models then reach its driver (in node.toml: gpu).",
)  # fmt: skip
@click.option(
    "--profile", type=click.Choice((*PROFILES, WORKER)), default="volunteer", show_default=True,
    help="The kind of node to set up. A worker is unattended, uses all that it is allotted, and "
    "can share its home folder with other workers.",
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
    profile: str,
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
    from p2pfleet.config.editing import set_keys
    from p2pfleet.node.abilities import with_gpu
    from p2pfleet.node.settings import gpu_warnings

    context = click.get_current_context()
    name = None if name is None else one_line("--name", name, DISPLAY_NAME_MAX, empty=True)
    lifetime, worker = Lifetime(for_ms, idle_ms), profile == WORKER
    if lifetime.limited and not start:
        raise click.UsageError("--for and --exit-when-idle need --start.")
    from_variable = os.environ.pop(INVITATION_VARIABLE, "").strip()  # no child inherits it
    if not (link := link or from_variable):
        raise click.UsageError(f"missing argument 'LINK', and {INVITATION_VARIABLE} is not set.")
    offer = _open(link)
    if worker:
        pool = pool_for(home, offer.network)
        if not agree:
            _show_workers_terms(output, offer, pool, details)
        context.with_resource(Interruptions().raised())
        from p2pfleet.node.workers.cleanup import worker_folder

        home = context.with_resource(worker_folder(pool, output.note))
        output.place = DataDir(home, None)
        folders.finish_leaving(home)
    offer = _checked(output, home, offer)
    config = _preview(home, offer.network, profile)
    if (home / NODE_FILE).exists():
        if not worker and context.get_parameter_source("profile") is ParameterSource.COMMANDLINE:
            output.note(f"--profile does not apply: {home / NODE_FILE} exists and is kept.")
        profile = "volunteer" if config.slots else "publisher"
    member = any(is_on(one, offer.network) for one in folders.project_folders(home))
    chosen = with_browser(config) if browser else config
    if browser and (problem := check_sandbox(chosen).problem):
        raise usage_error(f"--browser does not work here, because {problem}", _UNCHANGED)
    asks = can_ask(output) and not (agree or trust)
    chosen = warn_of_sandbox(output, chosen, "join with --browser", asks, trust)
    asked = not (member and may_start(config))
    if trust and native_grade() in STRANGERS_GRADES:  # one line may serve unequal machines
        output.note(f"--trust is ignored: the native sandbox has grade {native_grade()} here.")
        trust = False
    if trust and (obstacle := trust_obstacle(chosen, native_grade())):
        raise obstacle
    chosen = with_gpu(chosen) if gpu else chosen
    keys = offer.publishers if trust else frozenset[PeerId]()
    if worker and start:
        check_can_compute(chosen, bool(keys))
    if keys:
        confirm_trust(output, keys, asks=False)
    if gpu:
        confirm_gpu(output, asks=False)
    if asked or details:
        _consent(output, offer, chosen, keys, agree or not asked, details)
    if asked and asks and not (system.HAS_NAMESPACES or trust_obstacle(chosen, native_grade())):
        chosen, keys = _offer_more(output, offer, chosen)

    before = _joined_state(home, offer.network)
    folder, peer = _set_up(output, home, offer, profile, name, share)
    if chosen.devices.browser != config.devices.browser:
        choose_browser(home)
    if chosen.devices.gpu != config.devices.gpu:
        set_keys(home, {"gpu": True})
    if keys:
        give_trust(chosen, native_grade(), folder, keys)
    if asked and config.slots and not (agree and config.network.parameters.testnet):
        record_consent(output, load_config(None, data_dir=home), "--agree" if agree else "terminal")
    finish_setup(output, home, profile, agree)
    if not config.slots:
        output.note(
            f"This machine runs no units. To volunteer it, set roles and slots in "
            f"{home / NODE_FILE}."
        )
    if offer.project is not None and (warning := _out_of_reach(offer.project, offer.link)):
        output.note(warning)
    if offer.invitation is not None and not (member or offer.admitted):
        output.note(start_by(offer.invitation))
    invited = offer.invitation is not None and before != _joined_state(home, offer.network)
    restart = not member or invited or (name, share) != (None, None)
    restart = restart or chosen != config or bool(keys)
    running = folders.apply_projects(home) if restart else folders.reload_network(folder)

    if running and start:
        runs = f"A node is already running in {home}, so no other was started."
        advice = "To run several, use --profile worker."
        if lifetime.limited:
            raise P2pfleetError(runs, f"--for and --exit-when-idle do not apply to it. {advice}")
        output.note(f"{runs} {advice}")

    used = home.parent if worker else home if config.slots else folder
    where = folder_option(used)
    go_on = f"p2pfleet status{where}" if running and config.slots else next_command(profile, used)
    check, able = check_sandbox(chosen), _abilities(offer, chosen, keys)
    idle = check.problem and able and able["work"][0]["can"] == "no"
    if running and gpu:
        for warning in gpu_warnings(not config.devices.gpu):
            output.note(warning)
    unasked = able and not (worker or chosen.devices.gpu or chosen.devices.browser or able["trust"])
    startable = config.slots > 0 and not (running or worker)
    service = service_of(home) if config.slots and not worker else None
    if service and not running:
        go_on = " ".join(["p2pfleet", *start_command(home)])
    prompts = start is None and can_ask(output) and may_start(config)
    offers = prompts and not agree
    hints = [] if start and not running else [f"next      {go_on}"]
    hints += [f"service   p2pfleet service install{where}"] if startable and not service else []
    output.result(
        {
            "peer": peer,
            "project": None if offer.project is None else offer.project.view(),
            "network": {"name": offer.network.parameters.name, "id": offer.network.id.hex()},
            "data_dir": str(home),
            "folder": str(folder),
            "share": folders.share_of(folder),
            "running": running,
            "sandbox": check.view() if config.slots else None,
            "abilities": able,
            "next": go_on,
        },
        [
            f"joined    {offer.name}{' (already)' if member else ''}",
            *(["warning   this machine runs no jobs yet; see above"] if idle else []),
            *(_outdated_lines(offer) if config.slots else []),
            *(ability_lines(able, folder) if able else []),
            *([f"GPU       off; to give it too: p2pfleet work gpu on{where}"] if unasked else []),
            f"peer id   {peer}",
            f"folder    {folder}",
            *([] if offers and startable else hints),
        ],
    )
    if offers and service:
        add_launcher(output, service, home)
    elif offers and startable and offer_service(output, home):
        return
    if prompts and startable:
        if not service and offers:
            output.note("In this terminal, the node runs until you close it.")
        start = click.confirm("Start the node now?", default=True, err=True)
        if start and service:
            start_service(output, service)
            return
        if offers and not start:
            output.result(None, hints)
    if start and not running:
        sys.stdout.flush()
        output.as_json = False  # the one document has been printed
        context.invoke(run, data_dir=home, lifetime=lifetime)


def _outdated_lines(offer: _Offer) -> list[str]:
    """Warn of a required release, since nobody sees what a service prints."""
    if offer.project is None or not is_newer(offer.project.required.release, __version__):
        return []
    return [
        f"warning   the project requires p2pfleet {offer.project.required.release} or newer, so "
        "this machine runs none of its jobs until: p2pfleet upgrade"
    ]


def _show_workers_terms(output: Output, offer: _Offer, pool: Path, details: bool) -> NoReturn:
    config = _preview(pool, offer.network, WORKER)
    _consent(output, offer, config, frozenset(), True, details)
    raise usage_error(
        "a worker is unattended, and asks no questions.",
        f"{_UNCHANGED} To consent to the above, repeat the command with --agree.",
    )


def _joined_state(home: Path, network: NetworkFile) -> list[bytes]:
    """Return what an invitation changes, and a node reads only at its start."""
    from p2pfleet.runtime.crypto.membership import ADMISSION_FILE

    files = [folders.place_for(home, network) / name for name in (NETWORK_FILE, ADMISSION_FILE)]
    return [one.read_bytes() for one in files if one.is_file()]


def _abilities(offer: _Offer, config: NodeConfig, keys: frozenset[PeerId]) -> AbilitiesView | None:
    """Say what a volunteer can do for the project, if it also trusts ``keys``."""
    from p2pfleet.node.abilities import abilities_view
    from p2pfleet.node.machine import backend_for

    if not config.slots:
        return None
    return abilities_view(
        config,
        backend_for(config),
        offer.project,
        offer.network,
        trusted=keys | trusted_in(folders.project_folders(config.data_dir)),
        confines=not check_sandbox(config).problem,
        grade=native_grade(),
    )


def _offer_more(
    output: Output, offer: _Offer, config: NodeConfig
) -> tuple[NodeConfig, frozenset[PeerId]]:
    """Ask about the GPU and about trust. Return the chosen settings and the keys to trust."""
    from p2pfleet.node.abilities import with_gpu

    output.note("The rest is optional. If you are unsure, answer no.")
    with suppress(P2pfleetError):  # a GPU that cannot be used is not offered
        if not config.devices.gpu:
            possible = with_gpu(config)
            config = possible if confirm_gpu(output, asks=True) else config
    trusts = offer.publishers and confirm_trust(output, offer.publishers, asks=True)
    return config, offer.publishers if trusts else frozenset()


def _out_of_reach(project: Project, link: Link | None) -> str:
    """Return a warning if no listed address is public, unless the link is of the same LAN."""
    addresses = project.network.bootstrap
    page = (link or Link(project.description.page, "")).page
    if is_reachable(addresses) or (addresses and not is_public_name(name_of(page))):
        return ""
    where = "no public IPv4 address or name" if addresses else "no address"
    return (
        f"Warning: the project lists {where}, so outside its owner's LAN this machine will "
        f"probably find no peers. Ask {project.description.contact or 'the owner'} to give it a "
        "server: p2pfleet project update --add-host NAME"
    )


def _open(text: str) -> _Offer:
    """Read and verify what LINK names."""
    path, _, fingerprint = (text, "", "") if os.path.isfile(text) else text.partition("#")
    link, document = None, b""
    if is_file := os.path.isfile(path):
        try:
            with open(path, "rb") as stream:
                document = stream.read(MAX_DOCUMENT_BYTES + 1)
        except OSError as error:
            raise usage_error(f"{path} cannot be read: {error.strerror}.", _UNCHANGED) from error
        fingerprint = parse_fingerprint(fingerprint)
    invited = _INVITATION.encode() in document.replace(b"\0", b"") and b'"format"' not in document
    if invited or text == "-" or text.lstrip().startswith(_INVITATION):
        opened = open_invitation(text, expired_too=True)
        return _Offer(opened.network, invitation=opened)
    if is_file and not document.strip():
        raise usage_error(f"{path[:120]} is empty.", "Copy the invitation or project.json again.")
    if path.endswith(".toml") or (not is_file and _names_a_file(path)):
        raise usage_error(
            f"{path[:120]} is no link, project.json or invitation." if is_file
            else f"there is no file {path[:120]}.",
            suggest(
                "Give a project's link or an invitation's file. For a network file, run: {}",
                "init --network FILE",
            ),
        )  # fmt: skip
    if not is_file:
        link = parse_link(text)
        path, fingerprint = link.page, link.fingerprint
    try:
        project, protected = (
            (parse_project(document), True) if link is None else fetch_project(link)
        )
    except BadSignature as error:
        raise P2pfleetError(
            f"The description at {path} was changed after its owner signed it.",
            f"{_UNCHANGED} Tell the project's owner.",
            ExitCode.UNTRUSTED,
        ) from error
    except Malformed as error:
        raise P2pfleetError(
            f"{path} holds no valid p2pfleet project: {error}.",
            "Check the link. If it is right, upgrade p2pfleet or tell the project's owner.",
        ) from error
    if not project.network.id.hex().startswith(fingerprint):
        raise P2pfleetError(
            f"The project at {path} is not signed with the key that the link names "
            f"({fingerprint}).",
            f"{_UNCHANGED} Somebody may have replaced it: ask the project's owner for the link.",
            ExitCode.UNTRUSTED,
        )
    return _Offer(project.network, project, link, protected=protected or bool(fingerprint))


def _names_a_file(text: str) -> bool:
    return (
        text.startswith(("/", "./", "../", "~"))
        or ("/" not in text and text.endswith((".json", ".txt")))
        or ("://" not in text and text.rpartition(".")[2] in ("invitation", "invite", "inv"))
    )


def _checked(output: Output, home: Path, offer: _Offer) -> _Offer:
    """Compare an offer with what this machine knows. Raises :class:`P2pfleetError`."""
    if offer.invitation is not None:
        folder = folders.place_for(home, offer.network)
        places = (folder, folders.left_folder(home, offer.network))
        if not (admitted := any(is_admitted(one, offer.network) for one in places)):
            check_expiry(offer.invitation)
        offer = replace(offer, network=with_known(offer.network, folder), admitted=admitted)
    network, project, protected = offer.network, offer.project, offer.protected
    local_link = offer.link is None or offer.link.is_local
    stays_here = local_link and network.bootstrap and all(map(on_loopback, network.bootstrap))
    if network.parameters.testnet and not stays_here:
        raise usage_error(
            f"{offer.name!r} is a test network, on which the volunteer agreement does not apply.",
            suggest("To take part anyway, ask for its file and run: {}", "init --network FILE"),
        )
    if network.parameters.puzzle_bits > PUZZLE_BITS_MAX:
        raise usage_error(
            f"{offer.name!r} asks for a key puzzle of {network.parameters.puzzle_bits} bits, which "
            f"takes an hour or more; the limit is {PUZZLE_BITS_MAX}.",
            suggest("To take part anyway, ask for its file and run: {}", "init --network FILE"),
        )
    if project is None:
        return offer
    place = (offer.link or Link(project.description.page, "")).place
    for folder in folders.project_folders(home):
        if place in pins(folder).load():
            pinned = load_network(folder / NETWORK_FILE)
            if pinned.id != network.id:
                raise P2pfleetError(
                    f"The key of the project at {place} has changed since this machine joined it.",
                    f"{_UNCHANGED} If its owner confirms the new fingerprint "
                    f"{project.fingerprint} by another way than that page, run 'p2pfleet leave "
                    f"{pinned.id.hex()[:8]}{folder_option(home)}' and join again.",
                    ExitCode.UNTRUSTED,
                )
            protected = True
    folder = folders.place_for(home, network)
    if is_on(folder, network):
        known = read_project(folder)
        if known is not None and _conflict(known, project):
            raise P2pfleetError(
                f"That description of {offer.name!r} has other key changes than those that this "
                "machine knows, so one of the two comes from a thief.",
                f"{_UNCHANGED} If the owner confirms that page by another way, "
                f"run 'p2pfleet leave {network.id.hex()[:8]}"
                f"{folder_option(home)}' and join again.",
                ExitCode.UNTRUSTED,
            )
        if known is not None and _outdated(project, known):
            raise P2pfleetError(
                f"That description of {offer.name!r} is older than the one that this machine has.",
                f"{_UNCHANGED} This machine stays in the project. If the page is a static copy, "
                "its owner should export it again.",
                ExitCode.UNTRUSTED,
            )
        return _Offer(load_network(folder / NETWORK_FILE), project, offer.link)
    if network.parameters.closed:
        raise usage_error(
            f"{offer.name!r} is a closed project, which admits only invited machines.",
            f"Ask {project.description.contact or 'its owner'} for an invitation, and give that to "
            "'p2pfleet join'.",
        )
    for kept in sorted((home / folders.LEFT).glob("*")):
        with suppress(P2pfleetError):
            known = read_project(kept)
            if known and known.parameters == project.parameters and not _conflict(known, project):
                if _outdated(project, known):
                    output.note("That description is outdated; this machine has kept a newer one.")
                project = known.updated(project)
    return _Offer(project.network, project, offer.link, protected=protected)


def _outdated(project: Project, known: Project) -> bool:
    return project.updated(known).description != project.description


def _conflict(one: Project, other: Project) -> bool:
    """Whether two states of a project have key changes of which neither replaces the other."""
    return one.updated(other).changes != other.updated(one).changes


def _preview(home: Path, network: NetworkFile, profile: str) -> NodeConfig:
    """Return the configuration that ``home`` will have, without writing to it."""
    file = None if (home / NODE_FILE).exists() else profile_file(profile)
    with tempfile.TemporaryDirectory() as scratch:
        named = Path(scratch) / NETWORK_FILE
        save_network(named, NetworkFile(network.parameters))
        sized = file is not None and profile == "volunteer"
        return load_config(file, data_dir=home, network=named, sized=sized)


def _consent(
    output: Output,
    offer: _Offer,
    config: NodeConfig,
    keys: frozenset[PeerId],
    agree: bool,
    details: bool,
) -> None:
    """Show who asks for what, and get a volunteer's consent unless ``agree`` has given it.

    Raises:
        P2pfleetError: The answer is no, or there is no terminal for a question.
    """
    if not offer.protected and not can_ask(output):
        raise P2pfleetError(
            "The link is plain http without a fingerprint, so anybody on the way could replace the "
            "project.",
            f"{_UNCHANGED} Ask the project's owner for the whole link, which ends in '#' and 32 "
            "digits.",
            ExitCode.UNTRUSTED,
        )
    refused = P2pfleetError("you did not agree.", _UNCHANGED)
    if not offer.protected:
        assert offer.project is not None
        output.note(
            "Warning: this came by plain http without a fingerprint, so anybody on the way could "
            f"have replaced it. Its fingerprint is {offer.project.fingerprint}; compare that with "
            "one that its owner gave you."
        )
        if not click.confirm("Trust this project's key?", default=False, err=True):
            raise refused
    able = _abilities(offer, config, keys)
    if able and any(one["can"] != "yes" for one in able["work"]):
        for line in (*work_lines(able, "Can do"), ""):
            output.note(line)
    terms = (
        summary_text(config, bool(keys))
        if config.slots
        else row("To stop", "'p2pfleet leave' ends it.")
    )
    screen = [*_introduction(offer, config, _SCREEN_LINES - len(terms)), *terms]
    whole = (
        screen[: -len(terms)] if offer.project is None else [*card(offer.project), _OWNERS_WORDS]
    )
    whole += ["", *agreement_text(config)] if config.slots else terms
    for line in whole if details else screen:
        output.note(line)
    if can_ask(output) and config.slots and not agree:
        if not confirm(output, "Do you agree to help this project?", whole):
            raise refused
        return
    if not details:
        output.note("With --details, this command shows the whole description and agreement.")
    if config.slots and not agree:
        raise usage_error(
            "there is no terminal to ask for your consent.",
            f"{_UNCHANGED} To consent to the above, repeat the command with --agree.",
        )


def _introduction(offer: _Offer, config: NodeConfig, room: int) -> list[str]:
    """Say who asks, in at most ``room`` lines, which must be six or more."""
    if offer.project is None:
        owner = offer.network.owner
        assert owner is not None
        invited = row("Invited", f"to the closed network {offer.name}", 2)
        return [*invited, *row("By", peer_text(owner)), ""]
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
    purpose = row("Purpose", about.purpose, min(2, room - len(rest) - 1))
    return [*row("Project", about.name, 1), *purpose, *rest, ""][:room]


def _set_up(
    output: Output, home: Path, offer: _Offer, profile: str, name: str | None, share: int | None
) -> tuple[Path, str]:
    """Write the project's folder, and return it with this machine's peer id there."""
    from p2pfleet.adapters.store import peer_of
    from p2pfleet.config.editing import set_keys

    member = is_on(folders.place_for(home, offer.network), offer.network)
    separate = folders.separate_folder(home, offer.network)
    folder = folders.make_place(home, offer.network)
    if separate is not None and not separate.exists():
        output.note("This machine takes part with the identity that you imported.")
    elif separate is not None:
        output.note(
            f"The identity in {separate} is not used here. To take part with that one, leave, and "
            f"join again with{folder_option(separate)}"
        )
    if offer.project is not None:  # after ``leave``, it also replaces conflicting key changes
        (keep_project if member else put_project)(folder, offer.project, None)
    if offer.link is not None and offer.link.place not in (known := pins(folder).load()):
        pins(folder).save((*known, offer.link.place))
    if share is not None:
        folders.set_share(folder, share)
    peer = peer_of(make_identity(output, folder, offer.network))
    if offer.invitation is not None:
        store_admission(folder, offer.invitation, peer)
    if not (home / NODE_FILE).exists():
        set_up(home, profile, remembered_network(home) or offer.network)
    if name is not None:
        set_keys(home, {"display_name": name})
    return folder, peer_text(peer)
