"""Fold external tensor data into a model, or lay it out as the model's weights.

Whatever is read is published, and the model chooses the paths. So a side file must be a regular,
visible file in the model's folder, and either come from the same hub repository or be recognisable
as this model's weights (:meth:`SideFiles._why_foreign`).
"""

import mimetypes
import os
import re
import stat
from collections.abc import Callable, Collection
from functools import cache, cached_property
from pathlib import Path, PurePosixPath, PureWindowsPath

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.models.editor import GRAPH_INITIALIZER, GraphEditor
from p2pfleet.models.protobuf import (
    BadMessage,
    Document,
    Field,
    FileRange,
    Piece,
    integer,
    nested,
    text,
)

# Every external tensor has this entry, so messages without it are skipped unread.
_MARKER = text(1, "location")

# For each message of onnx.proto, the fields that can lead to a tensor.
_CHILDREN: dict[str, dict[int, str]] = {
    "model": {7: "graph", 25: "function"},
    "graph": {1: "node", 5: "tensor", 15: "sparse"},
    "function": {7: "node", 11: "attribute"},
    "node": {5: "attribute"},
    "attribute": {5: "tensor", 6: "graph", 10: "tensor", 11: "graph", 22: "sparse", 23: "sparse"},
    "sparse": {1: "tensor", 2: "tensor"},
}
_RAW_DATA, _EXTERNAL_DATA, _DATA_LOCATION = 9, 13, 14
_MAX_DEPTH = 64
_SHOWN_CHARS = 120
_OWN_FILE = "/model"
_DATA_SUFFIXES = (
    ".arrow .db .dcm .dta .duckdb .feather .h5 .hdf5 .joblib .kdbx .key .mat .npy .npz .onnx .p12 "
    ".parquet .pickle .pkl .pt .pth .ckpt .gguf .rdata .rds .safetensors .sav .sqlite .sqlite3 .zst"
)
_TEXT = re.compile(r"(?s)(?=.*\n)[^\x00-\x08\x0e-\x1f\ufffd]{32,}\ufffd?")
"""The start of a file in UTF-8, which may end within a character."""

# What the sandbox admits (protocol/weights.md).
LOCATION = "weights"
_ALIGNMENT = 64
_MIN_TENSOR_BYTES = 4096
_MAIN_INITIALIZER_DEPTH = 2

_Entries = dict[str, str]
_Content = Callable[[_Entries, int], list[Piece]]
"""Gives the fields that hold the data of an external tensor at a depth of nesting."""
Weights = dict[FileRange, int]
"""Ranges of side files and their offsets in a model's weights, in ascending order."""


