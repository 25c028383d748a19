"""Check a unit's input bundle against a model, and write its outputs. Needs no onnxruntime."""

from __future__ import annotations

import re
import time
from abc import ABC, abstractmethod
from typing import Any, NamedTuple

import numpy as np

from .bundle import ITEM_BYTES, BadBundle, BundleReader, Entry, bundle_head, tensor_head

_NUMPY_DTYPES = {name: np.dtype(name) for name in ITEM_BYTES}

_OUT_OF_MEMORY = re.compile(r"bad_alloc|bad allocation|failed to allocate|out of memory", re.I)


class ModelError(Exception):
    """The model or the bundle cannot be used; ``kind`` as in ``ExecutionFault``."""

    def __init__(self, kind: str, reason: str) -> None:
        super().__init__(reason)
        self.kind = kind
        self.reason = reason


class EngineFault(BaseException):
    """The engine is broken, so the child must end. The loop would retry after an Exception."""

    def __init__(self, kind: str, reason: str) -> None:
        super().__init__(reason)
        self.kind = kind
        self.reason = reason


class Spec(NamedTuple):
    """One input or output of the model; free axes are ``None``."""

    name: str
    dtype: str
    shape: tuple[int | None, ...]


class UnitModel(ABC):
    """A model that maps bundles to bundles. Its attributes are those of ``ModelSignature``."""

    inputs: tuple[Spec, ...]
    outputs: tuple[Spec, ...]
    needs: tuple[str, ...]
    quantised: bool

    def __init__(self) -> None:
        self._reader = BundleReader()
        self._checked: list[Entry] | None = None
        self._unranked = frozenset[str]()

    def clock_ns(self) -> int:
        """Read the clock by which units are charged."""
        return time.thread_time_ns()  # exact, unlike the process's; one thread computes

    def run(self, bundle: memoryview, limit: int) -> Result:
        """The outputs for the input ``bundle``; they must fit ``limit`` bytes once written."""
        feeds = self._feeds(bundle)
        try:
            return self.result(self._call(feeds), limit)
        except ModelError:
            raise
        except Exception as error:
            raise fault_of(error) from None

    def result(self, values: list[Any], limit: int) -> Result:
        """Return the outputs ``values``, which must fit ``limit`` bytes once written."""
        result = Result(self.outputs, values)
        if result.size > limit:
            raise ModelError(
                "output", f"the outputs take {result.size} bytes; the limit is {limit}"
            )
        return result

    def call_shapes(self, unit: list[Any]) -> list[Any]:
        """Return ``[name, dims]`` of the graph's inputs, given those of a unit's tensors."""
        return unit

    def _feeds(self, bundle: memoryview) -> dict[str, Any]:
        try:
            entries = self._reader.read(bundle)
            if entries is not self._checked:  # the reader repeats its list for a repeated layout
                _check_inputs(self._expected(entries), self._unranked, entries)
                self._checked = entries
            # Copied, because in the bundle the elements lie wherever the names end, unaligned.
            return {
                name: np.ndarray(shape, dtype, bundle, start).copy()
                for name, dtype, shape, start, _ in entries
            }
        except BadBundle as error:
            raise ModelError("input", f"not a canonical bundle: {error}") from None
        except ModelError:
            raise
        except Exception as error:
            raise fault_of(error) from None

    def _expected(self, entries: list[Entry]) -> tuple[Spec, ...]:
        return self.inputs

    @abstractmethod
    def _call(self, feeds: dict[str, Any]) -> list[Any]: ...


class Result:
    """The outputs of one run, ready to be written as a canonical bundle of ``size`` bytes."""

    def __init__(self, specs: tuple[Spec, ...], values: list[Any]) -> None:
        head = bundle_head(len(specs))
        self._parts: list[Any] = [head]
        self.size = len(head)
        for (name, dtype, _), value in zip(specs, values, strict=True):
            if not isinstance(value, np.ndarray) or value.dtype != _NUMPY_DTYPES[dtype]:
                raise ModelError("model", f"output {name!r} is not a tensor of {dtype}")
            try:
                head = tensor_head(name, dtype, value.shape)
            except BadBundle as error:
                raise ModelError("output", str(error)) from None
            self._parts += head, value.ravel()
            self.size += len(head) + value.nbytes

    def __bytes__(self) -> bytes:
        return b"".join(self._parts)

    def write(self, target: memoryview) -> None:
        """Write the bundle to the start of ``target``."""
        position = 0
        for part in self._parts:
            data = part if isinstance(part, bytes) else part.view(np.uint8).data
            target[position : position + len(data)] = data
            position += len(data)


def _check_inputs(specs: tuple[Spec, ...], unranked: frozenset[str], entries: list[Entry]) -> None:
    if len(entries) != len(specs):
        raise ModelError(
            "input",
            f"the bundle holds {len(entries)} tensors where the model takes {len(specs)}: "
            + ", ".join(repr(spec.name) for spec in specs),
        )
    for spec, entry in zip(specs, entries, strict=True):
        _check_input(spec, entry, ranked=spec.name not in unranked)


def _check_input(spec: Spec, entry: Entry, *, ranked: bool) -> None:
    if entry.name != spec.name:
        raise ModelError(
            "input", f"got tensor {entry.name!r} where the model takes input {spec.name!r}"
        )
    if entry.dtype != spec.dtype:
        raise ModelError(
            "input",
            f"input {spec.name!r} is given as {entry.dtype} where the model takes {spec.dtype}",
        )
    # onnxruntime shows a scalar and a tensor of undeclared rank alike, as no axes at all.
    if ranked and (
        len(spec.shape) != len(entry.shape)
        or any(want not in (None, have) for want, have in zip(spec.shape, entry.shape, strict=True))
    ):
        wanted = ", ".join("any" if dim is None else str(dim) for dim in spec.shape)
        raise ModelError(
            "input",
            f"input {spec.name!r} is given with shape {list(entry.shape)} where the model takes "
            f"[{wanted}]",
        )
    if entry.start == entry.stop:  # only an empty tensor can declare more than its bundle holds
        try:
            np.empty(entry.shape, entry.dtype)
        except ValueError:
            raise ModelError("input", f"input {spec.name!r} has an impossible shape") from None


def fault_of(error: Exception) -> ModelError:
    """Return the fault that stands for any other exception."""
    text = str(error) or type(error).__name__
    if isinstance(error, MemoryError) or _OUT_OF_MEMORY.search(text):
        return ModelError("memory", "the model needs more memory than its limit")
    return ModelError("model", text)
