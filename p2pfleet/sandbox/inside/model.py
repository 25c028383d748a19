"""Load a model into onnxruntime in the child, and run it."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np
import onnxruntime as ort

from .admission import Admitted, Refusal, admit, needs_of
from .admission.arithmetic import FLOAT_PRODUCTS, UNFUSED
from .admission.rules import BFLOAT16_REMEDY, STANDARD_REMEDY
from .admission.weights import LOCATION
from .bundle import ITEM_BYTES, MAX_NAME_CHARS, MAX_RANK, MAX_TENSORS
from .onnx_writer import Array, write_model
from .onnx_writer import node as new_node
from .units import ModelError, Spec, UnitModel, fault_of

SESSION_ENTRIES = {
    # On ARM, its kernels have given different results for one input from call to call.
    "mlas.disable_kleidiai": "1",
    "session.intra_op.allow_spinning": "0",
    "session.inter_op.allow_spinning": "0",
    # A constant subgraph of a few hundred bytes can otherwise unfold into gigabytes at load.
    "optimization.constant_folding_max_output_size_in_bytes": "1048576",
    "session.load_model_format": "ONNX",
}
MODE_ENTRIES = {
    # DequantizeLinear and MatMul become MatMulNBits, which by default rounds its activations.
    FLOAT_PRODUCTS: {"session.qdq_matmulnbits_accuracy_level": "1"},
    UNFUSED: {"session.disable_quant_qdq": "1"},
}
UNSIGNED_ENTRIES = {"session.x64quantprecision": "1"}
"""Converts int8 weights to uint8. That prevents overflow on x86, but leaves VNNI and AMX unused."""
THREADED_ENTRIES = {
    # Waking a thread for each operator is slow, so threads spin, but only while the model runs.
    "session.intra_op.allow_spinning": "1",
    "session.force_spinning_stop": "1",
    # Smaller shares of an operator, so that a slow or busy core delays the others less.
    "session.dynamic_block_base": "4",
}

_DTYPES = {
    "tensor(bool)": "bool", "tensor(int8)": "int8", "tensor(int16)": "int16",
    "tensor(int32)": "int32", "tensor(int64)": "int64", "tensor(uint8)": "uint8",
    "tensor(uint16)": "uint16", "tensor(uint32)": "uint32", "tensor(uint64)": "uint64",
    "tensor(float16)": "float16", "tensor(float)": "float32", "tensor(double)": "float64",
}  # fmt: skip

_NEW_IR = re.compile(r"Unsupported model IR version: (\d+), max supported IR version: (\d+)")
_NEW_OPSET = re.compile(
    r"Opset (\d+) is under development.*?support for domain (\S*) is till opset (\d+)", re.S
)
_NO_KERNEL = "Could not find an implementation for"
_CONVERTED_TWICE = "Attempt to replace the existing tensor"
_NO_OPERATOR = re.compile(
    r"No Op registered for .{1,100}|\S{1,100} is not a registered function/op"
)

_QUOTED_CHARS = 600
"""The longest quote from onnxruntime's message. It leaves room for a remedy."""

_global_threads = False


def use_global_threads(count: int) -> None:
    """Start one pool for all later sessions of this process, which then start no threads."""
    global _global_threads
    ort.set_global_thread_pool_sizes(count, 1)
    _global_threads = True


def session_options(full_optimization: bool = False, threads: int = 1) -> ort.SessionOptions:
    """The options that every volunteer uses for every model: results depend on them."""
    options = ort.SessionOptions()
    level = ort.GraphOptimizationLevel
    options.graph_optimization_level = (
        level.ORT_ENABLE_ALL if full_optimization else level.ORT_ENABLE_EXTENDED
    )
    options.execution_mode = ort.ExecutionMode.ORT_SEQUENTIAL
    if _global_threads:
        options.use_per_session_threads = False
    else:
        options.intra_op_num_threads = threads
        options.inter_op_num_threads = 1
    options.log_severity_level = 3
    for name, value in (SESSION_ENTRIES | (THREADED_ENTRIES if threads > 1 else {})).items():
        options.add_session_config_entry(name, value)
    return options


