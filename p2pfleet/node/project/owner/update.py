"""Check and apply a change of a project's description, with the settings that its node needs."""

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from p2pfleet.config.node_file import NO_PROJECT, NODE_FILE, load_config
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.data_dir import remembered_network
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import Project, check_owner, read_project, sign_project
from p2pfleet.node.project.owner import description, hosting, hosts
from p2pfleet.node.project.owner.entry_points import own_addresses
from p2pfleet.node.project.owner.new_host import NewHost, admit
from p2pfleet.node.project.owner.records import folder_key

DOWNLOAD_MB = 500
MEMORY_MB = 1024


class Edits(NamedTuple):
    """What the owner adds and removes. ``own_name`` is this machine's public name or address."""

    own_name: str | None
    new_host: hosts.Server | None
    removed_hosts: Sequence[str]
    publishers: Sequence[str]
    removed_publishers: Sequence[str]
    addresses: Sequence[str]
    removed_addresses: Sequence[str]


class Update:
    """A checked change of the project in ``folder``, or a network's first description.

    Nothing is written before :meth:`apply`, so that a mistake leaves the project as it was.

    Attributes:
        known: The project before the change, if it has a description.
        me: The folder's own key. The owner's is in ``holder``, which may be another folder.
        fields: The changed fields. :meth:`apply` adds the addresses.
        plan: The change of hosts.
        was_own: Whether the link led to this machine's page.
        takes_page: Whether the link moves to this machine, since no host has the page.
        settings: The keys that the node's settings need.

    Raises:
        P2pfleetError: The change is invalid.
    """

    def __init__(self, folder: Path, holder: Path, fields: dict[str, Any], edits: Edits) -> None:
        network = remembered_network(folder)
        if network is None:
            raise usage_error(f"{folder} has no project.", NO_PROJECT)
        self._signer = folder_key(holder, existing=True)
        known = read_project(folder)
        check_owner(network.parameters, known, self._signer.peer)
        self.me = me = folder_key(folder, existing=True).peer
        if known is None and not {"purpose", "contact"} <= fields.keys():
            raise usage_error(
                f"The network {network.parameters.name} has no description yet.",
                "Give --about FILE and --contact, and --name if you like.",
            )
        self._folder, self._holder, self._edits = folder, holder, edits
        self.network, self.known, self.fields = network, known, fields
        before = (me,) if known is None else known.description.publishers
        fields["publishers"] = publishers = description.publishers_after(
            network, before, edits.publishers, edits.removed_publishers
        )
        self.plan = plan = hosts.planned(
            known, edits.new_host, edits.removed_hosts, edits.removed_addresses, publishers
        )
        self._reserved = 0 if known is None else len(known.required.entries)
        room = self._reserved + (2 if edits.new_host else 0)
        self._listed = description.addresses_after(
            plan.entries, edits.addresses, edits.removed_addresses, room
        )
        self.was_own = known is not None and hosting.is_own_page(folder, known)
        may_leave = self.was_own and edits.own_name is None
        if "page" not in fields and (page := plan.page(known, may_leave)):
            fields["page"] = page
        self.takes_page = "page" not in fields and (known is None or plan.orphans(known))
        self.settings = hosting.new_settings(folder, edits.own_name, first=self.takes_page)

    def has_page_here(self) -> bool:
        """Whether this machine serves a page after the change, even if the link leads elsewhere."""
        if self.takes_page or not self.plan.pages:
            return True
        return load_config(None, data_dir=self._folder).page.port is not None

    def add_settings(self, settings: Mapping[str, Any]) -> None:
        """Also change these keys. Raises :class:`P2pfleetError` if the folder has no settings."""
        self.settings |= settings
        if self.settings and not (self._folder / NODE_FILE).exists():
            raise usage_error(
                f"{self._folder} has no {NODE_FILE}.", suggest("Run '{}' there first.", "init")
            )

    def apply(self, host: NewHost | None) -> tuple[Project, bool]:
        """Save the change. Return the project, and whether a running node has got it."""
        from p2pfleet.config.editing import set_keys

        folder, parameters = self._folder, self.network.parameters
        if self.settings:
            set_keys(folder, self.settings)
        self._complete(host.entries if host else ())
        if host:
            admit(folder, self._holder, host, ())
        now_ms = time.time_ns() // 10**6
        project = sign_project(folder, parameters, self._signer, now_ms, **self.fields)
        running = folders.reload_network(folder)
        if running and self.settings:
            folders.apply_projects(folder)
        return project, running

    def dismiss_hosts(self) -> None:
        """Drop the removed hosts. Tell them first, since a closed project then shuts them out."""
        if self.plan.gone:
            admit(self._folder, self._holder, None, self.plan.gone)

    def _complete(self, new_host: Sequence[str]) -> None:
        """Add the fields that follow from the saved ``settings`` and from a new host's entries."""
        fields = self.fields
        if self.known is None:
            fields.setdefault("name", self.network.parameters.name)
            fields.setdefault("download_mb", DOWNLOAD_MB)
            fields.setdefault("memory_mb", MEMORY_MB)
        listed = [*new_host, *self._with_own_addresses(bool(new_host))]
        listed += self.network.bootstrap if self.known is None else ()
        is_renamed = self._edits.own_name and self.was_own
        if "page" not in fields and (self.takes_page or is_renamed):
            fields["page"] = hosting.own_page(self._folder)
        fields["addresses"] = hosts.fitted(listed, self._reserved)

    def _with_own_addresses(self, has_new_host: bool) -> list[str]:
        """List this machine anew if members will need it. Beside a host, only if it is public."""
        me, listed = peer_text(self.me), list(self._listed)
        end = f"/p2p/{me}"
        lacks_host = not self.plan.pages and (self.known is None or self.plan.gone)
        if self._edits.own_name is not None or self.takes_page or lacks_host:
            found = [one + end for one in self.settings.get("announce", ())]
            found = found or list(own_addresses(self._folder, self.network, me))
            listed = [*hosting.listed(found, self.network.parameters.closed), *listed]
            return [one for one in listed if one in found or not one.endswith(end)]
        if has_new_host:
            return [one for one in listed if not one.endswith(end) or hosting.is_reachable([one])]
        return listed