class SideFiles:
    """The side files of the model at ``path``, which holds ``data``; ``used`` collects them."""

    def __init__(self, path: Path, data: bytes) -> None:
        self._path, self._data = path, data
        self._folder = Path(os.path.realpath(path.parent))
        self._roots = (self._folder, *_hub_blobs(self._folder))
        self._own: dict[str, FileRange] = {}
        self.used: dict[str, FileRange] = {}

    def fold(self, data: bytes) -> list[Piece]:
        """Return the model with each external tensor replaced by a range of its file.

        No side file is read yet, so the caller can check the total size first.

        Raises:
            P2pfleetError: A side file is missing, too short or not allowed.
            BadMessage: ``data`` is not a protobuf message.
        """
        if _MARKER not in data:
            return [data]
        return _rewrite(Document(data).root(), "model", lambda entries, _: self._folded(entries), 0)

    def lay_out(self, data: bytes) -> tuple[list[Piece], Weights]:
        """Fold in all but the main graph's large initialisers, which become the weights."""
        weights: Weights = {}
        end = 0

        def content(entries: _Entries, depth: int) -> list[Piece]:
            nonlocal end
            source = self._range(entries)
            if depth != _MAIN_INITIALIZER_DEPTH or source.size < _MIN_TENSOR_BYTES:
                return self._folded(entries)
            if source not in weights:
                weights[source] = end + -end % _ALIGNMENT
                end = weights[source] + source.size
            return _reference(LOCATION, weights[source], source.size)

        return _rewrite(Document(data).root(), "model", content, 0), weights

    def leave_in_file(self, editor: GraphEditor) -> None:
        """Replace the large initialisers that the model's file holds by references into it."""
        self._own = {_OWN_FILE: FileRange(self._path, 0, editor.model.stop)}
        for tensor in editor.each(GRAPH_INITIALIZER):
            if (raw := _large_data(tensor)) is not None:
                fields = _with_data(tensor, _reference(_OWN_FILE, raw.start, raw.stop - raw.start))
                editor.changes[tensor.head] = nested(GRAPH_INITIALIZER, *fields)

    def _folded(self, entries: _Entries) -> list[Piece]:
        return nested(_RAW_DATA, self._range(entries))

    def _range(self, entries: _Entries) -> FileRange:
        location = entries["location"]
        if location not in self.used and location not in self._own:
            self.used[location] = self._find(location)
        file = self._own.get(location) or self.used[location]
        offset = self._number(entries, "offset", 0)
        length = self._number(entries, "length", max(0, file.size - offset))
        if offset + length > file.size:
            raise self._error(
                location,
                f"has {file.size:,} bytes where the model needs {offset + length:,}",
                "Download or export the model again: the file is incomplete or from another model.",
            )
        return FileRange(file.path, offset, length)

    def _number(self, entries: _Entries, key: str, default: int) -> int:
        value = entries.get(key, str(default))
        if not (value.isascii() and value.isdigit() and len(value) <= 20):
            raise self._error(
                entries["location"],
                f"is given an invalid {key}, {value[:_SHOWN_CHARS]!r}",
                "Download or export the model again.",
            )
        return int(value)

    def _find(self, location: str) -> FileRange:
        real = Path(os.path.realpath(self._folder / location)) if is_inside(location) else None
        if real is None or not any(_is_visible_in(real, root) for root in self._roots):
            raise self._error(
                location,
                "is hidden or outside the model's folder",
                "It was not read, because it would be sent to volunteers. If you trust the model, "
                "save it again with its weights in a plain file beside it.",
            )
        try:
            status = real.stat()
        except OSError as error:
            raise self._error(
                location,
                f"cannot be read: {error.strerror or error}",
                f"Put it in {self._path.parent}, under that name.",
            ) from None
        if not stat.S_ISREG(status.st_mode):
            raise self._error(location, "is not a regular file", "Export the model again.")
        file, from_hub = FileRange(real, 0, status.st_size), len(self._roots) > 1
        if not from_hub and (problem := self._why_foreign(location, file, status.st_nlink)):
            raise self._error(
                location,
                problem,
                "Nothing was sent to volunteers. If that file is this model's weights, load the "
                "model with onnx.load() and save it with onnx.save(model, 'model.onnx', "
                "save_as_external_data=True, location='model.onnx.data') in a new folder.",
            )
        return file

    def _why_foreign(self, location: str, file: FileRange, links: int) -> str:
        """Say why a file may not be this model's weights; empty if it is.

        Exporters name their files freely, often after a tensor. But the last tensor ends where its
        file does, and a stranger does not know the length of a file that was here before.
        """
        name = file.path.name
        named_after = re.fullmatch(r"(?i)(.+\.onnx)[._]data(_\d+)?", name)
        is_own = named_after is not None and named_after[1] == self._path.name
        if is_own and links == 1:  # an unpacked archive can give an older file a second name
            return ""
        if named_after and not is_own and file.path.with_name(named_after[1]).exists():
            return f"belongs to the model {named_after[1]}"
        if file.path.suffix.lower() in _document_suffixes() or _is_text(file.path):
            return "is a document or another kind of data"
        # A tensor without a length takes the rest, and admission compares that with its shape.
        ends = [
            self._number(one, "offset", 0) + self._number(one, "length", 0)
            for one in self._tensors.get(location, ())
            if "length" in one
        ]
        if name != LOCATION and max(ends, default=file.size) < file.size:
            return "holds more than the model's tensors"
        return ""

    @cached_property
    def _tensors(self) -> dict[str, list[_Entries]]:
        return _external_tensors(self._data)  # before any edit has dropped one

    def _error(self, location: str, problem: str, advice: str) -> P2pfleetError:
        return usage_error(
            f"The model {self._path} keeps weights in the external file "
            f"{location[:_SHOWN_CHARS]!r}, which {problem}.",
            advice,
        )