def _use_weights(options: ort.SessionOptions, weights: memoryview, prepack: bool) -> None:
    """Let the session compute on ``weights`` in place; they must outlive it."""
    if not hasattr(options, "add_external_initializers_from_files_in_memory"):
        raise ModelError(
            "model", f"onnxruntime {ort.__version__} is too old for separate weights. Upgrade it."
        )
    options.add_external_initializers_from_files_in_memory([LOCATION], [weights], [len(weights)])
    options.add_session_config_entry("session.use_external_initializer_file_buffers_directly", "1")
    if not prepack:
        options.add_session_config_entry("session.disable_prepacking", "1")


@cache
def products_overflow() -> bool:
    """Test whether this processor's kernels for uint8 times int8 add pairs in 16 bits."""
    width, step = 64, 2**14
    row, matrix = np.full((1, width), 255, np.uint8), np.full((width, width), 127, np.int8)
    rows = row.repeat(width, 0)
    image = rows.reshape(1, width, 8, 8)
    feeds: dict[str, Array] = {"row": row, "rows": rows, "image": image, "given": matrix}
    constants: dict[str, Array] = {
        "packed": matrix, "kernel": matrix[..., None, None], "one": np.array(1, np.float32),
        "step": np.array(step, np.float32), "u": np.array(0, np.uint8), "s": np.array(0, np.int8),
    }  # fmt: skip
    # Vectors, matrices and convolutions each have kernels of their own.
    nodes = [
        new_node("MatMulInteger", "row given", "a"),
        new_node("MatMulInteger", "rows packed", "b"),
        new_node("QLinearConv", "image one u kernel one s step u", "c"),
    ]
    model = write_model(nodes, feeds, {"a": "int32", "b": "int32", "c": "uint8"}, constants)
    a, b, c = open_session(model, entries={}).run(None, feeds)
    total = width * 255 * 127
    return bool((a != total).any() or (b != total).any() or (c != round(total / step)).any())


def entries_of(admitted: Admitted) -> dict[str, str]:
    """Return the session entries that depend on the model."""
    when = admitted.conversion
    converts = when == "always" or (when == "on overflow" and products_overflow())
    return MODE_ENTRIES.get(admitted.mode, {}) | (UNSIGNED_ENTRIES if converts else {})


def open_session(
    model: bytes,
    options: ort.SessionOptions | None = None,
    entries: Mapping[str, str] | None = None,
) -> ort.InferenceSession:
    """Open a session on the CPU; whatever onnxruntime raises comes through.

    ``entries`` are added to ``options``. By default they are a volunteer's for this model.
    """
    options = options or session_options()
    if entries is None:
        entries = UNSIGNED_ENTRIES
        with suppress(Refusal):
            entries = entries_of(admit(model, contrib_ops=True))
    for name, value in entries.items():
        options.add_session_config_entry(name, value)
    session = ort.InferenceSession(
        model,
        options,
        providers=["CPUExecutionProvider"],
        enable_fallback=0,
    )
    # The wrapper keeps the bytes in order to rebuild a session; the child's memory is counted.
    # The attribute is private, so it is found by its value.
    vars(session).update({name: None for name, value in vars(session).items() if value is model})
    return session


class Model(UnitModel):
    """A loaded model. Every failure is a :class:`ModelError`.

    ``contrib_ops`` is as in :func:`admit`, ``needs`` as in ``ModelSignature``. With
    ``varying_shapes``, onnxruntime does not plan and keep a memory layout for each shape.
    """

    def __init__(
        self,
        read: Callable[[], bytes],
        *,
        contrib_ops: bool | None = None,
        full_optimization: bool = False,
        weights: memoryview | None = None,
        prepack: bool = False,
        threads: int = 1,
        varying_shapes: bool = False,
    ) -> None:
        super().__init__()
        self._weights, self._threads = weights, threads
        try:
            options = session_options(full_optimization, threads)
            options.enable_mem_pattern = not varying_shapes
            admitted, self.session = _admitted_session(
                read(), contrib_ops, options, weights, prepack
            )
            self.inputs = _specs("input", self.session.get_inputs())
            self.outputs = _specs("output", self.session.get_outputs())
        except ModelError:
            raise
        except Exception as error:
            raise fault_of(error) from None
        # The wrapper's checks of the inputs repeat ours, and add a third to a tiny model's call.
        # What it wraps is private; without that, the wrapper gives the same results.
        self._run = getattr(self.session, "_sess", self.session).run
        self._unranked = admitted.unranked
        self.packed_bytes = admitted.packed_bytes
        self._names = [spec.name for spec in self.outputs]
        self.quantised = admitted.quantised
        self.needs = needs_of(admitted, max(len(self.inputs), len(self.outputs)))

    def clock_ns(self) -> int:
        """Read the CPU time of all threads that compute."""
        return time.process_time_ns() if self._threads > 1 else super().clock_ns()

    def _call(self, feeds: dict[str, Any]) -> list[Any]:
        values: list[Any] = self._run(self._names, feeds, None)
        return values


