"""Tell a machine's user that it or its peers are too old, and apply a requirement to its tabs."""

import logging
import re
from collections.abc import Callable
from contextlib import suppress

import trio

from p2pfleet.adapters.store import JsonFile
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import plain_name
from p2pfleet.core.rules.required import Required
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.ports.replies.node import UPGRADE, ProjectNotice
from p2pfleet.system.desktop.notifications import notify

log = logging.getLogger(__name__)

LOOK_S = 1.0
RETRY_S = 60.0
"""A service may start before the desktop does."""
_LINK = re.compile(r"://|www\d*\.|\.[^\W\d]{2,}/|\w@\w|[^\W\d]{2}:\S", re.IGNORECASE)


def quoted(reason: str) -> str:
    """Mark a reason as the project's words. It cannot close the quotation."""
    inner = re.sub('["\u201c-\u201f\u2033\uff02]', "'", reason)
    return f'The project says: "{inner}"' if reason else ""


def without_links(text: str) -> str:
    """Remove the words that a desktop would make clickable."""
    return " ".join("[link]" if _LINK.search(word) else word for word in text.split())


class RequirementWatch:
    """Follows the requirement of one network, and calls ``on_changed`` for each new one."""

    def __init__(self, config: NodeConfig, node: NodeState, on_changed: Callable[[], None]) -> None:
        self._config, self._node, self._on_changed = config, node, on_changed
        self._file = JsonFile(config.data_dir / "notified.json", "", "Delete it.")

    @property
    def _name(self) -> str:
        known = self._node.consent.description
        return known.description.name if known else plain_name(self._config.network.parameters.name)

    def notices(self) -> list[ProjectNotice]:
        """Return this network's part of ``project_notices`` in ``status``."""
        return [*self._stopped(), *self._outdated_peers()]

    def _outdated_peers(self) -> list[ProjectNotice]:
        """Name the peers that are too old for this node, if it cannot do without them."""
        members, name = self._node.membership, self._name
        if not self._node.consent.name_readers.isdisjoint(members.outdated()):
            who = f"The owner, a publisher or a host of {name!r} runs"
        elif members.outdated() and not members.present():
            who = f"Every peer that this node has found in {name!r} runs"
        else:
            return []
        text = f"{who} a p2pfleet that is too old for this node."
        remedy = "They connect again once 'p2pfleet upgrade' has run there; nothing is lost."
        return [{"kind": "peers", "project": name, "text": text, "remedy": remedy}]

    def _stopped(self) -> list[ProjectNotice]:
        consent, name = self._node.consent, self._name
        if self._node.slots and (why := consent.stopped()):
            some = "" if consent.stopped(wholly=True) else "some of "
            text = f"This machine has stopped {some}its work for {name!r}: {why}."
        elif self._config.visitors and (why := consent.tabs_outdated()):
            text = f"Visitors' tabs get no work for {name!r}: {why}."
        else:
            return []
        text = f"{text} {quoted(consent.required.reason)}".rstrip()
        return [{"kind": "required", "project": name, "text": text, "remedy": UPGRADE}]

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            if not (self._config.worker or self._config.network.parameters.testnet):
                nursery.start_soon(self._notify)
            applied, said = Required(), list[ProjectNotice]()
            while True:
                if applied != self._node.consent.required:
                    applied = self._node.consent.required
                    self._on_changed()
                before, said = said, self.notices()
                for one in said:
                    if one not in before:
                        log.warning("%s %s", one["text"], one["remedy"])
                await trio.sleep(LOOK_S)

    async def _notify(self) -> None:
        """Notify once for each pair of versions, and again only after it was lifted."""
        consent, told = self._node.consent, ""
        with suppress(P2pfleetError):
            told = await trio.to_thread.run_sync(self._file.load)
        while True:
            before = consent.required
            await trio.sleep(LOOK_S)
            required = consent.required
            key = required.text if required else ""
            # A change comes in two messages, and the state between them is no requirement.
            if required != before or key == told:
                continue
            if required and not (self._node.slots and consent.stopped()):
                continue
            if required:
                name = re.sub("[<>]", "", without_links(self._name))
                title = f"p2pfleet needs an upgrade to go on helping {name}"
                body = f"{UPGRADE} {quoted(without_links(required.reason))}".rstrip()
                if not await trio.to_thread.run_sync(notify, title, body, abandon_on_cancel=True):
                    await trio.sleep(RETRY_S)
                    continue
            told = key
            with suppress(P2pfleetError), trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._file.save, told)
