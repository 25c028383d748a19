"""Keep the weights of a large model or a prepared decoder outside it (``protocol/weights.md``).

The large initialisers are laid end to end, and that sequence is cut into blobs. At most one blob is
in memory at a time.
"""

import hashlib
import io
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import cast

from p2pfleet.core.model.ids import Cid, Digest, cid_sha256
from p2pfleet.core.model.job import MAX_WEIGHT_BLOB_BYTES, WeightBlob
from p2pfleet.core.wire.weights_range import MIN_WEIGHTS_BYTES, without_trailer
from p2pfleet.models import reading
from p2pfleet.models.editor import Edit, GraphEditor, metadata
from p2pfleet.models.protobuf import FileRange
from p2pfleet.models.side_files import LOCATION, Weights, set_aside


def store_model(
    path: Path, keep: Callable[[bytes], Cid], decoder: Sequence[Edit] = (), separate: bool = False
) -> tuple[bytes, tuple[WeightBlob, ...], tuple[str, ...]]:
    """Read a model of any size for publishing, as :func:`read_model` does up to 2 GiB.

    Args:
        path: An ONNX file.
        keep: Stores one blob of the weights.
        decoder: As in :func:`read_parts`.
        separate: Likewise.

    Returns:
        The model, the blobs of its weights if they stay outside it, and a note for each change.
    """
    model, weights, notes = reading.read_parts(path, decoder=decoder, separate=separate)
    blobs = tuple(WeightBlob(Digest(cid_sha256(keep(data))), len(data)) for data in _blobs(weights))
    if blobs:
        # Fingerprints, retries and results know a model by its hash, so that must cover the blobs.
        digest = hashlib.sha256(b"".join(blob.sha256 for blob in blobs)).hexdigest()
        model += metadata("p2pfleet.weights", digest)
    return model, blobs, notes


def separated(model: bytes, kept: Collection[str]) -> tuple[bytes, list[bytes | memoryview]]:
    """Split a large admitted model so that its weights, except ``kept``, travel beside it.

    Returns the model and the pieces of its side file ``LOCATION``; none if it stays one file.
    """
    if len(model) <= reading.MAX_FOLDED_DECODER_BYTES:
        return model, []
    editor = GraphEditor(without_trailer(model))
    weights = set_aside(editor, kept)
    if sum(map(len, weights)) < MIN_WEIGHTS_BYTES:
        return model, []
    return b"".join((*cast("list[bytes]", editor.pieces()), reading.SEPARATE_WEIGHTS)), weights


def write_weights(weights: Weights, folder: Path) -> None:
    """Write the side file of a model from :func:`read_parts` that is saved in ``folder``."""
    if weights:
        with (folder / LOCATION).open("wb") as file:
            file.writelines(_blobs(weights))


def _blobs(weights: Weights) -> Iterator[bytes]:
    blob, done = io.BytesIO(), 0
    for source, offset in weights.items():
        blob.write(bytes(offset - done - blob.tell()))
        copied = 0
        while copied < source.size:
            if blob.tell() == MAX_WEIGHT_BLOB_BYTES:
                yield blob.getvalue()
                blob, done = io.BytesIO(), done + MAX_WEIGHT_BLOB_BYTES
            size = min(source.size - copied, MAX_WEIGHT_BLOB_BYTES - blob.tell())
            reading.copy_range(FileRange(source.path, source.offset + copied, size), blob)
            copied += size
    if blob.tell():
        yield blob.getvalue()
