"""The outputs of an archived job, whose votes are only on disk (``protocol/frames.md``).

Without the votes, a host cannot tell which output is certified. So it takes every revealed one.
"""

from itertools import islice

import msgspec

from p2pfleet.core.effects import Effect, Fetch
from p2pfleet.core.model.ids import Digest, FrameHash, Millis, PeerId, cid_from_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.rules.certificate import matches
from p2pfleet.core.rules.rates.backoff import backoff
from p2pfleet.core.state.replication.copies import FETCHING_BYTES, RETRY_MAX_MS, RETRY_MS
from p2pfleet.core.state.replication.replicas import CustodyContext
from p2pfleet.core.wire.messages import Commit, Keep, Reveal
from p2pfleet.core.wire.verified import VerifiedFrame

FETCHES_MAX = 64
LOOK_MS = 1_000
OUTPUTS_A_LOOK = 512
RECENT_MAX = 2_048
PREFIX_BYTES, UNIT_BYTES = 12, 4
MISSING_BYTES = 700
"""The memory for an output that is not here yet, or for one item of a commitment."""


class OutputIndex(msgspec.Struct):
    """Digests with their first units, in 16 bytes each, in ``buckets`` by the first byte.

    Anybody can repeat a digest for another unit, which must not make it a voter of that output.
    """

    buckets: dict[int, bytearray] = {}
    size: int = 0

    def add(self, digest: Digest, unit: int) -> None:
        """Add a digest that is not here yet."""
        self.buckets.setdefault(digest[0], bytearray()).extend(_record(digest, unit))
        self.size += PREFIX_BYTES + UNIT_BYTES

    def has(self, digest: Digest, unit: int | None = None) -> bool:
        """Whether it has the digest, for ``unit`` or for any."""
        return _record(digest, unit) in self.buckets.get(digest[0], b"")


def _record(digest: Digest, unit: int | None) -> bytes:
    return digest[-PREFIX_BYTES:] + (b"" if unit is None else unit.to_bytes(UNIT_BYTES, "big"))


class Missing(msgspec.Struct):
    """An output of ``unit`` that is not declared yet, and the length that each voter gave."""

    unit: int
    voters: dict[PeerId, int] = {}
    failures: int = 0
    retry_at: Millis = Millis(0)


