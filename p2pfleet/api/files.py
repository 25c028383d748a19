"""Temporary files through which a client passes models and inputs to its node.

The node may be another process, so it reads them from disk when it publishes the job.
"""

from __future__ import annotations

import os
import secrets
import shutil
import threading
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.lib import format as npy

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.models import ModelSource, hub_spec, read_model, resolve_model
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.publishing.records.term_groups import MAX_NAME_CHARS
from p2pfleet.tables.inputs import Array


@runtime_checkable
class ModelProto(Protocol):
    """An ``onnx.ModelProto``, without a need for the ``onnx`` package."""

    def SerializeToString(self) -> bytes:
        """The bytes of an ONNX file."""
        ...


Model = str | os.PathLike[str] | bytes | ModelProto
"""An ONNX file, a model folder, ``"hf:org/name"``, ONNX bytes, or an ``onnx.ModelProto``."""

Arrays = Mapping[str, Array]
"""One unit's inputs by the names that the model gives them."""


class Files:
    """A folder for models and inputs on their way to the node, and for results on their way back;
    ``close`` removes it."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self._in_use = ExitStack()
        self._folder = self._in_use.enter_context(scratch_folder(data_dir))
        # Bytes know their own hash once it was asked for, so a model is looked at only once.
        self._models: dict[bytes, Path] = {}
        self._downloaded: dict[str, ModelSource] = {}
        self._lock = threading.Lock()

    def close(self) -> None:
        """Remove everything."""
        self._in_use.close()

    def model(self, model: Model) -> Path:
        """Return the ONNX file of ``model``, after downloading or writing it if necessary.

        Raises:
            P2pfleetError: It is no model, or cannot be downloaded.
        """
        if isinstance(model, str | os.PathLike):
            return self._source(os.fsdecode(model)).onnx
        data = model if isinstance(model, bytes) else _serialized(model)
        if not data:
            raise usage_error("the model is empty.", "Export it again.")
        with self._lock:
            path = self._models.get(data)
            if path is None:
                path = self._new() / "model.onnx"
                path.write_bytes(data)
                self._models[data] = path
        return path

    def model_name(self, model: Model) -> str | None:
        """Return a job name for a model that ``model`` has found, or ``None`` if it has none."""
        if not isinstance(model, str | os.PathLike):
            return None
        name = self._source(os.fsdecode(model)).name
        return (
            "".join(char if char.isprintable() else "_" for char in name)[:MAX_NAME_CHARS] or None
        )

    def _source(self, spec: str) -> ModelSource:
        # Every submit() names its model, and must not ask the hub again.
        source = self._downloaded.get(spec) or resolve_model(spec, progress=True)
        if hub_spec(spec):
            self._downloaded[spec] = source
        return source

    def nameless(self, error: P2pfleetError) -> P2pfleetError:
        """Return ``error`` without the temporary folders in its paths: the user never saw them."""
        message, advice = error.message, error.advice
        for folder in self._folder.iterdir():
            message, advice = (text.replace(f"{folder}{os.sep}", "") for text in (message, advice))
        return P2pfleetError(message, advice, error.code)

    @contextmanager
    def folder(self) -> Iterator[Path]:
        """An empty folder, for as long as the block runs."""
        folder = self._new()
        try:
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def _new(self) -> Path:
        folder = self._folder / secrets.token_hex(6)
        folder.mkdir()
        return folder


def write_arrays(path: Path, arrays: Arrays) -> None:
    """A ``.npz`` file. Unlike ``numpy.savez`` it takes arrays of any name, and never pickles."""
    with zipfile.ZipFile(path, "w") as archive:
        for name, given in arrays.items():
            array = np.asanyarray(given)
            if array.dtype.hasobject:
                raise usage_error(
                    f"input {name!r} contains Python objects, which models do not accept.",
                    "Convert it to a numeric array with np.asarray(..., dtype=...).",
                )
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                npy.write_array(member, array, allow_pickle=False)


def named(given: Arrays | Array, signature: ModelSignature) -> Arrays:
    """The inputs of one unit by name; a single array is that of a model with one input."""
    if type(given) is not np.ndarray and isinstance(given, Mapping):
        return given
    if len(signature.inputs) == 1:
        return {signature.inputs[0].name: given}
    names = ", ".join(repr(spec.name) for spec in signature.inputs)
    raise usage_error(
        f"a unit is a single {type(given).__name__}, but the model has {len(signature.inputs)} "
        "inputs.",
        f"Pass a dictionary with the keys {names}.",
    )


def model_bytes(model: Model) -> bytes:
    """Return the self-contained ONNX file, or raise :class:`P2pfleetError` if it is no model."""
    if isinstance(model, str | os.PathLike):
        return read_model(resolve_model(model, progress=True).onnx)[0]
    return model if isinstance(model, bytes) else _serialized(model)


def _serialized(model: Any) -> bytes:
    if not isinstance(model, ModelProto):
        raise usage_error(
            f"unsupported model type {type(model).__name__}.",
            "Pass the path of an ONNX file, its bytes, or an onnx.ModelProto.",
        )
    try:
        return model.SerializeToString()
    except Exception as error:  # protobuf's own classes, which we do not know
        raise usage_error(
            f"the model cannot be written as one ONNX file: {str(error)[:200]}.",
            "ONNX files are limited to 2 GiB; use a smaller model.",
        ) from error
