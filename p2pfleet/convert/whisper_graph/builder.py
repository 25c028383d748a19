"""Build an ONNX graph with loops from Python expressions."""

from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import IO, Any

import numpy as np
from onnx import TensorProto, helper, numpy_helper

FLOAT, INT, BOOL = TensorProto.FLOAT, TensorProto.INT64, TensorProto.BOOL
_INLINE_BYTES = 1024

Array = np.ndarray[Any, Any]


class Builder:
    """Appends nodes, as in ``g.Add(x, 1)``. An input that is not a name becomes a constant."""

    def __init__(self, data: IO[bytes]) -> None:
        self.nodes: list[Any] = []
        self.constants: list[Any] = []
        self._data, self._names = data, (f"v{number}" for number in count())

    def __getattr__(self, operator: str) -> Callable[..., Any]:
        def add(*inputs: Any, outputs: int = 0, **attributes: Any) -> Any:
            given = [one if isinstance(one, str) else self.constant(one) for one in inputs]
            names = [next(self._names) for _ in range(outputs or 1)]
            self.nodes.append(helper.make_node(operator, given, names, **attributes))
            return names if outputs else names[0]

        return add

    def constant(self, value: Any) -> str:
        array, name = np.asarray(value), next(self._names)
        kind = {"f": np.float32, "i": np.int64, "b": np.bool_}[array.dtype.kind]
        array = array.astype(kind, order="C", copy=False)
        if array.nbytes <= _INLINE_BYTES:
            self.constants.append(numpy_helper.from_array(array, name))
            return name
        dtype = helper.np_dtype_to_tensor_dtype(array.dtype)
        tensor = TensorProto(name=name, dims=array.shape, data_type=dtype, data_location="EXTERNAL")
        place = Path(self._data.name).name, self._data.tell(), self._data.write(array.data)
        for key, entry in zip(("location", "offset", "length"), place, strict=True):
            tensor.external_data.add(key=key, value=str(entry))
        self.constants.append(tensor)
        return name

    def loop(
        self,
        most: Any,
        carried: Sequence[tuple[Any, int]],
        stacked: Sequence[int],
        body: Callable[..., Sequence[str]],
    ) -> list[str]:
        """Append a Loop over values and their types. Return their last values, then the stacks.

        ``body`` takes the iteration and the values. It returns whether to go on, the new values,
        and an entry for each stack.
        """

        def declared(names: Sequence[str], types: Sequence[int]) -> list[Any]:
            pairs = zip(names, types, strict=True)
            return [helper.make_tensor_value_info(name, kind, None) for name, kind in pairs]

        outer, self.nodes = self.nodes, []
        types = [kind for _, kind in carried]
        step, going, *values = (next(self._names) for _ in range(2 + len(types)))
        scalars = map(
            helper.make_tensor_value_info, (step, going), (INT, BOOL), ((), ()), strict=True
        )
        outputs = declared(body(step, *values), [BOOL, *types, *stacked])
        graph = helper.make_graph(self.nodes, step, [*scalars, *declared(values, types)], outputs)
        self.nodes = outer
        first = (value for value, _ in carried)
        return list(self.Loop(most, True, *first, body=graph, outputs=len(outputs) - 1))

    def filled(self, shape: Any, value: float) -> str:
        return str(self.Expand(value, shape))

    def some(self, flags: str) -> str:
        return str(self.Greater(self.ReduceMax(self.Cast(flags, to=INT), keepdims=0), 0))

    def ones(self, flags: str) -> str:
        return str(self.Cast(flags, to=INT))

    def total(self, flags: str, axis: int = -1) -> str:
        return str(self.ReduceSum(self.ones(flags), [axis], keepdims=0))

    def column(self, values: str) -> str:
        return str(self.Unsqueeze(values, [-1]))

    def within(self, values: str, start: Any, end: Any) -> str:
        return str(self.And(self.GreaterOrEqual(values, start), self.Less(values, end)))

    def stack(self, *values: Any) -> str:
        """Join values of one shape along a new last axis."""
        return str(self.Concat(*map(self.column, values), axis=-1))

    def unstack(self, values: str, count: int) -> list[str]:
        """Return the first ``count`` entries along the last axis."""
        return [self.Gather(values, at, axis=-1) for at in range(count)]