def _admitted_session(
    model: bytes,
    contrib_ops: bool | None,
    options: ort.SessionOptions,
    weights: memoryview | None,
    prepack: bool,
) -> tuple[Admitted, ort.InferenceSession]:
    """Admit the model, and only then show it to onnxruntime."""
    try:
        admitted = admit(
            model, contrib_ops=contrib_ops, weights_bytes=len(weights or b""), prepack=prepack
        )
    except Refusal as refusal:
        reason = f"{refusal}. {refusal.remedy}" if refusal.remedy else str(refusal)
        raise ModelError("model", reason) from None
    if weights:
        _use_weights(options, weights, admitted.packs)
    try:
        return admitted, open_session(model, options, entries_of(admitted))
    except Exception as error:
        explained = _explain(str(error))
        if explained:
            raise ModelError("model", explained) from None
        raise


def _explain(error: str) -> str:
    """Reword the load errors of onnxruntime that have a known remedy; else return ""."""
    runtime = f"onnxruntime {ort.__version__}"
    if found := _NEW_IR.search(error):
        return (
            f"it has IR version {found[1]}; {runtime} reads up to {found[2]}. Set "
            f"model.ir_version = {found[2]} with the onnx package and save it again."
        )
    if found := _NEW_OPSET.search(error):
        return (
            f"it uses opset {found[1]} of {found[2] or 'ai.onnx'}; {runtime} supports up to "
            f"{found[3]}. Export it again with opset {found[3]} or lower."
        )
    if found := _NO_OPERATOR.search(error):
        return f"{found[0]} in {runtime}. {STANDARD_REMEDY}"
    reason = error.split(" : ", 3)[-1].strip().rstrip(".")[:_QUOTED_CHARS]
    if _CONVERTED_TWICE in error:
        return (
            f"{runtime} cannot load it on this processor, probably because operators share int8 "
            "weights or zero points. Quantise its weights to uint8."
        )
    if "bfloat16" in error:
        return f"{reason}. {BFLOAT16_REMEDY}"
    if _NO_KERNEL in error:
        return (
            f"{reason}. {runtime} cannot run this operator with these types on a CPU. The usual "
            f"cause is bfloat16 or float64. {BFLOAT16_REMEDY}"
        )
    return ""


def _specs(role: str, nodes: list[Any]) -> tuple[Spec, ...]:
    if len(nodes) > MAX_TENSORS:
        raise ModelError(
            "model",
            f"it has {len(nodes)} {role}s, at most {MAX_TENSORS} are allowed. Export it with "
            f"{role}s of equal shape stacked into one tensor.",
        )
    specs: list[Spec] = []
    for node in nodes:
        if node.type not in _DTYPES:
            raise ModelError(
                "model",
                f"{role} {node.name!r} is a {node.type}; only tensors of {', '.join(ITEM_BYTES)} "
                "are supported",
            )
        if not 1 <= len(node.name) <= MAX_NAME_CHARS or len(node.shape) > MAX_RANK:
            raise ModelError(
                "model",
                f"{role} {len(specs)} has a name or a shape that is too long "
                f"({MAX_NAME_CHARS} characters, {MAX_RANK} axes)",
            )
        shape = tuple(
            dim if isinstance(dim, int) and 0 <= dim < 2**40 else None for dim in node.shape
        )
        specs.append(Spec(node.name, _DTYPES[node.type], shape))
    return tuple(specs)
