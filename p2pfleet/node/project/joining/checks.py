"""Compare an offer with what this machine knows, before anything is shown or changed."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from p2pfleet.config.addresses import on_loopback
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest, usage_error
from p2pfleet.node.data_dir import folder_option, is_on
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import Project, pins, read_project
from p2pfleet.node.project.description.links import Link
from p2pfleet.node.project.joining.invitation import check_expiry, is_admitted, with_known
from p2pfleet.node.project.joining.offer import UNCHANGED, Offer

PUZZLE_BITS_MAX: Final = 26
"""A key takes about half an hour with this many, and twice as long with each further bit."""


def checked_offer(home: Path, offer: Offer, note: Callable[[str], None]) -> Offer:
    """Return ``offer``, completed with what ``home`` knows of its project.

    Raises:
        P2pfleetError: It has expired, cannot be joined by a link, or contradicts what is known.
    """
    offer = _with_admission(home, offer)
    _check_terms(offer)
    if (project := offer.project) is None:
        return offer
    pinned = _check_pins(home, offer.link, project)
    folder = folders.place_for(home, offer.network)
    if is_on(folder, offer.network):
        _check_follows(home, project, read_project(folder))
        return Offer(load_network(folder / NETWORK_FILE), project, offer.link)
    if offer.network.parameters.closed:
        raise usage_error(
            f"{offer.name!r} is a closed project, which admits only invited machines.",
            f"Ask {project.description.contact or 'its owner'} for an invitation, and give that to "
            "'p2pfleet join'.",
        )
    project = _with_kept(home, project, note)
    return Offer(project.network, project, offer.link, protected=offer.protected or pinned)


def _with_admission(home: Path, offer: Offer) -> Offer:
    """Check an invitation's expiry, which does not concern a machine that is a member."""
    if offer.invitation is None:
        return offer
    folder = folders.place_for(home, offer.network)
    places = (folder, folders.left_folder(home, offer.network))
    if not (admitted := any(is_admitted(one, offer.network) for one in places)):
        check_expiry(offer.invitation)
    return replace(offer, network=with_known(offer.network, folder), admitted=admitted)


def _check_terms(offer: Offer) -> None:
    """Refuse a network that a stranger's link must not be able to put a machine on."""
    network = offer.network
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


def _check_pins(home: Path, link: Link | None, project: Project) -> bool:
    """Return whether this machine has joined at that address, which must still have that key."""
    place = (link or Link(project.description.page, "")).place
    joined = [one for one in folders.project_folders(home) if place in pins(one).load()]
    for folder in joined:
        pinned = load_network(folder / NETWORK_FILE)
        if pinned.id != project.network.id:
            raise P2pfleetError(
                f"The key of the project at {place} has changed since this machine joined it.",
                f"{UNCHANGED} If its owner confirms the new fingerprint "
                f"{project.fingerprint} by another way than that page, run 'p2pfleet leave "
                f"{pinned.id.hex()[:8]}{folder_option(home)}' and join again.",
                ExitCode.UNTRUSTED,
            )
    return bool(joined)


def _check_follows(home: Path, project: Project, known: Project | None) -> None:
    """Refuse a description that is neither the ``known`` one nor a successor of it."""
    name = project.description.name
    if known is not None and _conflict(known, project):
        raise P2pfleetError(
            f"That description of {name!r} has other key changes than those that this "
            "machine knows, so one of the two comes from a thief.",
            f"{UNCHANGED} If the owner confirms that page by another way, "
            f"run 'p2pfleet leave {project.network.id.hex()[:8]}"
            f"{folder_option(home)}' and join again.",
            ExitCode.UNTRUSTED,
        )
    if known is not None and _outdated(project, known):
        raise P2pfleetError(
            f"That description of {name!r} is older than the one that this machine has.",
            f"{UNCHANGED} This machine stays in the project. If the page is a static copy, "
            "its owner should export it again.",
            ExitCode.UNTRUSTED,
        )


def _with_kept(home: Path, project: Project, note: Callable[[str], None]) -> Project:
    """Prefer what ``leave`` kept if that is newer, so that leaving allows no rollback."""
    for kept in sorted((home / folders.LEFT).glob("*")):
        with suppress(P2pfleetError):
            known = read_project(kept)
            if known and known.parameters == project.parameters and not _conflict(known, project):
                if _outdated(project, known):
                    note("That description is outdated; this machine has kept a newer one.")
                project = known.updated(project)
    return project


def _outdated(project: Project, known: Project) -> bool:
    return project.updated(known).description != project.description


def _conflict(one: Project, other: Project) -> bool:
    """Whether two states of a project have key changes of which neither replaces the other."""
    return one.updated(other).changes != other.updated(one).changes
