"""Commit to stored outputs, check them against commitments and compare them.

Each call reads whole outputs in one thread of a small pool, and stops between two outputs when its
job is closed.
"""

import logging
import secrets
import threading
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Final

import trio

from p2pfleet.core.effects import CheckCommitments, Compare, MakeCommitments
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.events import CommitmentsChecked, CommitmentsMade, Event, UnitUnavailable
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Cid, Digest, NetworkId, PeerId, cid_from_sha256
from p2pfleet.core.model.job import Exact
from p2pfleet.core.rules.commitment import SEED_BYTES, commitment
from p2pfleet.core.wire.messages import RevealItem
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs
from p2pfleet.ports.sandbox import DeclaredOutput
from p2pfleet.runtime.crypto.private_jobs import UnitCipher
from p2pfleet.runtime.executor.batcher import MemoryBlob
from p2pfleet.runtime.executor.comparison import batch_verdict, tie_may_explain, verdict

log = logging.getLogger(__name__)

READERS_AT_ONCE: Final = 2
COMPARED_AT_ONCE: Final = 4
TIMEOUT_S: Final = 60.0
SLOWEST_BYTES_PER_S: Final = 16 * 1024
UNAVAILABLE: Final = "unavailable"
LOST: Final = "the stored output is gone; the unit has to be run again"

ReadOutputs = Callable[[bytes], Sequence[DeclaredOutput]]


def unchecked(effect: CheckCommitments) -> CommitmentsChecked:
    """Return the answer to ``effect`` for an output that cannot be read."""
    lost = tuple((item.unit, item.attempt, item.peer) for item in effect.items)
    return CommitmentsChecked(effect.job, effect.digest, (), (), lost)


_RANKING = (b"TopK", b"NonMaxSuppression", b"NonZero", b"Hardmax", b"MoE", b"QMoE")


