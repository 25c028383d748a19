"""Reconstruct each peer's reputation score over time, and its changes, from stored verdicts."""

from collections.abc import Sequence

from p2pfleet.core.model.ids import JobId, PeerId, peer_text
from p2pfleet.core.model.record import Record
from p2pfleet.core.rules.reputation import CAUGHT, DIFFERED, PASSED, score
from p2pfleet.ports.replies.peers import RecordView
from p2pfleet.ports.store import Store

VERDICTS_MAX = 5_000
POINTS_MAX = 60
CHANGES_MAX = 3


def last_changes(store: Store, peer: PeerId, caught: bool) -> list[tuple[JobId, int, str, int]]:
    """Return the last updates that changed a peer's score, as ``Store.story`` does. Blocks.

    The last catch of a peer that was ``caught`` is among them, however many have followed it.
    """
    changes = store.story(peer, ("matched", *PASSED, *CAUGHT), CHANGES_MAX)
    catch = store.story(peer, CAUGHT, 1) if caught else []
    return [one for one in catch if one not in changes] + changes


def history_view(store: Store, records: Sequence[RecordView]) -> list[RecordView]:
    """Add ``history`` to each of the current ``records``. Blocks.

    A history is a list of [UTC milliseconds, score], oldest first. It is found by undoing the last
    ``VERDICTS_MAX`` verdicts, each of which is dated by the time at which its unit was decided.
    """
    counts = {one["peer"]: (one["agreed"], one["contradicted"]) for one in records}
    points: dict[str, list[tuple[int, float]]] = {peer: [] for peer in counts}
    later_ms: int | None = None
    for peer_id, kind, at_ms in store.latest_moves(VERDICTS_MAX):
        if at_ms is not None:  # a liar is caught before the unit is decided
            later_ms = at_ms if later_ms is None else min(later_ms, at_ms)
        peer = peer_text(peer_id)
        if peer not in counts or kind == DIFFERED:
            continue
        agreed, contradicted = counts[peer]
        if later_ms is not None:
            points[peer].append((later_ms, _score(agreed, contradicted)))
        caught = kind in CAUGHT
        counts[peer] = max(0, agreed - (not caught)), max(0, contradicted - caught)
    found: list[RecordView] = []
    for record in records:
        own = points[record["peer"]]
        own = own[:: len(own) // POINTS_MAX + 1]
        if own and later_ms is not None:
            own.append((later_ms, _score(*counts[record["peer"]])))
        found.append({**record, "history": [list(point) for point in reversed(own)]})
    return found


def _score(agreed: int, contradicted: int) -> float:
    return round(score(Record(agreed, contradicted)), 4)
