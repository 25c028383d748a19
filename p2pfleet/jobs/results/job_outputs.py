"""Read the items of an own job's settled outputs from the node's packs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import Digest, cid_from_sha256
from p2pfleet.core.wire.batches import Item
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.jobs.results.batches import Batching, Failure, failures_among
from p2pfleet.jobs.results.expected import ExpectedOutputs, Settled
from p2pfleet.jobs.results.screening import Expected, opened_items, screened
from p2pfleet.ports.bulk import Packs
from p2pfleet.runtime.executor.unit_keys import SecretOf, own_lock


class JobOutputs:
    """Reads the settled outputs of one own job. Thread-safe; its methods block.

    Attributes:
        malformed: In a job without batches, the malformed units that ``scan`` has found.
    """

    def __init__(
        self,
        manifest: Manifest,
        batching: Batching,
        generates: bool,
        stored_rows: Callable[[], list[tuple[int, str, bytes]]],
        packs: Packs,
        secret_of: SecretOf,
    ) -> None:
        self.malformed: dict[int, str] = {}
        self._batching = batching
        self._stored_rows = stored_rows
        self._packs = packs
        self._lock = cache(partial(own_lock, packs, manifest, secret_of))
        model = None if generates else partial(packs.read, manifest.model)
        self._expected = ExpectedOutputs(model, self._settled, self._opened)

    def expected(self, known: Settled | None = None) -> Expected:
        """Return the outputs that items must have; see :meth:`ExpectedOutputs.get`."""
        return self._expected.get(self._settled() if known is None else known)

    def items(self, unit: int, digest: Digest) -> list[Item]:
        """Return the items of a settled unit, with malformed ones as failures."""
        return screened(self._opened(unit, digest), self.expected([(unit, digest)]))

    def scan(self) -> None:
        """Find the malformed units of a job without batches, as far as its outputs are here."""
        found = dict(self.malformed)
        for unit, digest in self._settled():
            with suppress(KeyError, P2pfleetError):
                found.update(failures_among(self.items(unit, digest), self._batching.span(unit)))
        self.malformed = found

    def failures(self, unit: int) -> list[Failure]:
        """Return the failure that ``scan`` found in a unit, if any."""
        return [Failure(unit, self.malformed[unit])] if unit in self.malformed else []

    def _settled(self) -> Iterator[tuple[int, Digest]]:
        for unit, state, detail in self._stored_rows():
            if state == "settled":
                yield unit, decode(detail, Certificate, MAX_FRAME_BYTES).digest

    def _opened(self, unit: int, digest: Digest) -> list[Item]:
        data = self._packs.read(cid_from_sha256(digest))
        lock = self._lock()
        return opened_items(data, None if lock is None else lock.unit(unit), self._batching, unit)
