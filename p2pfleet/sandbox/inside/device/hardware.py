"""Find the devices of PyTorch, and move values to one of them and back."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Tensor

from ..generation.layout import Array
from ..units import EngineFault, ModelError, fault_of

VERSION = str(torch.__version__)
_TENSOR_CORES = 7, 0
"""The compute capability from which NVIDIA's cards have them."""

_T = TypeVar("_T")


def find_devices(wanted: str) -> tuple[list[tuple[str, str]], str]:
    """Return the name and a description of each ``wanted`` device, or why there is none."""
    kind, _, number = wanted.partition(":")
    if kind == "cpu":
        return [(kind, "the processor")], ""
    if kind == "cuda" and not (torch.version.cuda or torch.version.hip):
        return [], f"PyTorch {VERSION} was built without CUDA"
    module, found, problem = getattr(torch, kind), [], ""
    describe = getattr(module, "get_device_name", lambda _: "the system's GPU")
    # Each must run a kernel: the count includes cards that are too old, and unusable MIG slices.
    for at in [int(number)] if number else range(module.device_count() or 1):
        try:
            torch.ones(1, device=f"{kind}:{at}").item()
            found.append((f"{kind}:{at}", describe(at)))
        except Exception as error:
            problem = f"PyTorch cannot use {wanted}: {str(error).splitlines()[0].split('. ')[0]}"
    return found, "" if found else problem


@contextmanager
def reporting_faults() -> Iterator[None]:
    """End the child after any failure but a refusal, or one unit's unknown token or position."""
    try:
        yield
    except (IndexError, ModelError):
        raise
    except Exception as error:
        fault = fault_of(error)
        reason = "its memory is exhausted" if fault.kind == "memory" else fault.reason
        raise EngineFault(fault.kind, reason) from None


class Device:
    """One device. No other code moves values to it or waits for it.

    Attributes:
        has_graphs: Whether :meth:`capture` works.
        has_tensor_cores: Whether :meth:`half_product` does.
    """

    def __init__(self, name: str) -> None:
        self._device = torch.device(name)
        self.has_graphs = self._device.type == "cuda" and not torch.version.hip
        self.has_tensor_cores = False
        if self.has_graphs:
            torch.cuda.set_stream(torch.cuda.Stream(self._device))  # the default cannot be captured
            self.has_tensor_cores = "dtype" in torch.ops.aten.mm.overloads() and (
                torch.cuda.get_device_capability() >= _TENSOR_CORES
            )

    def upload(self, array: Array) -> Tensor:
        """Return a copy on the device. CUDA reads the array at once, and queues the transfer."""
        queued = self._device.type == "cuda"
        found = torch.from_numpy(array).contiguous()
        return found.to(self._device, non_blocking=queued, copy=True)

    def download(self, tensor: Tensor) -> Array:
        """Wait for the device, and return a value on the host."""
        found: Array = tensor.cpu().numpy()
        return found

    def zeros(self, shape: Sequence[int], dtype: torch.dtype = torch.float32) -> Tensor:
        """Return a new tensor."""
        return torch.zeros(tuple(shape), dtype=dtype, device=self._device)

    def half_product(self, x: Tensor, weights: Tensor) -> Tensor:
        """Multiply float16 operands into float32. ``weights`` has a row for each output."""
        return torch.mm(x, weights.T, out_dtype=torch.float32)

    def capture(self, launch: Callable[[], _T], pool: Any) -> tuple[Any, _T]:
        """Record the kernels of ``launch`` without running them; return the graph and results."""
        graph = torch.cuda.CUDAGraph()
        graph.capture_begin(pool=pool)
        results = launch()
        graph.capture_end()
        return graph, results

    def free_bytes(self, job_bytes: int) -> int:
        """Return its free memory. Without memory of its own, a device gets the job's."""
        if self._device.type != "cuda":
            return job_bytes
        free = int(torch.cuda.mem_get_info(self._device)[0])
        is_shared = torch.cuda.get_device_properties(self._device).is_integrated
        return min(free, job_bytes) if is_shared else free


class Checksum(NamedTuple):
    """For each token of one product: both sums, and the lengths of its result and its input."""

    found: Tensor
    expected: Tensor
    result: Tensor
    input: Tensor
    gain: float


class Placement:
    """Puts operands where an operator computes, during one call of the model.

    Attributes:
        checksums: Those of the products so far.
        made: The function, the arguments and the result of each :meth:`once`, in their order.
        passed: The id of each array that was moved or passed to :meth:`once`, in order.
        read: By id, the other arrays that operators on the device have got, such as shapes.
    """

    def __init__(self, move: Callable[[Array], Tensor], kept: dict[int, Tensor | None]) -> None:
        """``kept`` has the id of each constant, and its copy once that has been needed."""
        self.checksums: list[Checksum] = []
        self.made: dict[Hashable, tuple[Callable[..., Any], tuple[object, ...], Any]] = {}
        self.passed: list[int] = []
        self.read: dict[int, Array] = {}
        self._move, self._kept = move, kept

    def __call__(self, value: Array | Tensor) -> Tensor:
        """Return ``value`` as a tensor. No array is moved twice."""
        if not isinstance(value, np.ndarray):
            return value
        if id(value) not in self._kept:
            return self.once(self._move, value)
        if self._kept[id(value)] is None:
            self._kept[id(value)] = self._move(value)
        return self._kept[id(value)]

    def once(self, make: Callable[..., _T], *arguments: object) -> _T:
        """Return ``make(*arguments)``, which all layers with the same arguments share."""
        key = make, *(one if isinstance(one, int | tuple) else (id(one),) for one in arguments)
        self.passed += map(id, arguments)
        if key not in self.made:  # with its arguments, since a freed array's id would be reused
            self.made[key] = make, arguments, make(*arguments)
        found: _T = self.made[key][2]
        return found

    def run(self, operator: Callable[..., _T], *values: object) -> _T:
        """Run an operator on the device, and note which arrays have decided its kernels."""
        before = len(self.passed)
        found = operator(self, *values)
        for one in values:
            is_variable = isinstance(one, np.ndarray) and id(one) not in self._kept
            if is_variable and id(one) not in self.passed[before:]:
                self.read[id(one)] = one  # type: ignore[assignment]
        return found
