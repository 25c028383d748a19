"""Write a decoder with its weights in float32, int8 or int4, one matrix at a time.

Activations stay in float32, so every processor gives the same logits up to rounding. The
converter's environment also imports this module, so it imports nothing of p2pfleet.
"""

import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, cached_property
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
from onnx import TensorProto, helper, numpy_helper

Array = np.ndarray[Any, Any]

BLOCK = 32
"""At int4, this many weights of a row share a scale and a zero point."""
CHUNK_ROWS = 32
"""Rows that are rounded together; they fit into the processor's cache."""
TILE_WEIGHTS = 2**18
"""An int8 matrix becomes float32 in tiles of about this size, which suit the L2 cache."""
MODEL_TILES, MATRIX_TILES = 12_000, 256
"""Tiles grow where there would be more. Volunteers limit a graph's nodes, and each tile of a tied
output layer slows the look-up of embeddings."""
HEAD_INPUT = "p2pfleet/head_input"
"""The value that an output layer reads if it is tiled or scaled; a prepared model slices it."""
DATA_FILE = "model.onnx.data"
MOST_UNROUNDED = 0.05
"""The largest share of the weights that may stay in float32 in a model of int8 or int4."""

_RANGES = (1.1, 1.04, 0.99, 0.94, 0.87)
"""The shares of a block's range that are tried. A smaller one clips, and has finer steps."""
_DAMPING = 0.1
"""This share of the median importance is added to each, for inputs that calibration left idle."""
_SPLIT_OPSET = 13
"""From this opset on, ``Split`` takes computed sizes."""
_DEQUANTISE_OPSET = 10
_ZERO = 128
"""The zero point of 8-bit weights. They are unsigned, because WebGPU cannot gather signed bytes."""
_SPAN_MAX, _ALIASED = {"int4": 3072, "int8": 1408}, 512
"""Products of wider inputs overflow the L2 cache. If the width is a multiple of the second number,
the rows of the input evict each other from the L1 cache. Either costs a third of the speed."""
_STRIP = 32
"""The kernel for AVX-512 computes so many columns at once."""
_INLINE_BYTES, _ALIGNMENT, _CHUNK_BYTES = 1024, 64, 2**24
_CONTRIB = "com.microsoft"
_AFTER_HEAD = ("Cast", "Identity", "Div", "Mul", "Tanh")
"""Some models scale or cap their logits."""


class Unsuitable(Exception):
    """The model has no weights that can be rounded; the message says why."""


class Rounding:
    """Rounds the rows of matrices, each by itself: splitting or stacking them changes nothing."""

    def __init__(self, precision: str) -> None:
        self.precision = precision
        self._searched: dict[tuple[int, bytes], tuple[Array, ...]] = {}
        self._importance: dict[tuple[int, bytes], Array] = {}

    def calibrate(self, rows: Array, inputs: Array) -> None:
        """Weight the int4 errors of ``rows`` by the mean squares of sample ``inputs``.

        Call this before any rounding. Rows are recognised by their values, because exporters
        rename, stack and split matrices.
        """
        means = np.square(inputs.reshape(-1, rows.shape[1]), dtype=np.float64).mean(0) + 1e-30
        means /= means.mean()
        importance = (means + _DAMPING * np.median(means) + 1e-6).astype(np.float32)
        self._importance.update(dict.fromkeys(_row_keys(rows), importance))

    def applies(self, rows: Array) -> bool:
        """Whether a matrix with one row for each output is rounded."""
        return self.precision != "float32" and rows.ndim == 2 and rows.shape[1] % BLOCK == 0

    def of_product(self, shape: Sequence[int], vocabulary: int) -> Rounding:
        """Return the rounding of a product. The output layer, which errs most, keeps 8 bits.

        So do gates with few outputs, such as the decay of a state, whose errors accumulate.
        """
        outputs, width = shape
        is_fine = outputs == vocabulary or outputs < min(64, width / 16)
        return Rounding("int8") if self.precision == "int4" and is_fine else self

    def memory(self, sizes: Sequence[int]) -> float:
        """Return the least memory for rounding matrices of ``sizes``. int4 keeps its results."""
        return {"int8": 2 * max(sizes), "int4": 0.64 * sum(sizes)}.get(self.precision, 0)

    def parts(self, rows: Array) -> list[Array]:
        """Return the integers and the scales of ``rows``, and at int4 the zero points."""
        chunks = (self._parts(rows[at : at + CHUNK_ROWS]) for at in range(0, len(rows), CHUNK_ROWS))
        return [np.concatenate(part) for part in zip(*chunks, strict=True)]

    def values(self, rows: Array) -> Array:
        """Return the float32 values that the written model has in place of ``rows``."""
        if not self.applies(rows):
            return rows.astype(np.float32)
        codes, scales, *zeros = self.parts(rows)
        if zeros:
            steps = _unpacked(codes) - _unpacked(zeros[0])[:, : scales.shape[1], None]
            codes = steps.view(np.int8)
        found: Array = codes.astype(np.float32)
        if not zeros:
            found -= _ZERO
        found *= scales[..., None]
        return found.reshape(rows.shape)

    def _parts(self, rows: Array) -> tuple[Array, ...]:
        if self.precision == "int8":
            return _int8(rows.astype(np.float32))
        rows = np.ascontiguousarray(rows)
        key = len(rows), hashlib.sha256(rows.view(np.uint8).data).digest()
        if key not in self._searched:
            equal = np.ones(rows.shape[1], np.float32)
            importance = np.stack([self._importance.get(one, equal) for one in _row_keys(rows)])
            self._searched[key] = _int4(rows.astype(np.float32), importance)
        return self._searched[key]


