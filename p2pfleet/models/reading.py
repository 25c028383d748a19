"""Read an ONNX file and normalise it for publishing."""

import io
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.job import MAX_WEIGHT_BLOB_BYTES, MAX_WEIGHT_BLOBS
from p2pfleet.core.model.notes import PACKING, Note
from p2pfleet.models.editor import Edit, GraphEditor, metadata
from p2pfleet.models.protobuf import BadMessage, FileRange, Piece, size_of
from p2pfleet.models.side_files import SideFiles, Weights
from p2pfleet.models.tied_embeddings import gather_before_transpose
from p2pfleet.models.zipmap import without_zipmap

MAX_MODEL_BYTES = 2 * 2**30
"""The limit of a protobuf message."""
MAX_FOLDED_BYTES = MAX_MODEL_BYTES - 2**20
"""Larger models keep their weights outside. The margin is for the nodes that tasks add."""
MAX_FOLDED_DECODER_BYTES = 32 * 2**20
SEPARATE_WEIGHTS = metadata("p2pfleet.separate_weights", "1")
MAX_WEIGHTS_BYTES = MAX_WEIGHT_BLOBS * MAX_WEIGHT_BLOB_BYTES

_CHUNK_BYTES = 2**22
_SHOWN_FILES = 5
_LFS_POINTER = b"version https://git-lfs"


def read_model(path: Path) -> tuple[bytes, tuple[str, ...]]:
    """Read a model as one self-contained file whose classifier outputs are tensors.

    Args:
        path: An ONNX file. Side files are looked up beside this path, so do not resolve it: in the
            hub's cache it is a symbolic link.

    Returns:
        The model, and a note for each change of its outputs. A model that needs no change keeps
        its exact bytes. So does a malformed one, which the sandbox then refuses with the reason.

    Raises:
        P2pfleetError: The model or a side file cannot be read, a side file is not the model's
            own, or together they exceed 2 GiB.
    """
    model, _, notes = read_parts(path, fold=True)
    return model, notes


def model_files(path: Path) -> list[Path]:
    """Return an ONNX file and its side files. Errors are those of :func:`read_model`."""
    side_files = SideFiles(path, data := read_file(path))
    with suppress(BadMessage):
        side_files.fold(data)
    return [path, *(side_files.used[name].path for name in sorted(side_files.used))]


def read_parts(
    path: Path, *, fold: bool = False, decoder: Sequence[Edit] = (), separate: bool = False
) -> tuple[bytes, Weights, tuple[str, ...]]:
    """Like :func:`read_model`, but leave the weights of a model above 2 GiB in their files.

    Args:
        fold: Refuse such a model instead.
        decoder: Further edits for a text decoder.
        separate: Leave the weights outside for any but a small decoder, and for a model with the
            entry ``SEPARATE_WEIGHTS``. Children then load it without two further copies.

    Returns:
        The model, where its weights are if it does not hold them, and the notes.
    """
    data = changed = read_file(path)
    weights: Weights = {}
    notes: tuple[str, ...] = ()
    side_files = SideFiles(path, data)
    edits: list[Edit] = [without_zipmap, gather_before_transpose]
    if decoder:
        edits = [side_files.leave_in_file, *edits, *decoder]
    try:
        for edit in edits:
            editor = GraphEditor(changed)
            notes += edit(editor) or ()
            changed = _join(path, editor.pieces()) if editor.changed else changed
        pieces = side_files.fold(changed)
        separate = separate and bool(decoder or (side_files.used and SEPARATE_WEIGHTS in data))
        most = min(MAX_FOLDED_BYTES, MAX_FOLDED_DECODER_BYTES) if separate else MAX_FOLDED_BYTES
        if not fold and (side_files.used or decoder) and sum(map(size_of, pieces)) > most:
            pieces, weights = side_files.lay_out(changed)
    except BadMessage:
        return data, {}, ()
    if not side_files.used:
        return _join(path, pieces) if decoder else changed, weights, notes
    names = [repr(name) for name in sorted(side_files.used)]
    more = f" and {len(names) - _SHOWN_FILES} more files" if len(names) > _SHOWN_FILES else ""
    size = max((offset + source.size for source, offset in weights.items()), default=0)
    check_weights(f"The model {path}", size)
    if not weights:
        return _join(path, pieces), weights, notes
    how = f"({size / 2**20:,.0f} MiB) travel beside the model and count in its memory limit"
    note = f"the weights in {', '.join(names[:_SHOWN_FILES])}{more} {how}"
    return _join(path, pieces), weights, (Note(note, PACKING), *notes)


def read_file(path: Path) -> bytes:
    """Return the bytes of an ONNX file, or raise :class:`P2pfleetError`."""
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            raise _unreadable(path, "it is not a regular file")
        check_size(f"The model {path}", status.st_size)
        data = path.read_bytes()
    except OSError as error:
        raise _unreadable(path, error.strerror or str(error)) from error
    if data.startswith(_LFS_POINTER):
        raise usage_error(
            f"The model {path} is a Git LFS pointer, not the model itself.",
            "Run 'git lfs pull' in its repository.",
        )
    return data


def check_size(subject: str, size: int) -> None:
    """Raise :class:`P2pfleetError` if ``size`` bytes do not fit into one ONNX file."""
    if size > MAX_MODEL_BYTES:
        raise P2pfleetError(
            f"{subject} is {size / 2**30:.1f} GiB; the limit for an ONNX file is 2 GiB.",
            "Use a smaller model, or a quantised variant of it.",
        )


def check_weights(subject: str, size: int) -> None:
    """Raise :class:`P2pfleetError` if ``size`` bytes of weights are too many for a job."""
    if size > MAX_WEIGHTS_BYTES:
        raise P2pfleetError(
            f"{subject} has {size / 2**30:.1f} GiB of weights; the limit is "
            f"{MAX_WEIGHTS_BYTES // 2**30} GiB.",
            "Use a smaller model, or a quantised variant of it.",
        )


def _join(path: Path, pieces: list[Piece]) -> bytes:
    check_size(f"The model {path} with its weights", sum(map(size_of, pieces)))
    joined = io.BytesIO()
    for piece in pieces:
        if isinstance(piece, FileRange):
            copy_range(piece, joined)
        else:
            joined.write(piece)
    return joined.getvalue()


def copy_range(source: FileRange, target: io.BytesIO) -> None:
    """Append a range of a side file to ``target``, or raise :class:`P2pfleetError`."""
    left = source.size
    try:
        with source.path.open("rb") as file:
            file.seek(source.offset)
            while left and (chunk := file.read(min(left, _CHUNK_BYTES))):
                left -= target.write(chunk)
    except OSError as error:
        raise _unreadable(source.path, error.strerror or str(error)) from error
    if left:
        raise _unreadable(source.path, "it changed while it was read")


def _unreadable(path: Path, reason: str) -> P2pfleetError:
    return usage_error(f"The model {path} cannot be read: {reason}.", "Check the path.")
