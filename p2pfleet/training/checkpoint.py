"""Save and restore training state in a ``.safetensors`` file.

Parameters are stored under their own names, and the state needed to resume under the prefix
``fit.``. The file is replaced atomically and includes a hash of its contents.
"""

import hashlib
import io
import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.durable_file import replace_file
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.reading import Refused, explained, open_regular, read_rows
from p2pfleet.tables.inputs.safetensors_file import open_safetensors, write_safetensors
from p2pfleet.training.order import Order

OURS = "fit."
_HASH, _MODEL, _ORDER, _LOSSES = "fit.sha256", "fit.model", "fit.order", "fit.losses"
_OWN = frozenset((_HASH, _MODEL, _ORDER, _LOSSES))
_FORMAT = "fit.format"
FORMAT = 2
"""The version that is written. Format 1 is the same without the array ``fit.format``."""


@dataclass(frozen=True)
class State:
    """After ``len(losses)`` rounds: float32 ``parameters`` by name, and the optimizer's ``slots``
    by parameter and by name."""

    parameters: dict[str, Array]
    slots: dict[str, dict[str, Array]]
    losses: tuple[float, ...] = ()


@dataclass(frozen=True)
class Checkpoint:
    """The file ``path`` for the training of ``model`` (an ONNX file) on data in this ``order``."""

    path: Path
    model: bytes
    order: Order

    def save(self, state: State) -> None:
        """Write ``state``, durably; until that is done the file is what it was.

        Raises :class:`P2pfleetError`.
        """
        arrays = {
            _FORMAT: np.array([FORMAT], np.uint64),
            _MODEL: _sha256_of(self.model),
            _ORDER: np.array(self.order, np.uint64),
            _LOSSES: np.array(state.losses, np.float64),
            **state.parameters,
            **{
                f"{OURS}{slot}.{name}": array
                for name, kept in state.slots.items()
                for slot, array in kept.items()
            },
        }
        arrays[_HASH] = _hash(arrays)
        stream = io.BytesIO()
        write_safetensors(
            stream,
            {
                name: (array.dtype.name, array.shape, (_little_endian(array),))
                for name, array in arrays.items()
            },
        )
        try:
            replace_file(self.path, stream.getvalue())
        except OSError as error:
            raise P2pfleetError(
                f"the checkpoint {self.path} cannot be written: {error.strerror or error}.",
                "The previous checkpoint is intact. Free disk space and resume from it.",
            ) from error

    def load(self, parameters: Mapping[str, Array], slots: Collection[str]) -> State | None:
        """What was saved last, or ``None`` if nothing was. ``parameters`` have the shapes that are
        expected, and ``slots`` are those of the optimizer.

        Raises :class:`P2pfleetError` for a file that is damaged, has a newer format, or belongs to
        another training.
        """
        for name in parameters:
            if name.startswith(OURS):
                raise usage_error(
                    f"the parameter {name!r} cannot be saved in a checkpoint: the prefix {OURS!r} "
                    "is reserved.",
                    "Rename it in the train step.",
                )
        if not os.path.lexists(self.path):
            return None
        arrays = self._read()
        self._check_format(arrays.get(_FORMAT))
        if not _OWN.issubset(arrays):
            raise self._other("it contains no training state")
        if not np.array_equal(arrays.pop(_HASH), _hash(arrays)):
            raise self._damaged("its checksum does not match")
        arrays.pop(_FORMAT, None)
        if not np.array_equal(arrays.pop(_MODEL), _sha256_of(self.model)):
            raise self._other("it was made with another train step")
        order = Order(*map(int, arrays.pop(_ORDER)))
        if order != self.order:
            told = (f"{name}={value}" for name, value in order._asdict().items())
            raise self._other(f"its data were in another order ({', '.join(told)})")
        losses = tuple(map(float, arrays.pop(_LOSSES)))
        wanted = {f"{OURS}{slot}.{name}" for name in parameters for slot in slots}
        if set(arrays) != wanted | set(parameters):
            raise self._other("it was made with another optimizer")
        kept = {
            name: {slot: arrays[f"{OURS}{slot}.{name}"] for slot in slots} for name in parameters
        }
        return State({name: arrays[name] for name in parameters}, kept, losses)

    def _check_format(self, version: Array | None) -> None:
        """Runs before all other checks, which a newer format may define differently."""
        if version is None:
            return
        if version.dtype != np.uint64 or version.shape != (1,):
            raise self._damaged("its format version is not a number")
        if version[0] > FORMAT:
            raise P2pfleetError(
                f"the checkpoint {self.path} was written by a newer p2pfleet (it has format "
                f"{version[0]}; this p2pfleet reads formats up to {FORMAT}).",
                "Upgrade p2pfleet, or name another file.",
                ExitCode.DAMAGED,
            )

    def _read(self) -> dict[str, Array]:
        try:
            with open_regular(self.path) as stream, explained():
                size = os.fstat(stream.fileno()).st_size
                return read_rows(open_safetensors(stream, size), None, size)
        except Refused as refused:
            raise self._damaged(f"it {refused.clause}") from refused

    def _damaged(self, why: str) -> P2pfleetError:
        return P2pfleetError(
            f"the checkpoint {self.path} cannot be used: {why}.",
            "Delete it to start over, or restore a backup.",
            ExitCode.DAMAGED,
        )

    def _other(self, why: str) -> P2pfleetError:
        return usage_error(
            f"the checkpoint {self.path} does not match this training run: {why}.",
            "Use another file, or delete this one to start over.",
        )


def _little_endian(array: Array) -> bytes:
    return array.astype(array.dtype.newbyteorder("<"), copy=False).tobytes()


def _sha256_of(data: bytes) -> Array:
    return np.frombuffer(hashlib.sha256(data).digest(), np.uint8)


def _hash(arrays: Mapping[str, Array]) -> Array:
    """Over names, types, shapes and elements."""
    found = hashlib.sha256()
    for name in sorted(arrays):
        array = arrays[name]
        found.update(f"{name!r} {array.dtype.name} {array.shape}\n".encode())
        found.update(_little_endian(array))
    return np.frombuffer(found.digest(), np.uint8)
