"""Check and make what a project's description names: its key, publishers and addresses."""

import os
import re
import secrets
import unicodedata
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pfleet.config.addresses import require_bootstrap
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.core.model.ids import PeerId, given_peer
from p2pfleet.core.model.network import (
    NetworkFile,
    NetworkParameters,
    network_terms,
)
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.wire.messages import PROJECT_ADDRESSES_MAX, PUBLISHERS_MAX
from p2pfleet.node.data_dir import folder_option, remembered_network
from p2pfleet.node.project import folders
from p2pfleet.node.project.owner.new_network import usual_parameters


def check_unused(folder: Path) -> None:
    """Raise :class:`P2pfleetError` unless a new project can be the first one of ``folder``."""
    known = remembered_network(folder)
    if known is None:
        if not os.path.lexists(folder / "identity.key") and not folders.project_folders(folder):
            return
        raise usage_error(f"{folder} holds another identity.", "Choose another --data-dir.")
    if folders.place_for(folder, NetworkFile(NetworkParameters("new"))) != folder:
        raise usage_error(
            f"{folder} is already set up for {folders.name_and_link(folder, known)[0]!r}.",
            "For a new project, choose another --data-dir. To describe a network that you own, "
            f"run: p2pfleet project update{folder_option(folder)}",
        )


def network_name(name: str) -> str:
    """Reduce a project's name to the characters that a network's name may have."""
    plain = unicodedata.normalize("NFKD", name.casefold()).encode("ascii", "ignore").decode()
    return re.sub(r"[^a-z0-9]+", "-", plain).strip("-") or "project"


def owner_key(name: str, closed: bool) -> tuple[bytes, NetworkParameters]:
    """Draw keys until one fits the puzzle of the network that it would own."""
    owned = ((seed, owner, usual_parameters(name, owner, closed)) for seed, owner in _keys())
    return next((seed, one) for seed, owner, one in owned if fits(network_terms(one), owner))


def member_key(parameters: NetworkParameters) -> tuple[bytes, PeerId]:
    """Draw keys until one fits the puzzle of a network."""
    terms = network_terms(parameters)
    return next((seed, peer) for seed, peer in _keys() if fits(terms, peer))


def _keys() -> Iterator[tuple[bytes, PeerId]]:
    from nacl.bindings import crypto_sign_seed_keypair

    while True:
        seed = secrets.token_bytes(32)
        yield seed, PeerId(crypto_sign_seed_keypair(seed)[0])


def peer_of(text: str) -> PeerId:
    """Parse a peer id that the owner gave. Raises :class:`P2pfleetError`."""
    return given_peer(text.strip(), "'p2pfleet identity' shows a node's id.")


def publishers_after(
    network: NetworkFile, before: Sequence[PeerId], added: Sequence[str], removed: Sequence[str]
) -> tuple[PeerId, ...]:
    """Return the publishers after a change. Raises :class:`P2pfleetError`."""
    for text in added:
        if not fits(network.terms, peer_of(text)):
            raise usage_error(
                f"The key {text} was not made for this project, so it cannot publish in it.",
                "Use the id that 'p2pfleet join LINK --profile publisher' prints on that machine.",
            )
    for text in removed:
        if peer_of(text) not in before:
            raise usage_error(f"{text} is not a publisher.", suggest("See '{}'.", "project show"))
    return counted({*before, *map(peer_of, added)} - set(map(peer_of, removed)))


def counted(publishers: set[PeerId]) -> tuple[PeerId, ...]:
    """Sort the publishers. Raises :class:`P2pfleetError` for none or too many."""
    if not 1 <= len(publishers) <= PUBLISHERS_MAX:
        raise usage_error(
            f"The project would have {len(publishers)} publishers; it needs 1 to {PUBLISHERS_MAX}.",
            "Nothing was changed.",
        )
    return tuple(sorted(publishers))


def addresses_after(
    before: Sequence[str], added: Sequence[str], removed: Sequence[str], room: int = 0
) -> list[str]:
    """Return the addresses after a change that leaves ``room``. Raises :class:`P2pfleetError`."""
    require_bootstrap(added)
    for address in sorted(set(removed).difference(before)):
        raise usage_error(f"{address[:200]!r} is not listed.", suggest("See '{}'.", "project show"))
    found = [one for one in dict.fromkeys((*before, *added)) if one not in removed]
    if (count := len(found) + room) > PROJECT_ADDRESSES_MAX:
        raise usage_error(
            f"The project would have {count} addresses; the limit is {PROJECT_ADDRESSES_MAX}, and "
            "a host takes two. A requirement takes up to three.",
            "Remove some with --remove-address.",
        )
    return found
