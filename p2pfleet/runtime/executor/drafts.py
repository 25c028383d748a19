"""Attach drafts to the inputs of a generation job, and extract them from its outputs."""

from __future__ import annotations

from typing import Final

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.decoding import DRAFT_TOKENS_MAX
from p2pfleet.core.model.ids import Digest
from p2pfleet.core.wire.generation import TOKEN_BYTES, draft_of, with_draft
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.runtime.crypto.private_jobs import UnitCipher

PUBLISHER_GAPS: Final = 2
"""The publisher accepts twice the gap. Otherwise a cheat could place a token at the very edge, and
have the honest checker that accepted it penalised."""


class Drafts:
    """The drafts of one job's units in progress. ``own`` is true at the job's publisher."""

    def __init__(self, gap_ppm: int, own: bool) -> None:
        self.gap_ppm = gap_ppm * (PUBLISHER_GAPS if own else 1)
        self._own = own
        self._given: dict[int, bytes] = {}
        self._executed: dict[Digest, bytes] = {}

    def put(self, unit: int, draft: bytes) -> None:
        """Keep a draft, as it was in its frame, for the unit's next execution."""
        self._given[unit] = draft

    def drop(self, unit: int) -> None:
        """Forget a unit that is no longer in progress."""
        self._given.pop(unit, None)

    def attach(self, unit: int, inputs: bytes, cipher: UnitCipher | None) -> bytes:
        """Return a unit's input with its draft, if it has one that can be read."""
        draft = self._given.get(unit, b"")
        if draft and cipher is not None:
            try:
                draft = cipher.decrypt("draft", draft)
            except Malformed:
                return inputs
        return with_draft(inputs, draft, self.gap_ppm)

    def extract(self, output: bytes, stored: bytes, cipher: UnitCipher | None) -> bytes:
        """Return the draft to offer for ``output``, which is ``stored`` when it is encrypted."""
        tokens = draft_of(output)
        if self._own:
            self._executed[digest_of(stored)] = tokens
            return b""
        tokens = tokens[: DRAFT_TOKENS_MAX * TOKEN_BYTES]
        return tokens if cipher is None else cipher.encrypt("draft", tokens)

    def executed(self, digest: Digest) -> bytes | None:
        """Return the tokens of an output that the publisher computed itself."""
        return self._executed.get(digest)
