"""Work out what ``project update`` changes: the description's fields, and the node's settings."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.owner import description, hosting, hosts
from p2pfleet.node.project.owner.entry_points import own_addresses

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
    """A checked change of the project ``known``, or a network's first description.

    It writes nothing, so that a mistake leaves the project as it was.

    Attributes:
        fields: The changed fields. :meth:`complete` adds the addresses.
        plan: The change of hosts.
        was_own: Whether the link led to this machine's page.
        takes_page: Whether the link moves to this machine, since no host has the page.
        settings: The keys that the node's settings need.

    Raises:
        P2pfleetError: The change is invalid.
    """

    def __init__(
        self, folder: Path, network: NetworkFile, known: Project | None, me: PeerId,
        fields: dict[str, Any], edits: Edits,
    ) -> None:  # fmt: skip
        if known is None and not {"purpose", "contact"} <= fields.keys():
            raise usage_error(
                f"The network {network.parameters.name} has no description yet.",
                "Give --about FILE and --contact, and --name if you like.",
            )
        self._folder, self._network, self._me, self._edits = folder, network, me, edits
        self.known, self.fields = known, fields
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

    def complete(self, new_host: Sequence[str]) -> None:
        """Add the fields that follow from the saved ``settings`` and from a new host's entries."""
        fields = self.fields
        if self.known is None:
            fields.setdefault("name", self._network.parameters.name)
            fields.setdefault("download_mb", DOWNLOAD_MB)
            fields.setdefault("memory_mb", MEMORY_MB)
        listed = [*new_host, *self._with_own_addresses(bool(new_host))]
        listed += self._network.bootstrap if self.known is None else ()
        is_renamed = self._edits.own_name and self.was_own
        if "page" not in fields and (self.takes_page or is_renamed):
            fields["page"] = hosting.own_page(self._folder)
        fields["addresses"] = hosts.fitted(listed, self._reserved)

    def _with_own_addresses(self, has_new_host: bool) -> list[str]:
        """List this machine anew if members will need it. Beside a host, only if it is public."""
        me, listed = peer_text(self._me), list(self._listed)
        end = f"/p2p/{me}"
        lacks_host = not self.plan.pages and (self.known is None or self.plan.gone)
        if self._edits.own_name is not None or self.takes_page or lacks_host:
            found = [one + end for one in self.settings.get("announce", ())]
            found = found or list(own_addresses(self._folder, self._network, me))
            listed = [*hosting.listed(found, self._network.parameters.closed), *listed]
            return [one for one in listed if one in found or not one.endswith(end)]
        if has_new_host:
            return [one for one in listed if not one.endswith(end) or hosting.is_reachable([one])]
        return listed
