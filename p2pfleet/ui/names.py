"""Name peers for people, from everything that a node knows about them."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

from p2pfleet.runtime.replies.node import MACHINES, MachineView, Status
from p2pfleet.runtime.replies.peers import MEMBERS, NAMES
from p2pfleet.ui.reader import NodeReader


def machines(reader: NodeReader) -> list[MachineView] | None:
    """Return this machine and those that its owner has paired with it, once they have answered."""
    return reader.in_background(("machines",), partial(MACHINES.call_sync, reader), 30).value


def peer_names(reader: NodeReader, status: Status) -> dict[str, dict[str, Any]]:
    """Return the ``name`` of each named peer of a running node's network.

    A name is ``ambiguous`` if several peers have it, or if the peer chose it and so could pass for
    another. The page then adds the end of the peer id.
    """
    network, project = status["network"], status.get("project")
    rows = (reader.read(MEMBERS, 2) if network["closed"] else None) or []
    title = project["name"] if project else network["name"]
    given = {row["peer"]: f"the owner of {title}" for row in rows if row["how"] == "owner"}
    given |= dict.fromkeys(project["publishers"], title) if project else {}
    given |= {row["peer"]: row["name"] for row in rows if row["name"]}
    given |= {one["peer"]: one["name"] for one in machines(reader) or ()}
    counts, chosen = Counter(given.values()), reader.read(NAMES, 5)
    return {
        peer: {"name": name, "ambiguous": peer not in given or counts[name] > 1}
        for peer, name in {**(chosen or {}), **given}.items()
    }
