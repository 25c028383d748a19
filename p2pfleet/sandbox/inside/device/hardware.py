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
    """One device. No other code moves values to it or waits for it."""

    def __init__(self, name: str) -> None:
        self._device = torch.device(name)

    def upload(self, array: Array) -> Tensor:
        """Return a copy on the device. CUDA reads the array at once, and queues the transfer."""
        queued = self._device.type == "cuda"
        found = torch.from_numpy(array).contiguous()
        return found.to(self._device, non_blocking=queued, copy=True)

    def download(self, tensor: Tensor) -> Array:
        """Wait for the device, and return a value on the host."""
        found: Array = tensor.cpu().numpy()
        return found

    def zeros(self, shape: Sequence[int]) -> Tensor:
        """Return a new float32 tensor."""
        return torch.zeros(tuple(shape), device=self._device)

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
    """

    def __init__(self, move: Callable[[Array], Tensor], kept: dict[int, Tensor | None]) -> None:
        """``kept`` has the id of each constant, and its copy once that has been needed."""
        self.checksums: list[Checksum] = []
        self._made: dict[Hashable, tuple[object, Any]] = {}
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
        if key not in self._made:
            self._made[key] = arguments, make(*arguments)  # a freed array's id would be reused
        found: _T = self._made[key][1]
        return found