def set_aside(editor: GraphEditor, kept: Collection[str]) -> list[bytes | memoryview]:
    """Move the large initialisers, except ``kept``, to the side file ``LOCATION``; return that."""
    weights: list[bytes | memoryview] = []
    end = 0
    for name, tensor in editor.initializers.items():
        if name not in kept and (raw := _large_data(tensor)) is not None:
            offset, size = end + -end % _ALIGNMENT, raw.stop - raw.start
            weights += bytes(offset - end), raw.document.view[raw.start : raw.stop]
            fields = _with_data(tensor, _reference(LOCATION, offset, size))
            editor.changes[tensor.head] = nested(GRAPH_INITIALIZER, *fields)
            end = offset + size
    return weights


def _large_data(tensor: Field) -> Field | None:
    raw = list(tensor.each(_RAW_DATA))
    is_large = len(raw) == 1 and raw[0].stop - raw[0].start >= _MIN_TENSOR_BYTES
    return raw[0] if is_large and not any(tensor.each(_EXTERNAL_DATA)) else None


def side_file_names(data: bytes) -> list[str]:
    """Return the side files that a model names, sorted; none if it cannot be parsed."""
    return sorted(_external_tensors(data))


def _external_tensors(data: bytes) -> dict[str, list[_Entries]]:
    found: dict[str, list[_Entries]] = {}

    def collect(entries: _Entries, _depth: int) -> list[Piece]:
        found.setdefault(entries["location"], []).append(entries)
        return []

    try:
        _rewrite(Document(data).root(), "model", collect, 0)
    except BadMessage:
        return {}
    return found


@cache
def _document_suffixes() -> set[str]:
    """Return the suffixes of known types, without single letters, in which tensors' names end."""
    table = mimetypes.MimeTypes()
    known = {*table.types_map[True], *table.types_map[False], *table.encodings_map}
    return {one for one in known if len(one) > 2 and one != ".bin"} | {*_DATA_SUFFIXES.split()}


def _is_text(path: Path) -> bool:
    with os_errors_explained(path), path.open("rb") as file:
        return _TEXT.fullmatch(file.read(4096).decode(errors="replace")) is not None


def is_inside(location: str) -> bool:
    """Tell whether a relative path stays within its folder and names nothing hidden."""
    return location.isprintable() and all(
        not path.anchor and path.parts and not any(part.startswith(".") for part in path.parts)
        for path in (PurePosixPath(location), PureWindowsPath(location))
    )


def _is_visible_in(path: Path, root: Path) -> bool:
    return path.is_relative_to(root) and is_inside(path.relative_to(root).as_posix())


def _hub_blobs(folder: Path) -> tuple[Path, ...]:
    """Return where the links of a snapshot in the hub's cache lead: two stores of blobs."""
    for parent in folder.parents:
        if parent.name == "snapshots" and parent.parent.name.startswith("models--"):
            return parent.parent / "blobs", parent.parent.parent / "blobs"
    return ()


def _rewrite(message: Field, kind: str, content: _Content, depth: int) -> list[Piece]:
    if depth > _MAX_DEPTH:
        raise BadMessage("messages are nested too deeply")
    if kind == "tensor":
        return _tensor(message, content, depth)
    view, copied = message.document.view, message.start
    pieces: list[Piece] = []
    for field in message.fields():
        child = _CHILDREN[kind].get(field.number)
        if child is not None and field.contains(_MARKER):
            pieces.append(view[copied : field.head])
            pieces += nested(field.number, *_rewrite(field, child, content, depth + 1))
            copied = field.stop
    return [*pieces, view[copied : message.stop]]


def _tensor(tensor: Field, content: _Content, depth: int) -> list[Piece]:
    entries = {entry.text(1): entry.text(2) for entry in tensor.each(_EXTERNAL_DATA)}
    external = any(field.value == 1 for field in tensor.each(_DATA_LOCATION))
    if not external or "location" not in entries:
        return [tensor.document.view[tensor.start : tensor.stop]]
    return _with_data(tensor, content(entries, depth))


def _with_data(tensor: Field, data: list[Piece]) -> list[Piece]:
    replaced = (_RAW_DATA, _EXTERNAL_DATA, _DATA_LOCATION)
    return [*(field.whole() for field in tensor.fields() if field.number not in replaced), *data]


def _reference(location: str, offset: int, length: int) -> list[Piece]:
    fields: list[Piece] = []
    for key, value in {"location": location, "offset": offset, "length": length}.items():
        fields += nested(_EXTERNAL_DATA, text(1, key), text(2, str(value)))
    return [*fields, integer(_DATA_LOCATION, 1)]
