"""Write Whisper as one ONNX graph that decodes greedily (``protocol/transcription.md``).

An exporter cannot trace the decoding loop, so the graph is built from the weights. The converter's
environment imports this module too, so it imports nothing of p2pfleet.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import IO, Any

import numpy as np
from onnx import TensorProto, helper, numpy_helper

FRAMES = 3000
"""The model's window: 30 s, in frames of 10 ms."""
PASSES = 3
"""A pass that leaves a segment unfinished is followed by one that begins at that segment."""
REST_FRAMES = 20
"""There is no such pass for less speech than this."""
OUTPUTS = ("p2pfleet.choices", "p2pfleet.margins", "scores")
SEPARATE_KEY, SEPARATE_BYTES = "p2pfleet.separate_weights", 512 * 2**20
"""A larger model asks to keep its weights outside: loading one file needs three times its size."""
LEVELS = 8191
"""Steps of the input for one power of ten. Whisper keeps eight of those, which fit 16 bits."""
QUIETEST = -10
CLEAR = 10.0
"""The largest margin and the lowest log probability. It sets the scale of the tolerance."""

_MASKED, _STAMPS, _INLINE_BYTES = -1e9, 1501, 1024
# The states of a row: what it must choose next, or what it chose last.
_LANGUAGE, _TASK, _FIRST, _OPENED, _TEXT, _CLOSED = range(6)
_FLOAT, _INT, _BOOL = TensorProto.FLOAT, TensorProto.INT64, TensorProto.BOOL

Array = np.ndarray[Any, Any]


class _Builder:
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
        scalars = map(helper.make_tensor_value_info, (step, going), (_INT, _BOOL), ((), ()))
        outputs = declared(body(step, *values), [_BOOL, *types, *stacked])
        graph = helper.make_graph(self.nodes, step, [*scalars, *declared(values, types)], outputs)
        self.nodes = outer
        first = (value for value, _ in carried)
        return list(self.Loop(most, True, *first, body=graph, outputs=len(outputs) - 1))

    def filled(self, shape: Any, value: float) -> str:
        return str(self.Expand(value, shape))

    def some(self, flags: str) -> str:
        return str(self.Greater(self.ReduceMax(self.Cast(flags, to=_INT), keepdims=0), 0))