class Outputs:
    """Operations on the outputs in ``packs``, for the node ``me`` of ``network``.

    From the bytes of an own model, ``declared_outputs`` reads its outputs, and ``is_quantised``
    tells whether it gets the wider allowance for *near*.
    """

    def __init__(
        self,
        packs: Packs,
        bulk: Bulk,
        me: PeerId,
        network: NetworkId,
        declared_outputs: ReadOutputs,
        is_quantised: Callable[[bytes], bool],
    ) -> None:
        self._declared_outputs = declared_outputs
        self._declared: dict[Cid, Sequence[DeclaredOutput]] = {}
        self._traits = cache(lambda model: _traits(packs.read(model), is_quantised))
        self._reading_model = threading.Lock()
        self._packs = packs
        self._bulk = bulk
        self._me = me
        self._network = network
        self.readers = trio.CapacityLimiter(READERS_AT_ONCE)
        self._comparing = trio.Semaphore(COMPARED_AT_ONCE)

    # ---- commitments -------------------------------------------------------------------------

    async def commit(self, effect: MakeCommitments, visitor: PeerId | None = None) -> list[Event]:
        """Commit to the readable outputs, even if there are none, and report the others."""
        peer = visitor or self._me
        return await trio.to_thread.run_sync(self._commit, effect, peer, limiter=self.readers)

    def _commit(self, effect: MakeCommitments, peer: PeerId) -> list[Event]:
        job, seed = effect.job, secrets.token_bytes(SEED_BYTES)
        items: list[RevealItem] = []
        made: list[bytes] = []
        lost: list[Event] = []
        outputs = self._packs.read_each([cid_from_sha256(item.digest) for item in effect.items])
        for item, output in zip(effect.items, outputs, strict=True):
            trio.from_thread.check_cancelled()
            if isinstance(output, Exception):
                why = LOST if isinstance(output, KeyError) else str(output)[:300]
                lost.append(UnitUnavailable(job, item.unit, why))
            else:
                items.append(item)
                made.append(
                    commitment(self._network, job, item.unit, item.attempt, peer, seed, output)
                )
        answer = CommitmentsMade(job, seed, tuple(items), tuple(made))
        return [answer, *lost]

    async def check(self, effects: Sequence[CheckCommitments]) -> list[CommitmentsChecked]:
        """Answer each effect, including those whose output is missing."""
        return await trio.to_thread.run_sync(self._check_all, effects, limiter=self.readers)

    def _check_all(self, effects: Sequence[CheckCommitments]) -> list[CommitmentsChecked]:
        outputs = self._packs.read_each([cid_from_sha256(effect.digest) for effect in effects])
        return [self._check(*both) for both in zip(effects, outputs, strict=True)]

    def _check(self, effect: CheckCommitments, output: bytes | Exception) -> CommitmentsChecked:
        job, digest = effect.job, effect.digest
        if isinstance(output, Exception):
            log.info("commitments to %s are not checked: %s", digest.hex()[:16], output)
            return unchecked(effect)
        good: list[tuple[int, int, PeerId]] = []
        bad: list[tuple[int, int, PeerId]] = []
        for item in effect.items:
            trio.from_thread.check_cancelled()
            right = commitment(
                self._network, job, item.unit, item.attempt, item.peer, item.seed, output
            )
            found = good if right == item.commitment else bad
            found.append((item.unit, item.attempt, item.peer))
        return CommitmentsChecked(job, digest, tuple(good), tuple(bad))

    # ---- comparison --------------------------------------------------------------------------

    async def compare(
        self,
        effect: Compare,
        comparison: Exact | Tolerance,
        cipher: UnitCipher | None = None,
        model: Cid | None = None,
        batched: bool = False,
    ) -> str:
        """Fetch the candidate and return the verdict on it, or ``UNAVAILABLE``.

        ``cipher`` decrypts the outputs of a private unit. ``model`` is given for an own job. The
        download has a timeout, because a source could trickle bytes and the core never withdraws a
        comparison.
        """
        ref, sources = effect.candidate, [peer for peer in effect.sources if peer != self._me]
        async with self._comparing:
            # Keep it out of the packs: this node must not serve another's output.
            candidate = MemoryBlob(ref)
            try:
                if not await trio.to_thread.run_sync(self._packs.has, cid_from_sha256(ref.sha256)):
                    timeout_s = TIMEOUT_S + ref.length / SLOWEST_BYTES_PER_S
                    with trio.move_on_after(timeout_s) as deadline:
                        await self._bulk.fetch(candidate, sources)
                    if deadline.cancelled_caught:
                        return UNAVAILABLE
                judge = partial(self.verdict, comparison=comparison, model=model, batched=batched)
                work = partial(self._compare, candidate, effect.own, cipher, judge)
                return await trio.to_thread.run_sync(work, limiter=self.readers)
            except (BlobNotFound, P2pfleetError, KeyError) as error:
                log.debug("output %s is not compared: %s", ref.sha256.hex()[:16], error)
                return UNAVAILABLE

    def _compare(
        self,
        candidate: MemoryBlob,
        own: Digest,
        cipher: UnitCipher | None,
        judge: Callable[[bytes, bytes], str],
    ) -> str:
        mine = self._packs.read(cid_from_sha256(own))
        trio.from_thread.check_cancelled()
        theirs = candidate.data
        candidate.restart()
        if not theirs:  # it was in the packs, so nothing was downloaded
            theirs = self._packs.read(cid_from_sha256(candidate.ref.sha256))
        trio.from_thread.check_cancelled()
        if cipher is not None:
            mine = cipher.decrypt("output", mine)
            try:
                theirs = cipher.decrypt("output", theirs)
            except Malformed:
                return "different"  # an honest holder of the key writes what decrypts
        return judge(theirs, mine)

    def verdict(
        self,
        theirs: bytes,
        mine: bytes,
        comparison: Exact | Tolerance,
        model: Cid | None,
        batched: bool,
    ) -> str:
        """Compare two decrypted outputs. ``model`` is given for an own job. Blocks."""
        judge = batch_verdict if batched else verdict
        found = judge(theirs, mine, comparison)
        if found != "different" or model is None:
            return found
        with self._reading_model:
            quantised, ranks = self._traits(model)
        if quantised:
            found = judge(theirs, mine, comparison, quantised=True)
        tied = found == "different" and tie_may_explain(
            theirs, mine, comparison, batched=batched, ranks=ranks or quantised
        )
        return "discrete" if tied else found

    def declared(self, model: Cid, data: bytes | None = None) -> Sequence[DeclaredOutput]:
        """Return the outputs of an own model, which is read once unless ``data`` has it.

        Raises as ``Packs.read``.
        """
        with self._reading_model:
            if model not in self._declared:
                self._declared[model] = self._declared_outputs(data or self._packs.read(model))
            return self._declared[model]


def _traits(model: bytes, is_quantised: Callable[[bytes], bool]) -> tuple[bool, bool]:
    """Return whether a model is quantised, and whether it selects values by their rank."""
    # A node's op_type is field 4 of its message. A chance match only makes verdicts milder.
    fields = (b"\x22%c%b" % (len(name), name) for name in _RANKING)
    return is_quantised(model), any(field in model for field in fields)