def _row_keys(rows: Array) -> list[tuple[int, bytes]]:
    return [(rows.shape[1], start.tobytes()) for start in rows[:, :16].astype(np.float32)]


def is_tied(table: Array, rows: Array) -> bool:
    """Whether a product's ``rows`` have the values of the embedding ``table``."""
    if table.__array_interface__ == rows.__array_interface__:
        return True
    return table.shape == rows.shape and all(map(np.array_equal, table, rows, strict=True))


def _int8(rows: Array) -> tuple[Array, ...]:
    scales = np.maximum(np.abs(rows).max(1), 1e-30) / 127
    return (np.rint(rows / scales[:, None]) + _ZERO).astype(np.uint8), scales


def _int4(rows: Array, importance: Array) -> tuple[Array, ...]:
    """Round to the best of a few grids for each block, with its weighted least-squares scale."""
    # numpy is slow along a short axis.
    weights, importance = (one.reshape(-1, BLOCK).T.copy() for one in (rows, importance))
    weighted = weights * importance
    low, high = np.minimum(weights.min(0), 0), np.maximum(weights.max(0), 0)
    step = np.maximum(high - low, 1e-30) / 15
    zero = np.rint(-low / step)

    def rounded(step: Array) -> Array:
        steps: Array = weights * (1 / step)
        np.maximum(np.rint(steps, out=steps), -zero, out=steps)
        return np.minimum(steps, 15 - zero, out=steps)  # type: ignore[no-any-return]

    best, scale = np.zeros_like(step), step
    for share in _RANGES:
        steps = rounded(step * share)
        product = np.einsum("ij,ij->j", steps, weighted)
        norm = np.einsum("ij,ij->j", np.square(steps, out=steps), importance)
        fitted = product / np.maximum(norm, 1e-30)
        explained = product * fitted
        scale, best = np.where(explained > best, fitted, scale), np.maximum(explained, best)
    codes = (rounded(scale) + zero).astype(np.uint8)
    packed = (codes[::2] | codes[1::2] << 4).T.copy().reshape(len(rows), -1, BLOCK // 2)
    zeros = np.pad(zero.astype(np.uint8).reshape(len(rows), -1), ((0, 0), (0, packed.shape[1] % 2)))
    return packed, scale.reshape(len(rows), -1), zeros[:, ::2] | zeros[:, 1::2] << 4


def _unpacked(packed: Array) -> Array:
    wide = packed.astype("<u2")
    spread: Array = (wide | wide << 4) & 0x0F0F
    return spread.view(np.uint8)


def spans(width: int, precision: str) -> list[slice]:
    """Cut a product's inputs into ranges of a fast width, each starting at an even block."""
    count, step = -(-width // _SPAN_MAX[precision]), 2 * BLOCK  # two zero points share a byte
    while True:
        even = -(-width // (count * step)) * step
        for size in range(even, even + 3 * step, step):
            if size % _ALIASED and (width % size or size) % _ALIASED:
                return [slice(at, min(width, at + size)) for at in range(0, width, size)]
        count += 1


def mapped(model: Any, locate: Callable[[str, int], tuple[Path, int]]) -> dict[str, Array]:
    """Map a model's external initialisers. ``locate`` gives a location's file and offset."""
    whole, found = cache(lambda path: np.asarray(np.memmap(path, mode="r"))), {}
    for tensor in model.graph.initializer:
        if entries := {entry.key: entry.value for entry in tensor.external_data}:
            path, offset = locate(entries["location"], int(entries.get("offset", 0)))
            dtype = helper.tensor_dtype_to_np_dtype(tensor.data_type)
            found[tensor.name] = np.ndarray(tuple(tensor.dims), dtype, whole(path), offset)
    return found


def write_model(
    model: Any,
    arrays: Mapping[str, Array],
    rounding: Rounding,
    folder: Path,
    progress: Callable[[float], None] = lambda share: None,
) -> None:
    """Write ``model`` into ``folder``, with the weights of its products and its embedding rounded.

    Args:
        model: An ONNX model, which is changed.
        arrays: The values of its external initialisers, in any layout and type.
        rounding: The precision.
        folder: Gets model.onnx and ``DATA_FILE``.
        progress: Called with the share of the nodes that are done.

    Raises:
        Unsuitable: No product can be rounded.
    """
    graph = model.graph
    with (folder / DATA_FILE).open("wb") as file:
        writer = _Writer(model, arrays, rounding, file)
        for at, node in enumerate(graph.node):
            progress(at / len(graph.node))
            writer.add(node)
        if rounding.precision != "float32" and not writer.products:
            raise Unsuitable(f"it has no float32 weight matrix whose width is divisible by {BLOCK}")
        writer.finish()
    if rounding.precision == "int4" and all(one.domain != _CONTRIB for one in model.opset_import):
        model.opset_import.append(helper.make_opsetid(_CONTRIB, 1))
    model.ir_version = max(model.ir_version, 4)  # before it, each initialiser had to be an input
    (folder / "model.onnx").write_bytes(model.SerializeToString())


class _Tiles(NamedTuple):
    """The tensors of an int8 matrix. Each of ``codes`` but the last is ``width`` by ``size``."""

    codes: list[str]
    scales: str
    width: int
    size: int


class _Writer:
    """Builds the new nodes and initialisers of a graph, and appends their data to ``file``."""

    def __init__(
        self, model: Any, arrays: Mapping[str, Array], rounding: Rounding, file: BinaryIO
    ) -> None:
        graph = model.graph
        self._graph, self._arrays, self._rounding, self._file = graph, arrays, rounding, file
        self._nodes: list[Any] = []
        self._early: set[str] = set()
        self._tensors: list[Any] = []
        self._matrices = {
            one.name: arrays[one.name] if one.name in arrays else numpy_helper.to_array(one)
            for one in graph.initializer
            if len(one.dims) == 2 and one.data_type == TensorProto.FLOAT
        }
        tiled = sum(one.size for one in self._matrices.values()) * (rounding.precision == "int8")
        self._tile_weights = max(TILE_WEIGHTS, tiled // MODEL_TILES)
        for node in graph.node:
            is_swap = node.op_type == "Transpose" and _given(node).get("perm", [1, 0]) == [1, 0]
            if is_swap and node.input[0] in self._matrices:
                self._matrices[node.output[0]] = self._matrices[node.input[0]].T
        self._opset = max(
            (one.version for one in model.opset_import if one.domain in ("", "ai.onnx")), default=0
        )
        self._tied: dict[str, _Tiles] = {}
        self._tokens, self._vocabulary = {"input_ids"}, 0
        self._logits = "logits"
        constants = {one.name for one in graph.initializer if len(one.dims) < 2}
        constants |= {node.output[0] for node in graph.node if node.op_type == "Constant"}
        for node in reversed(graph.node):
            is_elementwise = node.op_type in _AFTER_HEAD and constants.issuperset(node.input[1:])
            if is_elementwise and self._logits in node.output:
                self._logits = node.input[0]
        self._numbers = itertools.count()
        self.products = 0

    def add(self, node: Any) -> None:
        """Take over the graph's next node, or nodes that compute it from rounded weights."""
        op, inputs = "" if node.domain else node.op_type, list(node.input)
        given, first = _given(node), self._matrices.get(inputs[0]) if inputs else None
        if op in ("Reshape", "Cast", "Identity", "Where") and inputs[op == "Where"] in self._tokens:
            self._tokens.add(node.output[0])
        elif op == "Gather" and first is not None and inputs[1] in self._tokens:
            self._vocabulary = self._vocabulary or first.shape[given.get("axis", 0)]
            if not given.get("axis") and self._rounding.applies(first):
                return self._look_up(first, inputs[1], node.output[0])
            is_swapped = given.get("axis") == 1 and inputs[1] == "input_ids"
            if is_swapped and self._rounding.applies(first.T):
                self._look_up(first.T, inputs[1], rows := self._name())
                self._node("Transpose", [rows], node.output[0], perm=[2, 0, 1])
                return None
        elif (weights := self._rows(node)) is not None:
            bias = inputs[2] if len(inputs) > 2 else ""
            product = self._name() if bias else node.output[0]
            self._multiply(inputs[0], weights, product, self._tied.get(node.output[0]))
            if bias:
                self._node("Add", [product, bias], node.output[0])
            return None
        elif op == "MatMul" and node.output[0] == self._logits != "logits":
            node.input[0] = self._head_input(inputs[0])
        return self._nodes.append(node)

    def _head_input(self, value: str) -> str:
        return value if value == HEAD_INPUT else self._node("Identity", [value], HEAD_INPUT)

    def finish(self) -> None:
        """Put the new nodes into the graph, and store the old tensors that they still read."""
        graph = self._graph
        read = {*reads(self._nodes), *(one.name for one in graph.output)}
        unread = self._matrices.keys() - read
        nodes = [node for node in self._nodes if unread.isdisjoint(node.output)]
        unread |= self._matrices.keys() - {*reads(nodes), *(one.name for one in graph.output)}
        for tensor in graph.initializer:
            if tensor.name in self._arrays and tensor.name not in unread:
                dtype = helper.tensor_dtype_to_np_dtype(tensor.data_type)
                self._tensor(self._arrays[tensor.name], tensor.name, dtype)
            elif tensor.name not in unread:
                self._tensors.append(tensor)
        # onnxruntime visits a node's later inputs first, so it would expand a tile of every layer
        # at the start of a call. First in the file, each is expanded just before its product.
        nodes.sort(key=lambda node: self._early.isdisjoint(node.output))
        fields = {"node": nodes, "initializer": self._tensors}
        for field in ("input", "value_info"):
            fields[field] = [one for one in getattr(graph, field) if one.name not in unread]
        for field, items in fields.items():
            graph.ClearField(field)
            getattr(graph, field).extend(items)

    def _rows(self, node: Any) -> Array | None:
        """Return the weights of a product that is rounded, with one row for each output."""
        is_product = not node.domain and node.op_type in ("MatMul", "Gemm")
        if not is_product or (matrix := self._matrices.get(node.input[1])) is None:
            return None
        given = _given(node)
        rows = matrix if given.get("transB") else matrix.T
        is_plain = given.get("alpha", 1) == given.get("beta", 1) == 1 and not given.get("transA")
        return rows if is_plain and self._rounding.applies(rows) else None

    def _multiply(self, value: str, rows: Array, output: str, tiles: _Tiles | None) -> None:
        self.products += 1
        count, width = rows.shape
        rounding = self._rounding.of_product(rows.shape, self._vocabulary)
        is_whole = count == self._vocabulary or output == self._logits or self._opset < _SPLIT_OPSET
        ranges = [slice(0, width)] if is_whole else spans(width, rounding.precision)
        if rounding.precision == "int4":
            self._multiply_int4(value, rounding.parts(rows), ranges, output)
            return
        # MatMulNBits computes with 8 bits in float32 too, but at a tenth of this speed.
        if output == self._logits:
            value = self._head_input(value)
        each = [tiles] if tiles else self._tiles(rows, ranges)
        parts, columns = self._split(value, ranges), []
        for codes in zip(*(one.codes for one in each), strict=True):
            start = len(self._nodes)
            floats = list(map(self._floats, codes))
            self._early.update(node.output[0] for node in self._nodes[start:])
            # These few columns are summed while they are in the cache.
            pairs = zip(parts, floats, strict=True)
            columns.append(self._sum([self._node("MatMul", pair) for pair in pairs]))
        self._node("Mul", [self._node("Concat", columns, axis=-1), each[0].scales], output)

    def _sum(self, terms: list[str], output: str = "") -> str:
        """Add in pairs, because WebGPU has no Sum. A single term keeps its name."""
        *rest, last = terms
        return self._node("Add", [self._sum(rest), last], output) if rest else last

    def _floats(self, codes: str) -> str:
        """Expand 8-bit ``codes`` to float32, without their scales."""
        if self._opset < _DEQUANTISE_OPSET:
            unsigned = self._node("Cast", [codes], to=TensorProto.FLOAT)
            return self._node("Sub", [unsigned, self._tensor(np.array(_ZERO, np.float32))])
        return self._node("DequantizeLinear", [codes, *self._scale_and_zero])

    @cached_property
    def _scale_and_zero(self) -> tuple[str, str]:
        """A scale of 1 that is computed from the input, and the zero point.

        With a constant scale, onnxruntime can fuse DequantizeLinear and MatMul into a product that
        rounds its activations.
        """
        size = self._node("Size", ["input_ids"])
        positive = self._node("Cast", [size], to=TensorProto.FLOAT)
        one = self._node("Sign", [positive])
        self._early |= {size, positive, one}
        return one, self._tensor(np.array(_ZERO, np.uint8))

    def _multiply_int4(
        self, value: str, parts: list[Array], ranges: list[slice], output: str
    ) -> None:
        (codes, scales, zeros), terms = parts, []
        for part, span in zip(self._split(value, ranges), ranges, strict=True):
            start, stop = span.start // BLOCK, span.stop // BLOCK
            own = codes[:, start:stop], scales[:, start:stop], zeros[:, start // 2 : -(-stop // 2)]
            sizes = {"K": span.stop - span.start, "N": len(codes), "bits": 4, "block_size": BLOCK}
            inputs, to = [part, *map(self._tensor, own)], "" if ranges[1:] else output
            terms.append(self._node("MatMulNBits", inputs, to, _CONTRIB, accuracy_level=1, **sizes))
        self._sum(terms, output)

    def _split(self, value: str, ranges: list[slice]) -> list[str]:
        if len(ranges) == 1:
            return [value]
        sizes = self._tensor(np.array([one.stop - one.start for one in ranges], np.int64))
        return self._outputs("Split", [value, sizes], len(ranges), axis=-1)

    def _tiles(self, rows: Array, ranges: list[slice]) -> list[_Tiles]:
        codes, scales = Rounding("int8").parts(rows)
        found, stored = [], self._tensor(scales)
        count, widest = codes[:, ranges[0]].shape
        size = _STRIP * max(1, round(self._tile_weights / widest / _STRIP))
        size = max(size, _STRIP * -(-count // (_STRIP * MATRIX_TILES)))
        for span in ranges:
            names = [self._tensor(codes[at : at + size, span].T) for at in range(0, count, size)]
            found.append(_Tiles(names, stored, codes[:, span].shape[1], size))
        return found

    def _look_up_in_tiles(self, tiles: _Tiles, tokens: str, output: str) -> None:
        """Read embeddings from the output layer. Each tile is asked only for its own tokens."""
        node = self._node

        def integers(values: Any) -> str:
            return self._tensor(np.array(values, np.int64))

        def cut(value: str, start: int, stop: int) -> str:
            return node("Slice", [value, integers([start]), integers([stop])])

        count = len(tiles.codes)
        flat = node("Reshape", [node("Cast", [tokens], to=TensorProto.INT64), integers([-1])])
        # Each tile's first token is added, because WebGPU's operators fail on empty tensors.
        asked = node("Concat", [integers(np.arange(count) * tiles.size), flat], axis=0)
        ascending, _, places = self._outputs("Unique", [asked], 3)
        bounds = node("Concat", [cut(places, 0, count), node("Shape", [ascending])], axis=0)
        sizes = node("Sub", [cut(bounds, 1, count + 1), cut(bounds, 0, count)])
        inside = node("Mod", [ascending, integers(tiles.size)])
        columns = self._outputs("Split", [inside, sizes], count)
        parts = [node("Gather", pair, axis=1) for pair in zip(tiles.codes, columns, strict=True)]
        codes = node("Concat", [self._floats(part) for part in parts], axis=1)
        values = node("Mul", [codes, node("Gather", [tiles.scales, ascending])])
        order = cut(places, count, 2**63 - 1)
        rows = node("Gather", [node("Transpose", [values], perm=[1, 0]), order])
        # The work of all later nodes is counted from this shape, so it must not depend on values.
        shape = node("Concat", [node("Shape", [tokens]), integers([tiles.width])], axis=0)
        node("Reshape", [rows, shape], output)

    def _look_up(self, rows: Array, tokens: str, output: str) -> None:
        for node in self._graph.node if self._opset >= _SPLIT_OPSET else ():
            if (head := self._rows(node)) is not None and is_tied(rows, head):
                self._tied[node.output[0]] = tiles = self._tiles(rows, [slice(None)])[0]
                self._look_up_in_tiles(tiles, tokens, output)
                return
        codes, scales, *zeros = self._rounding.parts(rows)
        if not zeros:
            found = self._floats(self._node("Gather", [self._tensor(codes), tokens]))
            factors = self._node("Gather", [self._tensor(scales[:, None]), tokens])
            self._node("Mul", [found, factors], output)
            return
        if is_odd := scales.shape[1] % 2:  # WebGPU wants a block for each half byte of zero points
            codes, scales = (np.concatenate([one, one[:, :1]], 1) for one in (codes, scales))
        table, *rest = map(self._tensor, (codes.reshape(len(rows), -1), scales, *zeros))
        sizes = {"bits": 4, "block_size": BLOCK, "gather_axis": 0, "quantize_axis": 1}
        to = "" if is_odd else output
        found = self._node("GatherBlockQuantized", [table, tokens, *rest], to, _CONTRIB, **sizes)
        if is_odd:
            columns = self._tensor(np.arange(rows.shape[1], dtype=np.int32))
            self._node("Gather", [found, columns], output, axis=-1)

    def _name(self) -> str:
        return f"p2pfleet/q{next(self._numbers)}"

    def _node(
        self, op: str, inputs: Sequence[str], output: str = "", domain: str = "", **given: Any
    ) -> str:
        output = output or self._name()
        self._nodes.append(helper.make_node(op, inputs, [output], domain=domain or None, **given))
        return output

    def _outputs(self, op: str, inputs: Sequence[str], count: int, **given: Any) -> list[str]:
        outputs = [self._name() for _ in range(count)]
        self._nodes.append(helper.make_node(op, inputs, outputs, **given))
        return outputs

    def _tensor(self, array: Array, name: str = "", dtype: Any = None) -> str:
        name, dtype = name or self._name(), np.dtype(dtype or array.dtype)
        size = array.size * dtype.itemsize
        if size < _INLINE_BYTES:
            self._tensors.append(numpy_helper.from_array(array.astype(dtype), name))
            return name
        self._file.write(bytes(-self._file.tell() % _ALIGNMENT))
        kind = helper.np_dtype_to_tensor_dtype(dtype)
        tensor = TensorProto(name=name, dims=array.shape, data_type=kind)
        tensor.data_location = TensorProto.EXTERNAL
        for key, value in (
            ("location", DATA_FILE),
            ("offset", self._file.tell()),
            ("length", size),
        ):
            tensor.external_data.add(key=key, value=str(value))
        step = max(1, len(array) * _CHUNK_BYTES // size)
        for at in range(0, len(array), step):
            self._file.write(np.ascontiguousarray(array[at : at + step], dtype).tobytes())
        self._tensors.append(tensor)
        return name


def _given(node: Any) -> dict[str, Any]:
    return {one.name: helper.get_attribute_value(one) for one in node.attribute}


def reads(nodes: Iterable[Any]) -> Iterator[str]:
    """Yield the values that ``nodes`` read, in their subgraphs too."""
    for node in nodes:
        yield from node.input
        for attribute in node.attribute:
            yield from reads(attribute.g.node)
