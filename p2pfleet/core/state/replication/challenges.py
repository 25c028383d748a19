"""Storage challenges: a keeper proves that it has a blob to a peer that also has it.

A keeper that fails a challenge no longer counts for that blob. It counts for no blob after a second
failure, or after the first if it has never passed. Verdicts stay local. New keepers are challenged
immediately, and then at intervals drawn from a private seed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence

import msgspec

from p2pfleet.core.model.ids import Digest, Millis, PeerId

CHALLENGE_MS = 60_000
FIRST_CHALLENGE_MS = 5_000
PROBES_MAX = 8
PROBE_TIMEOUT_MS = 300_000
AGAIN_MS = 5_000
ABSENT_MAX = 2
LIES_MAX = 2

GOOD, ABSENT, WRONG, LOST = "good", "absent", "wrong", "lost"


class Challenges(msgspec.Struct):
    """``failed`` says how often a keeper could not show a blob, ``liars`` for how many blobs one
    could not, ``again`` who is to be asked once more for what, ``tried`` when each was asked last.
    ``at`` is when the next challenge is due, ``turn`` how many there were. ``passed`` holds the
    blobs that each keeper has shown; ``probing`` says until when a keeper gets no further probe."""

    me: PeerId
    sampling_secret: bytes
    failed: dict[tuple[Digest, PeerId], int] = {}
    liars: dict[PeerId, int] = {}
    tried: dict[PeerId, Millis] = {}
    again: tuple[Digest, PeerId] | None = None
    at: Millis | None = None
    turn: int = 0
    passed: dict[PeerId, dict[Digest, bool]] = {}
    probing: dict[PeerId, Millis] = {}

    def caught(self, digest: Digest, peer: PeerId) -> bool:
        """Whether a keeper of a blob is not believed any more: it could not show it, or others."""
        if not self.failed and not self.liars:
            return False
        failed = self.failed.get((digest, peer), 0) >= ABSENT_MAX
        return failed or self.discredited(peer)

    def discredited(self, peer: PeerId) -> bool:
        """Return whether none of a peer's Keep entries count."""
        return self.liars.get(peer, 0) >= (LIES_MAX if peer in self.passed else 1)

    def probe(
        self, blobs: Mapping[PeerId, Sequence[Digest]], now: Millis
    ) -> list[tuple[Digest, PeerId]]:
        """Choose immediate challenges among ``blobs``, at most one in flight per keeper.

        Keepers that have passed before go first, so new keys cannot take every turn.
        """
        self.probing = {peer: until for peer, until in self.probing.items() if until > now}
        waiting = [peer for peer in blobs if peer not in self.probing]
        waiting.sort(key=lambda peer: (peer not in self.passed, self.tried.get(peer, -1), peer))
        chosen = []
        for peer in waiting[: max(0, PROBES_MAX - len(self.probing))]:
            self.turn += 1
            self.probing[peer] = Millis(now + PROBE_TIMEOUT_MS)
            self.tried[peer] = now
            failed = [digest for digest in blobs[peer] if (digest, peer) in self.failed]
            among = failed or blobs[peer]
            chosen.append((among[self._drawn(b"which", len(among))], peer))
        return chosen

    def due(self, now: Millis, here: Callable[[PeerId], bool], keepers: Sequence[PeerId]) -> bool:
        """Whether somebody is to be asked now: soon, while a keeper is here that never was."""
        if self.at is None:
            self.at = Millis(now + self._drawn(b"at", FIRST_CHALLENGE_MS))
        if self.at > now:
            return False
        self.turn += 1
        fresh = any(here(peer) and peer not in self.tried for peer in keepers)
        span = FIRST_CHALLENGE_MS if fresh else CHALLENGE_MS
        self.at = Millis(now + span // 2 + self._drawn(b"at", span))
        return True

    def choose(
        self, blobs: Mapping[PeerId, Sequence[Digest]], now: Millis
    ) -> tuple[Digest, PeerId] | None:
        """Whom to ask, and for what: ``blobs`` are those that each keeper here should have.

        First who is to be asked again, then who is doubted, then who was not asked for longest.
        """
        again, self.again = self.again, None
        if again is not None and again[0] in blobs.get(again[1], ()):
            digest, peer = again
        elif blobs:
            doubted = [peer for peer in blobs if self.liars.get(peer)]
            peer = min(doubted or blobs, key=lambda p: (self.tried.get(p, -1), p))
            digest = blobs[peer][self._drawn(b"which", len(blobs[peer]))]
        else:
            return None
        self.tried[peer] = now
        return digest, peer

    def answered(self, digest: Digest, peer: PeerId, verdict: str, now: Millis) -> bool:
        """A keeper showed its piece, or did not; whether it is believed in nothing any more."""
        key = (digest, peer)
        if verdict == GOOD:
            self.failed.pop(key, None)
            self.passed.setdefault(peer, {})[digest] = True
            self.probing.pop(peer, None)
            return False
        self.probing[peer] = Millis(now + AGAIN_MS)
        if verdict not in (ABSENT, WRONG):
            return False
        failures = ABSENT_MAX if verdict == WRONG else self.failed.get(key, 0) + 1
        self.failed[key] = min(ABSENT_MAX, failures)
        # Who failed is asked once more before it counts as gone; who is, for other blobs.
        self.at = Millis(now + AGAIN_MS)
        if self.failed[key] < ABSENT_MAX:
            self.again = key
            return False
        self.liars[peer] = self.liars.get(peer, 0) + 1
        return self.discredited(peer)

    def _drawn(self, what: bytes, below: int) -> int:
        """A number below ``below``, by this node's private coin."""
        turn = self.turn.to_bytes(8, "big")
        seed = hashlib.sha256(b"custody:" + what + self.sampling_secret + self.me + turn).digest()
        return int.from_bytes(seed[:8], "big") % max(1, below)
