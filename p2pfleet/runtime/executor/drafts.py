"""Attach drafts to the inputs of a generation job, and extract them from its outputs.

A draft is an answer, and travels in a frame, which any peer may have. So it is always encrypted:
with the unit's key, or in a job without keys with one that follows from the unit's input.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.comparison import RELATIVE_UNIT, Tolerance
from p2pfleet.core.model.decoding import DRAFT_TOKENS_MAX
from p2pfleet.core.model.ids import Digest
from p2pfleet.core.model.job import Exact, RunOptions
from p2pfleet.core.wire.batches import Item, decode_batch, decode_inputs, encode_batch
from p2pfleet.core.wire.generation import (
    TOKEN_BYTES,
    decode_drafts,
    draft_of,
    encode_drafts,
    with_draft,
)
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.runtime.crypto.private_jobs import UnitCipher

PUBLISHER_GAPS: Final = 2
"""The publisher accepts twice the gap. Otherwise a cheat could place a token at the very edge, and
have the honest checker that accepted it penalised."""


def skippable_under(comparison: Exact | Tolerance) -> float:
    """Return the weight of spellings that may stay unread, relative to the best choice.

    It is half of the relative tolerance, because two volunteers can err in opposite directions.
    """
    outputs = comparison.outputs if isinstance(comparison, Tolerance) else ()
    return sum(one.relative for one in outputs if one.name == "probabilities") / RELATIVE_UNIT / 2


class Drafts:
    """The drafts of one job's units in progress. ``own`` is true at the job's publisher.

    Attributes:
        executed: The outputs that the publisher computed itself.
    """

    def __init__(
        self, options: RunOptions, comparison: Exact | Tolerance, own: bool, salt: bytes
    ) -> None:
        assert options.decoding is not None
        self._skippable = skippable_under(comparison)
        self._gap_ppm = options.decoding.gap_ppm * (PUBLISHER_GAPS if own else 1)
        self.executed: set[Digest] = set()
        self._options, self._own, self._salt = options, own, salt
        self._ciphers: dict[int, UnitCipher] = {}
        self._given: dict[int, bytes] = {}
        self._answered: dict[int, list[bytes]] = {}

    def put(self, unit: int, draft: bytes) -> None:
        """Keep a draft, as it was in its frame, for the unit's next execution."""
        self._given[unit] = draft

    def keep(self, unit: int, outputs: Sequence[Item]) -> None:
        """Keep the answers that a group found for a batch, so that running it again is cheap."""
        self._answered[unit] = [draft_of(output) for output in outputs]

    def drop(self, unit: int) -> None:
        """Forget a unit that is no longer in progress."""
        self._given.pop(unit, None)
        self._ciphers.pop(unit, None)
        self._answered.pop(unit, None)

    def prompt(self, bundle: bytes, draft: bytes, gaps: int = 1) -> bytes:
        """Return what a child runs for one prompt, accepting ``gaps`` times this node's gap."""
        return with_draft(bundle, draft, gaps * self._gap_ppm, self._skippable)

    def prompts(self, unit: int, inputs: bytes, cipher: UnitCipher | None) -> list[bytes]:
        """Return each prompt of a unit with its draft, if that can be read.

        Raises:
            Malformed: ``inputs`` is not the unit's batch.
        """
        cipher = self._ciphers[unit] = cipher or UnitCipher.of_input(inputs, self._salt, unit)
        batched, count = self._options.batch, len(self._options.items_of(unit))
        bundles = decode_inputs(inputs, count) if batched else [inputs]
        drafts = [b""] * count
        if given := self._given.get(unit):
            with suppress(Malformed):
                given = cipher.decrypt("draft", given)
                drafts = decode_drafts(given, count) if batched else [given]
        if unit in self._answered:
            drafts = [own or other for own, other in zip(self._answered[unit], drafts, strict=True)]
        return [self.prompt(*pair) for pair in zip(bundles, drafts, strict=True)]

    def attach(self, unit: int, inputs: bytes, cipher: UnitCipher | None) -> bytes:
        """Return a unit's input with its drafts; ``inputs`` itself if it is malformed."""
        try:
            bundles = self.prompts(unit, inputs, cipher)
        except Malformed:
            return inputs
        return encode_batch(bundles) if self._options.batch else bundles[0]

    def extract(self, unit: int, output: bytes, stored: bytes) -> bytes:
        """Return the encrypted draft of a unit's ``output``, which the disk has as ``stored``."""
        if self._own:
            self.executed.add(digest_of(stored))
            return b""
        if self._options.batch:
            draft = encode_drafts([draft_of(item) for item in decode_batch(output)])
        else:
            draft = draft_of(output)[: DRAFT_TOKENS_MAX * TOKEN_BYTES]
        cipher = self._ciphers.get(unit)  # it is gone if the unit was withdrawn meanwhile
        return cipher.encrypt("draft", draft) if cipher and draft else b""
