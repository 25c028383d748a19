"""Share the places for tabs between address blocks (``protocol/tab-connection.md``)."""

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import countOf
from typing import Final, Protocol

import trio

IDLE_S = 60.0
NEVER: Final = -math.inf


class Occupant(Protocol):
    """A tab.

    Attributes:
        answered_at: When it last delivered outputs; ``NEVER`` at first.
        asked_at: When it got the first request since then, if any.
    """

    answered_at: float
    asked_at: float | None

    @property
    def ready(self) -> bool: ...


@dataclass(eq=False)
class _Place:
    party: str
    tab: Occupant
    since: float
    scope: trio.CancelScope

    @property
    def quiet_since(self) -> float:
        return max(self.since, self.tab.answered_at)


class Places:
    """``total`` places, of which each known party may hold ``own``.

    If they are ``shared``, a ready tab that finds none free may displace another.
    """

    def __init__(self, total: int, own: int, shared: bool) -> None:
        self._total, self._own, self._shared = total, own, shared
        self._places: dict[_Place, str] = {}  # with their parties

    @contextmanager
    def hold(self, party: str, tab: Occupant) -> Iterator[trio.CancelScope | None]:
        """Yield a scope that is cancelled when the tab is displaced; ``None`` without a place."""
        capped = bool(party) and countOf(self._places.values(), party) >= self._own
        if capped or len(self._places) >= self._total:
            other = self._displaced(party, capped) if self._shared and tab.ready else None
            if other is None:
                yield None
                return
            other.scope.cancel()
            del self._places[other]
        place = _Place(party, tab, trio.current_time(), trio.CancelScope())
        self._places[place] = party
        try:
            yield place.scope
        finally:
            self._places.pop(place, None)

    def _displaced(self, party: str, capped: bool) -> _Place | None:
        """Choose an idle tab, or else one of a party that has two places more."""
        held, long_ago = Counter(self._places.values()), trio.current_time() - IDLE_S
        working = {place.party for place in self._places if place.tab.answered_at > long_ago}

        def is_idle(place: _Place) -> bool:
            asked_at = place.tab.asked_at
            if not place.tab.ready or (asked_at is not None and asked_at <= long_ago):
                return True
            # It may be unsuited to the jobs, or excluded. Without any job, all tabs are quiet.
            unused = bool(working) and place.quiet_since <= long_ago
            return unused and (party in working or held[place.party] > held[party])

        places = [place for place in self._places if place.party == party or not capped]
        found = list(filter(is_idle, places))
        found = found or [place for place in places if held[place.party] > held[party] + 1]
        return min(found, key=lambda place: (-held[place.party], place.quiet_since), default=None)
