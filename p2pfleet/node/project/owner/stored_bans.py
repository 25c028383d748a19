"""Read and change the volunteers and bans of a node that is not running."""

from collections.abc import Callable, Container
from contextlib import suppress
from pathlib import Path

from p2pfleet.adapters.store import lock_data_dir
from p2pfleet.adapters.store.sqlite_store import stored_volunteers
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import BanList
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.owner.bans import Ban, Bans, bans_file, bans_in, owner_bans_file
from p2pfleet.node.project.owner.names import names_file
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.ports.replies.peers import ProjectBan, VolunteersView, VolunteerView


def stored_listing(folder: Path) -> VolunteersView:
    """Return the volunteers and the bans that the folder has saved."""
    saved = bans_file(folder).load() or ()
    listed = [one.view() for one in reversed(saved)]
    listed += [{**one.view(), "by_owner": True} for one in _owners(folder)]
    known = _stored_volunteers(folder, {one["peer"] for one in listed})
    return {"volunteers": known, "blocks": [], "bans": listed}


def _stored_volunteers(folder: Path, banned: Container[str | None]) -> list[VolunteerView]:
    """List a stopped node's volunteers, those with wrong results first."""
    stored = {
        peer_text(peer): one for peer, one in stored_volunteers(folder / "node.sqlite").items()
    }
    names = names_file(folder).load()
    found = [
        VolunteerView(
            peer=who,
            name=names.get(who, ""),
            connected=False,
            agreed=agreed,
            contradicted=contradicted,
            banned=who in banned,
            last_result_ms=last_ms,
        )
        for who in names.keys() | stored.keys()
        for agreed, contradicted, last_ms in [stored.get(who, (None, None, None))]
    ]
    return sorted(found, key=lambda one: (-(one["contradicted"] or 0), one["peer"]))


def _owners(folder: Path) -> Bans:
    """Return the saved bans of the project's owner that bind a stopped node of another key."""
    sealed, project = owner_bans_file(folder).load(), read_project(folder)
    if sealed is None or project is None or not load_config(None, data_dir=folder).owner_bans:
        return ()
    if sealed.signer != project.description.owner or sealed.signer == folder_key(folder).peer:
        return ()
    with suppress(Malformed):
        return bans_in(decode(sealed.body, BanList, MAX_FRAME_BYTES))
    return ()


def edit_bans(folder: Path, change: Callable[[Bans], tuple[Bans, Ban]]) -> ProjectBan:
    """Change the saved bans of a node that is not running."""
    with lock_data_dir(folder):
        changed, one = change(bans_file(folder).load() or ())
        bans_file(folder).save(changed)
    return one.view()