class Archive(msgspec.Struct):
    """Takes the place of a job's votes in memory.

    Attributes:
        known: The outputs that are ``missing``, and the ``count`` others of ``used`` bytes.
        due: The missing outputs to try next. Each goes on to ``fetching``, then to ``arrived``.
        commits: The latest unrevealed commitments, by author, frame and index.
        voters: The latest nodes that have revealed one, with the unit.
        units: How many units were last seen to be in memory with the votes.
    """

    known: OutputIndex = msgspec.field(default_factory=OutputIndex)
    count: int = 0
    used: int = 0
    missing: dict[Digest, Missing] = {}
    due: dict[Digest, bool] = {}
    fetching: dict[Digest, int] = {}
    arrived: dict[Digest, int] = {}
    commits: dict[tuple[PeerId, FrameHash, int], Commit] = {}
    committed: int = 0
    voters: dict[tuple[PeerId, int], bool] = {}
    look_at: Millis = Millis(0)
    units: int = 0

    @property
    def memory_bytes(self) -> int:
        """An estimate of its size."""
        return self.known.size + MISSING_BYTES * (len(self.missing) + self.committed)

    def keep(self, digest: Digest, unit: int, length: int = 0) -> None:
        """Note an output that is on disk and needs no declaration."""
        if not self.known.has(digest):
            self.count, self.used = self.count + 1, self.used + length
            self.known.add(digest, unit)

    def want(self, digest: Digest, unit: int, voter: PeerId, length: int) -> None:
        """Note a vote, whose output a host has to take."""
        if not self.known.has(digest):
            self.missing[digest] = Missing(unit)
            self.known.add(digest, unit)
        if (one := self.missing.get(digest)) is not None:
            one.voters[voter], one.retry_at, self.due[digest] = length, Millis(0), True

    def expect(self, key: tuple[PeerId, FrameHash, int], entry: Commit) -> None:
        """Remember a commitment until its reveal."""
        self.commits[key], self.committed = entry, self.committed + len(entry.items)
        while self.committed > RECENT_MAX:
            self.committed -= len(self.commits.pop(next(iter(self.commits))).items)

    def entitle(self, node: PeerId, unit: int) -> None:
        """Let a node that has voted on ``unit`` compare its output with the others."""
        self.voters[node, unit] = True
        if len(self.voters) > RECENT_MAX:
            del self.voters[next(iter(self.voters))]

    def may_be_here(self, digest: Digest) -> bool:
        """Whether a known output is on disk for this job, or on its way."""
        return digest not in self.missing or digest in self.fetching or digest in self.arrived

    def is_entitled(self, node: PeerId, digest: Digest) -> bool:
        """Whether a node has lately voted on a unit with this output."""
        return any(one == node and self.known.has(digest, unit) for one, unit in self.voters)

    def hosted(self, frame: VerifiedFrame, node: PeerId, own: bool) -> None:
        """Apply a frame on a host. ``node`` has its author's outputs."""
        for index, entry in enumerate(frame.frame.entries):
            if type(entry) is Commit:
                self.expect((frame.author, frame.hash, index), entry)
            elif type(entry) is Reveal:
                for item in entry.items:
                    self.want(item.digest, item.unit, frame.author, item.length)
                commit = self.commits.pop((frame.author, entry.commit, entry.index), None)
                self.committed -= len(commit.items) if commit else 0
                for item in entry.items if commit and not matches(commit, entry) else ():
                    self.entitle(node, item.unit)
            elif own and type(entry) is Keep:  # from before a restart
                for digest in filter(self.missing.__contains__, entry.digests):
                    self._declared(digest, min(self.missing[digest].voters.values()))

    def volunteered(self, frame: VerifiedFrame) -> None:
        """Apply a volunteer's own frame."""
        for entry in frame.frame.entries:
            for item in entry.items if type(entry) is Reveal else ():
                self.keep(item.digest, item.unit)
            for digest in entry.digests if type(entry) is Keep else ():
                self.keep(digest, 0)

    def _declared(self, digest: Digest, length: int) -> int:
        self.count, self.used = self.count + 1, self.used + length
        self.due.pop(digest, None)
        self.arrived.pop(digest, None)
        return self.missing.pop(digest).unit

    def look(self, now: Millis) -> dict[Digest, int]:
        """Once a second, retry some outputs, and return the unit of each that has arrived."""
        if now < self.look_at:
            return {}
        self.look_at = Millis(now + LOOK_MS - now % LOOK_MS)
        found = {one: self._declared(one, length) for one, length in sorted(self.arrived.items())}
        for digest in list(islice(self.missing, OUTPUTS_A_LOOK)):
            self.missing[digest], self.due[digest] = self.missing.pop(digest), True
        return found

    def fetch(self, context: CustodyContext, hosts: tuple[PeerId, ...]) -> list[Effect]:
        """Start downloads from the voters, and from the other ``hosts``."""
        effects: list[Effect] = []
        settlement = context.settlement
        while self.due and len(self.fetching) < FETCHES_MAX:
            if sum(self.fetching.values()) >= FETCHING_BYTES:
                break
            del self.due[digest := next(iter(self.due))]
            one = self.missing[digest]
            voters = sorted(filter(context.counts, one.voters))
            begun = digest in self.fetching or digest in self.arrived
            if begun or not voters or context.now < one.retry_at:
                continue
            sources = tuple(filter(context.present, (*settlement.nodes_of(voters), *hosts)))
            # The first attempt needs no source: the output may have arrived just before a crash.
            if sources or not one.failures:
                length = one.voters[voters[one.failures % len(voters)]]  # a voter may lie about it
                self.fetching[digest] = length
                ref = BlobRef(cid_from_sha256(digest), 0, length, bytes(digest))
                effects.append(Fetch(settlement.job, ref, sources))
        return effects

    def fetched(self, digest: Digest, length: int) -> None:
        """Note that a blob is durably stored."""
        self.fetching.pop(digest, None)
        if digest in self.missing:
            self.arrived[digest] = length

    def not_fetched(self, digest: Digest, now: Millis) -> None:
        """Back off after a failed download."""
        if self.fetching.pop(digest, None) is not None and (one := self.missing.get(digest)):
            one.retry_at = Millis(now + backoff(RETRY_MS, RETRY_MAX_MS, one.failures))
            one.failures += 1
