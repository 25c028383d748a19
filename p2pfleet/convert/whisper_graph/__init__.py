"""Write Whisper as one ONNX graph that decodes greedily (``protocol/transcription.md``).

An exporter cannot trace the decoding loop, so the graph is built from the weights. The converter's
environment imports this package by itself, so it imports nothing else of p2pfleet.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from onnx import TensorProto, helper

from .builder import FLOAT, INT, Array, Builder
from .decoding import CLEAR, Requests, transcribe
from .layers import FRAMES, Whisper
from .schedule import TICKS, TRIES, Window, next_span

__all__ = ["CLEAR", "FORMAT", "FRAMES", "write_whisper"]

FORMAT = 2
PASSES = 6
OUTPUTS = ("p2pfleet.choices", "p2pfleet.margins", "scores")
SEPARATE_KEY, SEPARATE_BYTES = "p2pfleet.separate_weights", 512 * 2**20
"""A larger model asks to keep its weights outside: loading one file needs three times its size."""
LEVELS = 8191
"""Steps of the input for one power of ten. Whisper keeps eight of those, which fit 16 bits."""
QUIETEST = -10
SHORT, SURE_ODDS = 150, 2.2
"""Under 3 s of speech change the language only with a probability of 0.9; more speech with 0.5."""


def _features(g: Builder, window: Window, start: str, end: str) -> str:
    """Return a window's frames between two ticks, padded with silence."""
    frames = (
        g.Min(g.Add(window.first_frame, g.Mul(one, 2)), window.end_frame) for one in (start, end)
    )
    digits = g.Slice(g.Cast("mels", to=FLOAT), *map(g.column, frames), [2])
    values = g.Slice([[[256.0]], [[1.0]]], [0], g.Shape(digits, start=1, end=2))
    levels = g.ReduceSum(g.Mul(digits, values), [1], keepdims=0)
    pads = g.Concat([0], g.Sub(FRAMES, g.Shape(levels, start=1, end=2)), axis=0)
    levels = g.Add(g.Pad(levels, pads, 0.0, [1]), g.Cast(window.floor, to=FLOAT))
    return str(g.Transpose(g.Add(g.Div(levels, 4.0 * LEVELS), (QUIETEST + 4) / 4), perm=[0, 2, 1]))


def _passes(g: Builder, model: Whisper, rules: Mapping[str, Any], layers: int) -> list[str]:
    """Return the choices, margins and scores of all passes, each [passes, rows, width]."""
    windows, prompt = g.Cast("windows", to=INT), g.Cast("prompt", to=INT)
    speeches, rows, ticks = (
        g.Cast("speech", to=FLOAT),
        g.Shape(windows, end=1),
        g.Range(0, TICKS, 1),
    )

    def columns(values: str) -> Window:
        return Window(*g.unstack(values, len(Window._fields)))

    def one_pass(number: str, all_spans: str, all_tries: str, languages: str) -> list[str]:
        places = g.Transpose(g.NonZero(g.Less(*g.unstack(all_spans, 2))))
        given, speech, spans, tries, language = (
            g.GatherND(one, places) for one in (windows, speeches, all_spans, all_tries, languages)
        )
        window, (start, end), speech = columns(given), g.unstack(spans, 2), g.Greater(speech, 0.0)

        def encode(row: str) -> list[str]:
            own, *span = (g.Gather(one, row) for one in (given, start, end))
            encoded = model.encode(_features(g, columns(own), *span))
            return [g.Identity(True), *model.cross_cache(encoded)]

        cross = g.loop(g.Size(places), [], [FLOAT] * 2 * layers, encode)
        heard = g.total(g.And(speech, g.within(ticks, g.column(start), g.column(end))))
        odds = g.Where(
            g.Less(language, 0), -4 * CLEAR, g.Where(g.Less(heard, SHORT), SURE_ODDS, 0.0)
        )
        odds = g.Where(g.Less(window.language, 0), odds, 4 * CLEAR)
        asked = Requests(language, odds, window.task, g.GreaterOrEqual(start, window.length))
        choices, margins, scores, resume = transcribe(g, model, rules, cross, prompt, asked)
        tokens = g.Slice(choices, [1], [rules["max_length"] + 1], [1])

        def plan(row: str) -> list[str]:
            own, *more = (
                g.Gather(one, row) for one in (given, speech, spans, tries, tokens, resume)
            )
            return [g.Identity(True), *next_span(g, rules, columns(own), *more)]

        planned, left = g.loop(g.Size(places), [], [INT, INT], plan)
        found = (
            g.Concat(g.stack(start, end), choices, axis=1),
            g.Pad(margins, [0, 2, 0, 0], CLEAR),
            scores,
        )
        language = g.Where(g.Equal(number, 0), g.Gather(tokens, 0, axis=1), language)
        updates = [(all_spans, planned), (all_tries, left), (languages, language)]
        for one, (width, blank) in zip(found, _forms(rules), strict=True):
            updates.append((g.filled(g.Concat(rows, [width], axis=0), blank), one))
        more = g.some(g.Less(*g.unstack(planned, 2)))
        return [more, *(g.ScatterND(old, places, new) for old, new in updates)]

    window = columns(windows)
    start = g.Where(g.Greater(window.context, 0), window.length, 0)
    spans = g.stack(start, g.Add(window.length, window.context), window.spoken)
    tries = g.Where(g.Less(ticks, g.column(window.length)), TRIES, 0)
    carried = [(spans, INT), (tries, INT), (window.language, INT)]
    return g.loop(PASSES, carried, [INT, FLOAT, FLOAT], one_pass)[3:]


def _forms(rules: Mapping[str, Any]) -> list[tuple[int, float]]:
    """Return each output's width for one pass, and its value for a pass that is not needed."""
    return [(rules["max_length"] + 3, 0), (rules["max_length"] + 3, CLEAR), (2, -CLEAR)]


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
    with path.with_name(f"{path.name}.data").open("wb") as data:
        g, outputs = Builder(data), []
        stacks = _passes(g, Whisper(g, weights, config), rules, config["decoder_layers"])
        for name, stack, (width, blank) in zip(OUTPUTS, stacks, _forms(rules), strict=True):
            pads = g.Concat([0], g.Sub(PASSES, g.Shape(stack, end=1)), axis=0)
            flat = g.Flatten(g.Transpose(g.Pad(stack, pads, blank, [0]), perm=[1, 0, 2]))
            kind = TensorProto.INT32 if isinstance(blank, int) else FLOAT
            g.nodes.append(helper.make_node("Cast", [flat], [name], to=kind))
            outputs.append(helper.make_tensor_value_info(name, kind, ["rows", PASSES * width]))
        is_large = data.tell() > SEPARATE_BYTES
    declare = helper.make_tensor_value_info
    inputs = [
        declare("windows", TensorProto.INT32, ["rows", len(Window._fields)]),
        declare("speech", TensorProto.UINT8, ["rows", TICKS]),
        declare("prompt", TensorProto.INT32, [1, "tokens"]),
        declare("mels", TensorProto.UINT8, [1, "bytes", "frames", config["num_mel_bins"]]),
    ]
    graph = helper.make_graph(g.nodes, "whisper", inputs, outputs, g.constants)
    opsets = [helper.make_opsetid("", 20)]
    model_proto = helper.make_model(graph, opset_imports=opsets, ir_version=9)
    if is_large:
        model_proto.metadata_props.add(key=SEPARATE_KEY, value="1")
    path.write_bytes(model_proto.SerializeToString())
