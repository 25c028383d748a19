"""Find what onnxruntime would compute otherwise than a file says (``protocol/comparison.md``).

The rules describe the graph optimisers of onnxruntime 1.32.0. Where the graph does not show
whether one applies, they assume that it does.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Literal, NamedTuple

from .onnx_graph import Graph, Node, OnnxModel
from .onnx_tensor import Tensor
from .products import DYNAMIC, HANDING_ON, INT8, MAX_HOPS, SIDES, UINT8, may_be
from .protobuf import Wire
from .quantisation import quantises
from .scope import Scope, Site

FLOAT_PRODUCTS, UNFUSED = "float_products", "unfused"
MODE_KEYS = {mode: f"p2pfleet.{mode}" for mode in (UNFUSED, FLOAT_PRODUCTS)}
"""The metadata keys that choose a model's mode, in order of precedence. Each mode is a need."""

_DEQUANTISE = "DequantizeLinear"
_MATRIX_PRODUCTS = ("MatMul", "Gemm")
_PRODUCTS = (*_MATRIX_PRODUCTS, "Conv", "ConvTranspose")
_REMOVABLE = HANDING_ON | {"Cast", "CastLike"}
_NEUTRAL = ("Add", "Sub", "Mul", "Div")
"""Removed if their other operand is a single 0 or 1."""
_UNCONVERTED_OPSET = 21
"""From this opset on, ``x64quantprecision`` overlooks QLinearMatMul."""

Conversion = Literal["always", "on overflow", "never"]
"""When a session has ``x64quantprecision``, which converts int8 weights to uint8."""


class SignedWeights(NamedTuple):
    """The positions of int8 weights and of their zero point among a node's inputs."""

    site: Site
    codes: int
    zero: int

    @property
    def names(self) -> list[tuple[Scope, bytes]]:
        """The constants that ``x64quantprecision`` replaces."""
        found = filter(None, map(self.site.input, (self.codes, self.zero)))
        return [(self.site.scope, name) for name in found]


def declared_mode(model: OnnxModel) -> str:
    """Return the mode that a model's metadata chooses; empty for the default."""
    return next((mode for mode, key in MODE_KEYS.items() if key.encode() in model.metadata), "")


def conversion_of(wire: Wire, model: OnnxModel) -> Conversion:
    """Decide on a model's int8 weights. Stored jobs without a mode must keep their results."""
    mode = declared_mode(model)
    if not quantises(model):
        return "never" if mode else "always"
    found = Arithmetic(wire, model)
    if mode == UNFUSED:
        return "on overflow" if found.mixed_signs else "never"
    return "on overflow" if found.ignores_signs() else "always"


class Arithmetic:
    """The analysis of one model.

    Attributes:
        mode: The mode that it requires; empty if the default is right.
        mixed_signs: The int8 weights that operators on integers multiply by uint8.
        overflowing: Those of them that onnxruntime leaves to overflow.
        unconverted: Those, and the ones whose conversion to uint8 stops the model from loading.
    """

    def __init__(self, wire: Wire, model: OnnxModel) -> None:
        graphs = model.graph, *(function.body for function in model.functions)
        self._sites = sites = [site for graph in graphs for site in _sites(wire, graph, None)]
        unpacking = [site for site in sites if site.node.op == _DEQUANTISE]
        self._signed = [site for site in unpacking if may_be(INT8, site, 0, 2)]
        stored = [SignedWeights(site, 0, 2) for site in self._signed if _is_constant(site, 0)]
        integer = [one for site in sites for one in _integer_weights(site)]
        self.mixed_signs = [one for one in integer if _has_unsigned_input(one.site)]

        self._opset = model.opset
        self._uses = Counter(name for one in (*stored, *integer) for name in one.names)
        stays_signed = any(map(self._must_stay_signed, integer))
        self.overflowing = list(filter(self._is_overlooked, self.mixed_signs))
        self.unconverted = [
            one
            for one in self.mixed_signs
            if stays_signed or self._is_shared(one) or self._is_overlooked(one)
        ]
        self.mode = self._required_mode(wire, model, stored, bool(unpacking), stays_signed)

    def _is_shared(self, one: SignedWeights) -> bool:
        """onnxruntime can convert a tensor only once."""
        return any(self._uses[name] > 1 for name in one.names)

    def _is_overlooked(self, one: SignedWeights) -> bool:
        return one.site.node.op == "QLinearMatMul" and self._opset >= _UNCONVERTED_OPSET

    def _must_stay_signed(self, one: SignedWeights) -> bool:
        """Whether the conversion would stop a product of int8 by these weights from loading."""
        if _has_unsigned_input(one.site) or self._is_overlooked(one):
            return False
        return self._is_shared(one) or one.site.node.op in ("QGemm", "QLinearConv", "QLinearMatMul")

    def _required_mode(
        self, wire: Wire, model: OnnxModel, stored: list[SignedWeights], unpacks: bool,
        stays_signed: bool,
    ) -> str:  # fmt: skip
        # onnxruntime copies a DequantizeLinear for each reader.
        readers = Counter(wire.copy(*span) for site in self._sites for span in site.node.inputs)
        readers.update(value.name for value in model.graph.outputs)
        products = [site for site in self._sites if unpacks and site.node.op in _PRODUCTS]
        modes = set(map(_mode_of_product, products))
        for one in stored:
            if _lacks_zeros(one.site) or self._is_shared(one) or readers[one.site.output(0)] > 1:
                modes.add(FLOAT_PRODUCTS)
        if stays_signed or (unpacks and model.functions):
            modes.add(UNFUSED)
        # That mode leaves int8 as it is, so it must not let onnxruntime make integer products.
        if FLOAT_PRODUCTS in modes and (
            quantises(model) or any(_dequantiser(site, 0) for site in products)
        ):
            modes.add(UNFUSED)
        return next((mode for mode in MODE_KEYS if mode in modes), "")

    def ignores_signs(self) -> bool:
        """Whether converting its int8 weights to uint8 changes no result, barring overflow.

        Integer sums are exact, but the types decide which operators onnxruntime fuses.
        """
        fused = {
            id(right.node)
            for site in self._sites
            if site.node.op in _PRODUCTS
            and _dequantiser(site, 0, hops=1)
            and (right := _dequantiser(site, 1, hops=1))
            and right.input(2)  # the conversion adds one, and only then is a Gemm fused
        }
        signed = {id(site.node) for site in self._signed}
        is_sound = not (self.mode or self.unconverted)
        return is_sound and signed <= fused and bool(signed or self.mixed_signs)


