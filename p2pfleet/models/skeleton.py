"""Set a model's large tensors aside while its graph is edited, and put them back without a copy.

Parsing and serialising them with ``onnx`` would take several times the model's size in memory.
"""

import hashlib
import secrets
from collections.abc import Callable, Iterable
from typing import cast

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.wire.weights_range import MIN_WEIGHTS_BYTES, trailer
from p2pfleet.models.editor import GRAPH_INITIALIZER, RAW_DATA, GraphEditor
from p2pfleet.models.protobuf import BadMessage, Field, Piece, nested, size_of

_MIN_TENSOR_BYTES = 2**14

Buffers = list[bytes | memoryview]
"""The bytes of a file, in order."""


class Skeleton:
    """A model whose large initialisers have a placeholder instead of their raw data.

    :meth:`fill` frees those tensors. A further call gets the model again from ``reread``.

    Attributes:
        data: That model. A malformed one keeps its bytes.
    """

    def __init__(self, model: bytes, reread: Callable[[], bytes]) -> None:
        self._reread, self._mark = reread, secrets.token_bytes(16)
        self._aside: dict[bytes, memoryview] | None
        self.data, self._aside = self._split(model)

    def _split(self, model: bytes) -> tuple[bytes, dict[bytes, memoryview]]:
        aside: dict[bytes, memoryview] = {}
        try:
            editor = GraphEditor(model)
            for tensor in editor.each(GRAPH_INITIALIZER):
                raw = list(tensor.each(RAW_DATA))
                if len(raw) == 1 and len(content := _content(raw[0])) >= _MIN_TENSOR_BYTES:
                    placeholder = b"%b%d" % (self._mark, len(aside))
                    aside[placeholder] = content
                    editor.changes[tensor.head] = _with_content(tensor, raw[0], placeholder)
            return b"".join(_buffers(editor.pieces())) if aside else model, aside
        except BadMessage:
            return model, {}

    def fill(self, edited: bytes, initializers: int) -> Buffers:
        """Put the tensors back into the first ``initializers`` of the ``edited`` skeleton.

        Unless they are small, a trailer names them as the model's weights. A volunteer that has
        them from another model then downloads only the rest. They must be adjacent, as onnx writes
        them.

        Raises:
            BadMessage: The edited skeleton has too many fields.
            P2pfleetError: The model had to be read again, and has another graph now.
        """
        aside, self._aside = self._aside, None
        if aside is None:
            data, aside = self._split(self._reread())
            if data != self.data:
                raise P2pfleetError("the model has changed while it was read.", "Try again.")
        try:
            editor = GraphEditor(edited)
        except BadMessage:
            if aside:
                raise
            return [edited]  # the sandbox explains it
        tensors, weights = editor.each(GRAPH_INITIALIZER)[:initializers], list[Piece]()
        for tensor in tensors:
            for raw in tensor.each(RAW_DATA) if aside else ():
                if content := aside.get(bytes(_content(raw))):
                    editor.changes[tensor.head] = _with_content(tensor, raw, content)
            weights += editor.changes.get(tensor.head, [tensor.whole()])
        assert len(editor.changes) == len(aside)
        model, length = _buffers(editor.pieces()), sum(map(size_of, weights))
        if length >= MIN_WEIGHTS_BYTES:
            stop = sum(map(len, model)) - (len(edited) - tensors[-1].stop)
            model.append(trailer(sha256_of(_buffers(weights)), stop - length, length))
        return model


def sha256_of(buffers: Iterable[bytes | memoryview]) -> bytes:
    """Return the SHA-256 of the joined ``buffers``."""
    digest = hashlib.sha256()
    for buffer in buffers:
        digest.update(buffer)
    return digest.digest()


def _content(field: Field) -> memoryview:
    return field.document.view[field.start : field.stop]


def _with_content(tensor: Field, raw: Field, content: Piece) -> list[Piece]:
    view = tensor.document.view
    before, after = view[tensor.start : raw.head], view[raw.stop : tensor.stop]
    return nested(GRAPH_INITIALIZER, before, *nested(RAW_DATA, content), after)


def _buffers(pieces: list[Piece]) -> Buffers:
    """Narrow the type: no piece here is a range of a file."""
    return cast("Buffers", pieces)