class _Whisper:
    """The layers, by the names of transformers' weights."""

    def __init__(self, g: _Builder, weights: Mapping[str, Array], config: Mapping[str, Any]):
        self._g, self._weights, self._config = g, weights, config
        self._width, self._heads = config["d_model"], config["decoder_attention_heads"]
        self._layers = [f"model.decoder.layers.{at}" for at in range(config["decoder_layers"])]

    def _norm(self, x: str, name: str) -> Any:
        scale, bias = self._weights[f"{name}.weight"], self._weights[f"{name}.bias"]
        return self._g.LayerNormalization(x, scale, bias)

    def _linear(self, x: str, name: str, factor: float = 1) -> Any:
        bias = [self._weights[key] * factor for key in (f"{name}.bias",) if key in self._weights]
        weight = self._weights[f"{name}.weight"] * factor
        if name.startswith("model.encoder"):
            return self._g.Gemm(x, weight, *bias, transB=1)
        return self._g.Transpose(self._columns(x, weight, *bias))

    def _columns(self, x: str, weight: Array | str, *bias: Array) -> Any:
        """Return the transpose of a linear layer's result.

        With the weights first, ONNX Runtime reads them in place. As the second operand within
        nested loops they would be packed anew in every step, which doubles the time for few rows.
        """
        product = self._g.Gemm(weight, x, *(one[:, None] for one in bias), transB=1)
        return self._g.Flatten(product)  # or a Transpose after it would swap the operands back

    def _feed_forward(self, x: str, layer: str) -> Any:
        inner = self._linear(self._norm(x, f"{layer}.final_layer_norm"), f"{layer}.fc1")
        return self._g.Add(x, self._linear(self._g.Gelu(inner), f"{layer}.fc2"))

    def encode(self, features: str) -> str:
        """Turn [1, mels, FRAMES] into [FRAMES / 2, width]."""
        g, x, heads = self._g, features, self._config["encoder_attention_heads"]
        for stride in (1, 2):
            both = (
                self._weights[f"model.encoder.conv{stride}.{one}"] for one in ("weight", "bias")
            )
            x = g.Gelu(g.Conv(x, *both, pads=[1, 1], strides=[stride]))
        positions = self._weights["model.encoder.embed_positions.weight"]
        x = g.Add(g.Transpose(g.Squeeze(x, [0])), positions)
        for at in range(self._config["encoder_layers"]):
            layer = f"model.encoder.layers.{at}"
            normed = self._norm(x, f"{layer}.self_attn_layer_norm")
            parts = (
                self._linear(normed, f"{layer}.self_attn.{name}_proj", factor)
                for name, factor in (("q", (self._width / heads) ** -0.5), ("k", 1), ("v", 1))
            )
            # One head at a time, so that its scores stay in the processor's cache.
            split = (g.Split(one, axis=1, num_outputs=heads, outputs=heads) for one in parts)
            mixed = [
                g.MatMul(g.Softmax(g.Gemm(q, k, transB=1)), v)
                for q, k, v in zip(*split, strict=True)
            ]
            x = g.Add(x, self._linear(g.Concat(*mixed, axis=1), f"{layer}.self_attn.out_proj"))
            x = self._feed_forward(x, layer)
        return str(self._norm(x, "model.encoder.layer_norm"))

    def cross_cache(self, encoded: str) -> list[str]:
        """Return each layer's keys and values, both [heads, head size, FRAMES / 2]."""
        found = []
        for name in (f"{layer}.encoder_attn.{n}_proj" for layer in self._layers for n in "kv"):
            weights = (self._weights.get(f"{name}.{one}") for one in ("weight", "bias"))
            columns = self._columns(encoded, *(one for one in weights if one is not None))
            found.append(self._g.Reshape(columns, [self._heads, -1, FRAMES // 2]))
        return found

    def empty_cache(self, rows: str) -> list[str]:
        shape = self._g.Concat(rows, [self._heads, 0, self._width // self._heads], axis=0)
        return [self._g.ConstantOfShape(shape)] * 2 * len(self._layers)

    def decode(
        self, token: str, step: str, past: Sequence[str], cross: Sequence[str]
    ) -> tuple[str, list[str]]:
        """Return the log probabilities after each row's ``token``, and the longer cache."""
        g, size, present = self._g, self._width // self._heads, list[str]()
        table = self._weights["model.decoder.embed_tokens.weight"]
        tokens, head = g.constant(table), self._weights.get("proj_out.weight", table)
        position = g.Gather(self._weights["model.decoder.embed_positions.weight"], step)
        x = g.Add(g.Gather(tokens, token), position)
        row, column = [0, self._heads, 1, size], [0, self._heads, -1, 1]

        def add(x: str, mixed: str, name: str) -> Any:
            return g.Add(x, self._linear(g.Flatten(mixed), f"{name}.out_proj"))

        for at, layer in enumerate(self._layers):
            name = f"{layer}.self_attn"
            normed = self._norm(x, f"{name}_layer_norm")
            for part, old in zip("kv", past[2 * at :], strict=False):
                new = g.Reshape(self._linear(normed, f"{name}.{part}_proj"), row)
                present.append(g.Concat(old, new, axis=2))
            query = g.Reshape(self._linear(normed, f"{name}.q_proj", size**-0.5), column)
            scores = g.Reshape(g.MatMul(present[-2], query), [0, 0, 1, -1])
            x = add(x, g.MatMul(g.Softmax(scores), present[-1]), name)
            name = f"{layer}.encoder_attn"
            query = self._linear(self._norm(x, f"{name}_layer_norm"), f"{name}.q_proj", size**-0.5)
            scores = g.Softmax(g.MatMul(g.Reshape(query, row), cross[2 * at]))
            x = add(x, g.MatMul(cross[2 * at + 1], g.Reshape(scores, column)), name)
            x = self._feed_forward(x, layer)
        x = self._norm(x, "model.decoder.layer_norm")
        logits = self._columns(x, tokens if np.array_equal(head, table) else head)
        return g.LogSoftmax(g.Transpose(logits)), present


def _choose(
    g: _Builder, rules: Mapping[str, Any], scores: str, state: str, earliest: str
) -> tuple[str, str]:
    """Return each row's best allowed token, and by how much it won."""
    first_stamp = rules["no_timestamps_token_id"] + 1
    masks = np.zeros((6, first_stamp), np.float32)
    masks[:, [*(rules.get("suppress_tokens") or ()), first_stamp - 1]] = _MASKED
    masks[[_LANGUAGE, _FIRST]] = masks[_CLOSED, : rules["eos_token_id"]] = _MASKED
    masks[_LANGUAGE, list((rules.get("lang_to_id") or {}).values())] = 0
    initial = rules.get("max_initial_timestamp_index")
    latest = [-1, -1, _STAMPS if initial is None else initial, -1, _STAMPS, _STAMPS]

    words, stamps = g.Split(scores, [first_stamp, _STAMPS], axis=1, outputs=2)
    times = g.Range(0, _STAMPS, 1)
    low, high = (g.Unsqueeze(one, [1]) for one in (earliest, g.Gather(latest, state)))
    stamps = g.Where(g.Or(g.Less(times, low), g.Greater(times, high)), _MASKED, stamps)
    found = []
    for part in (g.Add(words, g.Gather(masks, state)), stamps):
        values, places = g.TopK(part, [2], outputs=2)
        best, second = (g.Gather(values, rank, axis=1) for rank in (0, 1))
        found.append((best, g.Sub(best, second), g.Gather(places, 0, axis=1)))
    (best_word, word_lead, word), (_, stamp_lead, stamp) = found
    # A timestamp follows if all of them together are likelier than any other token.
    lead = g.Sub(g.ReduceLogSumExp(stamps, [1], keepdims=0), best_word)
    is_stamp = g.Greater(lead, 0.0)
    token = g.Where(is_stamp, g.Add(stamp, first_stamp), word)
    return token, g.Min(g.Abs(lead), g.Where(is_stamp, stamp_lead, word_lead), CLEAR)


def _transcribe(
    g: _Builder, model: _Whisper, rules: Mapping[str, Any], cross: Sequence[str], prompts: str
) -> tuple[str, str, str, str]:
    """Decode rows whose ``prompts`` are their language, or -1, and their task.

    Returns:
        The tokens and margins, the log probabilities of no speech and of the mean token, and the
        timestamp at which another pass must begin, or 0.
    """
    end, first_stamp = rules["eos_token_id"], rules["no_timestamps_token_id"] + 1
    rows, steps = g.Shape(prompts, end=1), rules["max_length"] - 1
    given = g.Pad(g.Transpose(prompts), [0, 0, 4, 0], -1)  # by state

    def body(step: str, last: str, state: str, earliest: str, resume: str, *past: str) -> list[str]:
        scores, present = model.decode(last, step, past, cross)
        token, margin = _choose(g, rules, scores, state, earliest)
        forced = g.Squeeze(g.GatherElements(given, g.Unsqueeze(state, [0])), [0])
        forced = g.Where(g.Equal(last, end), end, forced)
        is_free = g.Less(forced, 0)
        token, margin = g.Where(is_free, token, forced), g.Where(is_free, margin, CLEAR)
        time, is_open = g.Sub(token, first_stamp), g.Not(g.Equal(token, end))
        is_stamp, closes = g.GreaterOrEqual(time, 0), g.Equal(state, _TEXT)
        opens_next = g.And(is_stamp, g.Equal(state, _CLOSED))
        after_word = g.Gather([_TASK, _FIRST, _TEXT, _TEXT, _TEXT, _TEXT], state)
        after = g.Where(is_stamp, g.Where(closes, _CLOSED, _OPENED), after_word)
        counts = g.Cast(g.And(is_free, g.GreaterOrEqual(state, _FIRST)), to=_FLOAT)
        score = g.Squeeze(g.GatherElements(scores, g.Unsqueeze(token, [1]), axis=1), [1])
        return [
            g.some(is_open), token, g.Where(is_open, after, state),
            g.Where(is_stamp, g.Add(time, g.Where(closes, 0, 1)), earliest),
            g.Where(opens_next, g.Sub(last, first_stamp), resume), *present,
            g.Identity(token), margin, g.Mul(score, counts), counts,
            g.Gather(scores, first_stamp - 2, axis=1),
        ]  # fmt: skip

    begin = _LANGUAGE if rules.get("lang_to_id") else _FIRST
    carried = [
        (g.filled(rows, one), _INT) for one in (rules["decoder_start_token_id"], begin, 0, 0)
    ]
    carried += [(one, _FLOAT) for one in model.empty_cache(rows)]
    _, state, _, resume, *_, tokens, margins, score, counts, silent = g.loop(
        steps, carried, [_INT, *[_FLOAT] * 4], body
    )
    mean = g.Div(*(g.ReduceSum(one, [0]) for one in (score, counts)))
    scores = g.Max(g.Transpose(g.Concat(g.Gather(silent, [0]), mean, axis=0)), -CLEAR)
    pads = g.Concat([0, 0, 0], g.Sub(steps, g.Shape(tokens, end=1)), axis=0)
    tokens, margins = (
        g.Pad(g.Transpose(tokens), pads, end),
        g.Pad(g.Transpose(margins), pads, CLEAR),
    )
    return tokens, margins, scores, g.Where(g.Equal(state, _CLOSED), 0, resume)


def _features(g: _Builder, mels: str, window: str, seek: str) -> str:
    """Return a window's frames from ``seek`` on, padded as in transformers."""
    codes = g.Cast(g.Slice(mels, g.Gather(window, [0]), g.Gather(window, [1]), [1]), to=_FLOAT)
    floor, frames = g.Slice(codes, [0, 0], [1, 1], [1, 2]), g.Slice(codes, [1], [FRAMES + 1], [1])

    def padded(x: str) -> Any:
        return g.Pad(x, g.Concat([0], g.Sub(FRAMES, g.Shape(x, start=1, end=2)), axis=0), 0.0, [1])

    scaled = g.Add(g.Div(g.Add(padded(frames), floor), 4.0 * LEVELS), (QUIETEST + 4) / 4)
    rest = g.Slice(scaled, g.Unsqueeze(seek, [0]), [FRAMES], [1])
    return str(g.Transpose(padded(rest), perm=[0, 2, 1]))


def write_whisper(
    path: Path, weights: Mapping[str, Array], config: Mapping[str, Any], rules: Mapping[str, Any]
) -> None:
    """Write the model to ``path``, and its weights beside it.

    Args:
        weights: The float32 state of ``WhisperForConditionalGeneration``.
        config: Its config.json.
        rules: Its generation_config.json.
    """
    rules = {**rules, "max_length": config["max_target_positions"]}
    widths = [rules["max_length"] - 1] * 2 + [2]
    blanks = rules["eos_token_id"], CLEAR, -CLEAR
    with path.with_name(f"{path.name}.data").open("wb") as data:
        g = _Builder(data)
        model, windows = _Whisper(g, weights, config), g.Cast("windows", to=_INT)
        rows, spoken = g.Shape(windows, end=1), g.Gather(windows, 4, axis=1)

        def one_pass(_: str, seek: str, is_open: str, prompts: str) -> list[str]:
            places = g.Transpose(g.NonZero(is_open))

            def encode(row: str) -> list[str]:
                at = g.Gather(g.Flatten(places, axis=0), row, axis=1)
                window, start = g.GatherND(windows, at), g.GatherND(seek, at)
                encoded = model.encode(_features(g, "mels", window, start))
                return [g.Identity(True), *model.cross_cache(encoded)]

            cross = g.loop(g.Size(places), [], [_FLOAT] * 2 * config["decoder_layers"], encode)
            *found, resume = _transcribe(g, model, rules, cross, g.GatherND(prompts, places))
            for at, (width, blank) in enumerate(zip(widths, blanks, strict=True)):
                empty = g.filled(g.Concat(rows, [width], axis=0), blank)
                found[at] = g.ScatterND(empty, places, found[at])
            resume = g.ScatterND(g.filled(rows, 0), places, resume)
            seek = g.Add(seek, g.Mul(resume, 2))
            more = g.And(g.Greater(resume, 0), g.Less(g.Add(seek, REST_FRAMES), spoken))
            if rules.get("lang_to_id"):  # later passes keep the language of the first
                prompts = g.Slice(found[0], [0], [2], [1])
            return [g.some(more), seek, more, g.Identity(prompts), *found]

        prompts = g.Slice(windows, [2], [4], [1])
        carried = [(g.filled(rows, 0), _INT), (g.filled(rows, True), _BOOL), (prompts, _INT)]
        stacks, outputs = g.loop(PASSES, carried, [_INT, _FLOAT, _FLOAT], one_pass)[3:], []
        for name, stack, width, blank in zip(OUTPUTS, stacks, widths, blanks, strict=True):
            pads = g.Concat([0], g.Sub(PASSES, g.Shape(stack, end=1)), axis=0)
            flat = g.Flatten(g.Transpose(g.Pad(stack, pads, blank, [0]), perm=[1, 0, 2]))
            kind = TensorProto.INT32 if isinstance(blank, int) else _FLOAT
            g.nodes.append(helper.make_node("Cast", [flat], [name], to=kind))
            outputs.append(helper.make_tensor_value_info(name, kind, ["rows", PASSES * width]))
        is_large = data.tell() > SEPARATE_BYTES
    inputs = [
        helper.make_tensor_value_info("windows", TensorProto.INT32, ["rows", 5]),
        helper.make_tensor_value_info("mels", TensorProto.UINT16, [1, "n", config["num_mel_bins"]]),
    ]
    graph = helper.make_graph(g.nodes, "whisper", inputs, outputs, g.constants)
    opsets = [helper.make_opsetid("", 20)]
    model_proto = helper.make_model(graph, opset_imports=opsets, ir_version=9)
    if is_large:
        model_proto.metadata_props.add(key=SEPARATE_KEY, value="1")
    path.write_bytes(model_proto.SerializeToString())