def _sites(wire: Wire, graph: Graph, outer: Scope | None) -> Iterator[Site]:
    scope = Scope(wire, graph, outer)
    for node in graph.nodes:
        yield scope.site(node)
        for given in node.attributes.values():
            for inner in given.graphs:
                yield from _sites(wire, inner, scope)


def _integer_weights(site: Site) -> Iterator[SignedWeights]:
    op = site.node.op
    for codes, zero in SIDES[op][1:] if op in SIDES else DYNAMIC.get(op, ()):
        if may_be(INT8, site, codes, zero) and _is_constant(site, codes):
            yield SignedWeights(site, codes, zero)


def _lacks_zeros(site: Site) -> bool:
    return not site.input(2) and not _has_one_scale(site)


def _has_unsigned_input(site: Site) -> bool:
    return site.node.op in DYNAMIC or may_be(UINT8, site, *SIDES[site.node.op][0])


def _mode_of_product(site: Site) -> str:
    op, left, right = site.node.op, _dequantiser(site, 0), _dequantiser(site, 1)
    if right is None:  # onnxruntime rounds float weights between rounded activations
        is_rounded = left and (source := _maker(left, 0)) and source.node.op == "QuantizeLinear"
        return UNFUSED if is_rounded and _is_constant(site, 1) else ""
    is_direct = _dequantiser(site, 1, hops=1) is not None
    is_stored = all(_is_constant(right, index) for index in range(3))
    made = (right.scope.maker(right.input(index)) for index in range(3))
    is_outer = is_stored and any(found and found[0] is not right.scope for found in made)
    is_transposed = bool(_integer(site, b"transB", 0))
    if left is not None:
        # Integer products take any list of scales for those of the outputs.
        axis = 0 if op == "Conv" or is_transposed else 1
        by_output = is_direct and _scale_axis(right) == axis
        if is_outer or not (_has_one_scale(left) and (_has_one_scale(right) or by_output)):
            return UNFUSED
        if _dequantiser(site, 0, hops=1):
            return ""
    if op not in _MATRIX_PRODUCTS or not is_stored:
        return ""
    if is_direct and (is_transposed or _scale_axis(right) == 0):
        return ""
    return UNFUSED if is_outer else FLOAT_PRODUCTS


def _maker(site: Site, index: int) -> Site | None:
    scope, maker = site.scope.maker(site.input(index)) or (site.scope, None)
    return scope.site(maker) if isinstance(maker, Node) else None


def _dequantiser(site: Site, index: int, hops: int = MAX_HOPS) -> Site | None:
    """Return the DequantizeLinear that an input may come from, once the graph is optimised."""
    found = _maker(site, index)
    for _ in range(hops):
        if found is None or found.node.op == _DEQUANTISE:
            return found
        if found.node.op in _NEUTRAL and (_is_single(found, 0) or _is_single(found, 1)):
            found = _maker(found, int(_is_single(found, 0)))
        else:
            found = _maker(found, 0) if found.node.op in _REMOVABLE else None
    return None


def _is_constant(site: Site, index: int) -> bool:
    """Whether an input is absent, stored, or computed from stored tensors in a few steps."""
    pending = [(site, index)]
    for reader, place in pending:
        if (source := _maker(reader, place)) is not None:
            if len(pending) + len(source.node.inputs) > MAX_HOPS:
                return False
            pending += [(source, at) for at in range(len(source.node.inputs))]
        elif reader.input(place) and _tensor(reader, place) is None:
            return False
    return True


def _tensor(site: Site, index: int) -> Tensor | None:
    _, maker = site.scope.maker(site.input(index)) or (None, None)
    if isinstance(maker, Node) and maker.op == "Constant" and b"value" in maker.attributes:
        return next(iter(maker.attributes[b"value"].tensors), None)
    return maker if isinstance(maker, Tensor) else None


def _is_single(site: Site, index: int) -> bool:
    return (tensor := _tensor(site, index)) is not None and tensor.dims in ([], [1])


def _has_one_scale(site: Site) -> bool:
    source = _maker(site, 1)
    is_dynamic = source is not None and source.node.op == "DynamicQuantizeLinear"
    return is_dynamic or _is_single(site, 1) or _is_single(site, 2)


def _scale_axis(site: Site) -> int | None:
    """Return the axis that has a scale for each index, if the graph shows one."""
    codes, scales = _tensor(site, 0), _tensor(site, 1)
    if scales is None or _has_one_scale(site) or _integer(site, b"block_size", 0):
        return None
    axis = _integer(site, b"axis", 1)
    return axis + len(codes.dims) if axis < 0 and codes is not None else axis


def _integer(site: Site, name: bytes, default: int) -> int:
    given = site.node.attributes.get(name)
    return default if given is None else given.i or 0
