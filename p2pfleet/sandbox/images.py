"""Images: the packed weights that a family of children shares (``inside/merging.py``)."""

import math
import os
from collections.abc import Hashable
from contextlib import ExitStack, suppress

import trio

from p2pfleet.sandbox.arena import memory_file, restrict
from p2pfleet.sandbox.inside.terms import BLOCK, ChildLimits

MERGE_FROM_BYTES = 32 * 2**20
"""The smallest model, with its weights, whose children merge."""


def with_image(terms: ChildLimits) -> ChildLimits:
    """Return the terms of a child that merges, or ``terms`` if the model is too small for that.

    The image takes its address space from the input arena, so the limits stay as they are.
    """
    size = terms.model_bytes + terms.weights_bytes
    if size < MERGE_FROM_BYTES and not terms.packed_bytes:
        return terms
    # Packing pads matrices, and a tied embedding is kept both packed and plain.
    capacity = min(size * 3 // 2, terms.input_capacity * 7 // 8) // BLOCK * BLOCK
    capacity = terms.packed_bytes or capacity  # the family is charged for no more
    return terms._replace(image_bytes=capacity, input_capacity=terms.input_capacity - capacity)


class Image:
    """A memfd of opaque blocks, which grows until the first load has ended, and is then fixed.

    ``at_once``: whether its children merge as they load, so that all later ones may load together.
    """

    def __init__(self, capacity: int, at_once: bool = False) -> None:
        self._at_once = at_once
        self.fd = memory_file("p2pfleet-image")
        self.users = 0
        self._loading = trio.CapacityLimiter(1)
        self._capacity = capacity
        self._size = 0
        self._loads = 0

    async def turn(self) -> ExitStack:
        """Wait until one more child may load. Closing the result ends its turn."""
        turn = ExitStack()
        await self._loading.acquire_on_behalf_of(turn)
        turn.callback(self._loading.release_on_behalf_of, turn)
        return turn

    def append(self, block: bytes) -> bool:
        """Add a block that a child has offered; return whether it was taken."""
        if self._size < self._capacity:
            with suppress(OSError):  # it is read-only, or the machine has no memory
                if os.pwrite(self.fd, block, self._size) == BLOCK:
                    self._size += BLOCK
                    return True
        return False

    def loaded(self) -> None:
        """Count a finished load. Each load holds a private copy, so few may run at once."""
        if not self._loads:
            restrict(self.fd, write=True)
        self._loads += 1
        few = max(1, min(self._loads, self.users) // 2)
        self._loading.total_tokens = math.inf if self._at_once else few


class Images:
    """Keeps the image of each family for as long as the family has children."""

    def __init__(self) -> None:
        self._images: dict[Hashable, Image] = {}

    def acquire(self, family: Hashable, terms: ChildLimits, held: ExitStack) -> Image:
        """Return the family's image, valid until ``held`` is closed. Raises OSError."""
        key = family, terms.image_bytes
        if key not in self._images:
            self._images[key] = Image(terms.image_bytes, terms.packed_bytes > 0)
        self._images[key].users += 1
        held.callback(self._release, key)
        return self._images[key]

    def _release(self, key: Hashable) -> None:
        self._images[key].users -= 1
        if not self._images[key].users:
            os.close(self._images.pop(key).fd)
