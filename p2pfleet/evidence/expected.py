"""Decide which outputs the items of an own job must have.

Names and types come from the model. Models may declare shapes wrongly, so a shape is required only
if settled outputs confirm it.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import Cid, Digest
from p2pfleet.core.wire.batches import Item
from p2pfleet.evidence.screening import Expected, fits
from p2pfleet.models.cache import cached
from p2pfleet.ports.sandbox import TensorSpec
from p2pfleet.sandbox.declared_outputs import declared_outputs, free_input_axes
from p2pfleet.sandbox.inside.bundle import BadBundle, BundleReader

GENERATED = (TensorSpec("tokens", "int32", (None,)), TensorSpec("sketch", "float32", ()))
MASKED = (*GENERATED, TensorSpec("probabilities", "float32", (None,)))
SAMPLE_UNITS = 5
_SAMPLE_ITEMS = 16
_TASK_OUTPUTS = ("embedding", "scores")

Settled = Iterable[tuple[int, Digest]]


class ExpectedOutputs:
    """Finds the outputs that one job's items must have. Thread-safe; its methods block.

    Args:
        read_model: Returns the ONNX file.
        settled: Returns the settled units in the store, with their digests.
        read_items: Returns the items of such a unit.
        model: The file's hash, under which its outputs are cached.
    """

    def __init__(
        self,
        read_model: Callable[[], bytes],
        settled: Callable[[], Settled],
        read_items: Callable[[int, Digest], list[Item]],
        model: Cid,
    ) -> None:
        self._read, self._model = lambda: _credible(read_model()), model
        self._settled = settled
        self._read_items = read_items
        self._lock = threading.Lock()
        self._declared: Expected | None = None
        self._sampled: set[int] = set()
        self._layouts: list[Expected] = []

    def get(self, known: Settled) -> Expected:
        """Return what is expected now. ``known`` are settled units that may not be stored yet.

        Without any, the store is not searched for more.
        """
        with self._lock:
            if self._declared is None:
                self._declared = ()
                with suppress(KeyError, P2pfleetError):  # a recalled job may lack its model
                    self._declared = cached("outputs", self._model, self._read, stored=Expected)
            wanted = not self._declared or any(spec.shape for spec in self._declared)
            if wanted and len(self._sampled) < SAMPLE_UNITS and (known := list(known)):
                self._sample(known)
                if len(self._sampled) < SAMPLE_UNITS:
                    self._sample(self._settled())
            return tuple(map(self._confirmed, self._declared)) or self._most_common()

    def _sample(self, units: Settled) -> None:
        for unit, digest in units:
            if len(self._sampled) == SAMPLE_UNITS:
                return
            if unit not in self._sampled:
                with suppress(KeyError, P2pfleetError):
                    self._layouts += _layouts(self._read_items(unit, digest)[:_SAMPLE_ITEMS])
                    self._sampled.add(unit)

    def _confirmed(self, spec: TensorSpec) -> TensorSpec:
        shapes = [one.shape for layout in self._layouts for one in layout if one.name == spec.name]
        fitting = sum(fits(tuple(axis or 0 for axis in shape), spec.shape) for shape in shapes)
        return spec if shapes and 2 * fitting >= len(shapes) else replace(spec, shape=())

    def _most_common(self) -> Expected:
        """Return the names and types of most sampled items, if there is a majority."""
        counts = Counter(tuple(replace(one, shape=()) for one in each) for each in self._layouts)
        return next((one for one, count in counts.items() if 2 * count > counts.total()), ())


def _credible(model: bytes) -> Expected:
    """Return a model's outputs, without the shapes that may only fit the example of its export."""
    free, found = free_input_axes(model), []
    for output in declared_outputs(model):
        if output.dtype is None:
            return ()
        spec = TensorSpec(output.name, output.dtype, output.shape or ())
        credible = spec.shape.count(None) >= free or _is_row_per_item(spec)
        found.append(spec if credible else replace(spec, shape=()))
    return tuple(found)


def _is_row_per_item(spec: TensorSpec) -> bool:
    return spec.name in _TASK_OUTPUTS and len(spec.shape) == 2 and spec.shape[0] is None


def _layouts(items: Iterable[Item]) -> Iterator[Expected]:
    reader = BundleReader()
    for item in items:
        if isinstance(item, bytes):
            with suppress(BadBundle):
                yield tuple(TensorSpec(*entry[:3]) for entry in reader.read(memoryview(item)))
