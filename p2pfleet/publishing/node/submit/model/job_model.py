"""Read and store the model of a job, and derive each fact about it once."""

from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.core.model.job import RunOptions, WeightBlob
from p2pfleet.core.model.memory import CacheSize
from p2pfleet.core.model.notes import Note
from p2pfleet.core.rules.comparison import TIED_CHOICES
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.models import resolve_model, store_model
from p2pfleet.models.as_written import as_written
from p2pfleet.models.cache import cached
from p2pfleet.models.cached_files import onnx_paths
from p2pfleet.models.generation.decoder import store_decoder, with_few_logits
from p2pfleet.models.generation.long_texts import CONFIG_FILES, repaired, short_tokens
from p2pfleet.models.generation.packing import with_masks
from p2pfleet.ports.bulk import Packs
from p2pfleet.publishing.node.submit.generation.memory import one_cache, with_one_cache
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.sandbox.config import own_packed_bytes, prepacks
from p2pfleet.sandbox.quantisation import is_quantised

Pin = Callable[[list[Cid]], None]

_AS_WRITTEN = (
    "the model's quantised weights are multiplied as its file says, so results can differ from "
    "those of ONNX Runtime's default settings"
)


class _Repaired(NamedTuple):
    """A model before it gets a job's masks. See :class:`JobModel`."""

    data: bytes
    weights: tuple[WeightBlob, ...]
    notes: list[dict[str, Any]]


class JobModel:
    """An ONNX file as volunteers get it. Its methods and properties block.

    Attributes:
        decodes: Whether the graph has a decoding loop, as Whisper's does.
    """

    def __init__(
        self, data: bytes, weights: tuple[WeightBlob, ...] = (), notes: tuple[str, ...] = ()
    ) -> None:
        self._content: bytes | Packs = data
        self.size, self.weights, self.notes = len(data), weights, notes
        self.decodes = TIED_CHOICES.encode() in data
        self._packed_bytes: dict[bool, int] = {}

    def read(self) -> bytes:
        """Return its bytes. After :meth:`free`, this raises as ``Packs.read``."""
        content = self._content
        return content if isinstance(content, bytes) else content.read(self.cid)

    @property
    def in_memory(self) -> bytes:
        """Its bytes, or none once they are freed. A model with separate weights has them always."""
        return self._content if isinstance(self._content, bytes) else b""

    def store(self, packs: Packs, pin: Pin) -> Cid:
        """Pin it, and add it to ``packs`` if necessary."""
        pin([self.cid])
        return self.cid if packs.has(self.cid) else packs.add(self.read(), self.cid)

    def free(self, packs: Packs) -> None:
        """Drop the bytes of a stored model from memory, unless they are only its graph."""
        if not self.weights:
            self._content = packs

    def needed_blobs(self) -> list[Cid]:
        """Return the blobs that it expects to find in the store."""
        own = [] if isinstance(self._content, bytes) else [self.cid]
        return [*own, *(blob.cid for blob in self.weights)]

    @cached_property
    def cid(self) -> Cid:
        """Its hash."""
        return cid_of(self.read())

    @cached_property
    def quantised(self) -> bool:
        """Whether it rounds its activations. Only an admitted model can be examined."""
        return cached("quantised", self.cid, lambda: is_quantised(self.read()), stored=bool)

    @cached_property
    def short_tokens(self) -> int | None:
        """The longest text for which a decoder uses its short rotary factors."""
        return short_tokens(self.read())

    @cached_property
    def one_cache(self) -> CacheSize | None:
        """The size of a decoder's cache, if it has one. Only an admitted model can be examined."""
        return cached(
            "cache size", self.cid, lambda: one_cache(self.read()), stored=CacheSize | None
        )

    def packed_bytes(self, options: RunOptions) -> int:
        """Return the size of the packed copy that a child makes of its separate weights."""
        packs = prepacks(options)
        if self.weights and packs not in self._packed_bytes:
            count = partial(own_packed_bytes, self.read(), options)
            self._packed_bytes[packs] = cached("packed bytes", (self.cid, packs), count, stored=int)
        return self._packed_bytes.get(packs, 0)


def read_job_model(
    request: SubmitRequest, packs: Packs, pin: Pin, *, drafts: bool, separate: bool
) -> JobModel:
    """Read a request's model, and store and pin its weights. Blocks.

    Args:
        drafts: Prepare a decoder so that one pass can check an answer.
        separate: Whether the sandbox takes separate weights.
    """
    path, generates, masks = Path(request.model), request.decoding is not None, None
    if request.masks is not None:
        with os_errors_explained(Path(request.masks)):
            masks = Path(request.masks).read_text("ascii", "replace")

    def are_stored(blobs: Iterable[Cid]) -> bool:
        if cids := list(blobs):
            pin(cids)
        return all(map(packs.has, cids))

    def files() -> Iterator[Path | None]:
        yield from onnx_paths(path)
        yield from map(resolve_model(path).file, CONFIG_FILES if generates else ())

    def repair() -> _Repaired:
        store = partial(store_decoder, repair=False) if drafts else store_model
        data, weights, notes = store(path, partial(keep_blob, packs, pin=pin), separate=separate)
        if (corrected := as_written(data)) is not data:
            data, notes = corrected, (*notes, _AS_WRITTEN)
        if generates:
            data = repaired(data, path)
        return _Repaired(data, weights, [Note.of(one).as_json() for one in notes])

    def has_weights(found: _Repaired) -> bool:
        return bool(found.weights) and are_stored(blob.cid for blob in found.weights)

    def read() -> JobModel:
        # Other masks make another model, but with the same weights.
        data, weights, told = cached(
            "weights", (generates, drafts, separate), repair, files(),
            usable=has_weights, stored=_Repaired,
        )  # fmt: skip
        notes = tuple(map(Note.of, told))
        if masks is not None:
            data = with_masks(data, masks)
        elif drafts:
            data = with_few_logits(data, weights)
        return JobModel(with_one_cache(data, weights) if drafts else data, weights, notes)

    key = packs, generates, drafts, separate, masks
    return cached(
        "job model", key, read, files(), usable=lambda one: are_stored(one.needed_blobs())
    )


def keep_blob(packs: Packs, data: bytes, pin: Pin) -> Cid:
    """Pin and store a blob. Blocks."""
    cid = cid_of(data)
    pin([cid])
    return packs.add(data, cid)
