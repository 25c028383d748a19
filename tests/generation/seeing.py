"""The tiny decoder with an encoder of pictures: a row for each square of 8 pixels."""

from __future__ import annotations

import json

import numpy as np
import onnx
import onnxruntime as ort
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.core.wire.generation import PackedTile, prompt_bundle
from p2pfleet.sandbox.inside.generation.names import IS_PICTURE, PIXELS, ROWS, SEEN
from p2pfleet.sandbox.inside.generation.pictures import pack
from tests.generation.tiny import HEAD, HEADS, VOCABULARY, WIDTH, decoder
from tests.generation.tiny_model import END, tokenizer, write_model

IMAGE, CELL = END + 1, END + 2
SIDE, TOKENS = 16, 4
WEIGHTS = np.random.default_rng(1).normal(0, 0.2, (WIDTH, 3, 8, 8)).astype(np.float32)
TEMPLATE = """{% for message in messages %}<|start|>{{ message.role }} {% if message.content
is string %}{{ message.content }}{% else %}{% for part in message.content %}{{ '<image>' if
part.type == 'image' else part.text }}{% endfor %}{% endif %}{{ eos_token }}{% endfor %}
{%- if add_generation_prompt %}<|start|>assistant {% endif %}"""


def seeing(layout="optimum", **how):
    model, node = onnx.load_from_string(decoder(layout, **how)), helper.make_node
    graph, value = model.graph, helper.make_tensor_value_info
    encoder = [
        node("Cast", [PIXELS], ["e0"], to=TensorProto.FLOAT),
        node("Div", ["e0", "white"], ["e1"]),
        node("Transpose", ["e1"], ["e2"], perm=[2, 0, 1]),
        node("Unsqueeze", ["e2", "first"], ["e3"]),
        node("Conv", ["e3", "patches"], ["e4"], strides=[8, 8]),
        node("Reshape", ["e4", "flat"], ["e5"]),
        node("Transpose", ["e5"], ["rows"], perm=[1, 0]),
    ]
    idle = [node("Identity", ["nothing"], ["idle"])]
    branches = {
        f"{name}_branch": helper.make_graph(
            nodes, name, [], [value(nodes[-1].output[0], TensorProto.FLOAT, [None, None])]
        )
        for name, nodes in (("then", encoder), ("else", idle))
    }
    embedded, graph.node[0].output[0] = graph.node[0].output[0], "text"
    graph.node.insert(1, node("Where", [IS_PICTURE, ROWS, "text"], [embedded]))
    graph.node.extend([
        node("Size", [PIXELS], ["size"]), node("Greater", ["size", "one"], ["has"]),
        node("If", ["has"], [SEEN], **branches),
    ])  # fmt: skip
    defaults = {PIXELS: np.uint8, ROWS: np.float32, IS_PICTURE: bool}
    constants = {
        "white": np.float32([255] * 3), "first": np.array([0]), "patches": WEIGHTS,
        "flat": np.array([WIDTH, -1]), "one": np.array(1), "nothing": np.zeros((1, 1), "f4"),
        **{name: np.zeros((1, 1, 1), kind) for name, kind in defaults.items()},
    }  # fmt: skip
    graph.initializer.extend(numpy_helper.from_array(v, k) for k, v in constants.items())
    graph.input.extend(value(one.name, one.data_type, [None] * 3) for one in graph.initializer[-3:])
    graph.output.append(value(SEEN, TensorProto.FLOAT, [None, None]))
    return model.SerializeToString()


def write_seeing(folder, side=SIDE, longest=2 * SIDE, context=1024):
    write_model(folder, TEMPLATE, context=context)
    (folder / "model.onnx").write_bytes(seeing(vocabulary=CELL + 1))
    words = tokenizer()
    words.add_special_tokens(["<image>", "<cell>"])
    words.save(str(folder / "tokenizer.json"))
    settings = {"token": "<image>", "resample": 1, "side": side, "longest": longest}
    settings |= {"splits": True, "tokens": (side // 8) ** 2}
    (folder / "pictures.json").write_text(json.dumps(settings))
    return folder


def pixels(seed, channels=3):
    return np.random.default_rng(seed).integers(0, 256, (SIDE, SIDE, channels), np.uint8)


def prompt(count):
    """Equal for all pictures, which lie at 3, 8, 13 and so on."""
    return [5, 6, 7, *([0] * TOKENS + [9]) * count, VOCABULARY - 1]


def unit(pictures, max_tokens=12, **how):
    tiles = [
        PackedTile(3 + (TOKENS + 1) * at, TOKENS, 0, one.shape, pack(one))
        for at, one in enumerate(pictures)
    ]
    return prompt_bundle(prompt(len(tiles)), max_tokens, tiles=tiles, **how)


def expected(pictures, max_tokens=12):
    """Answer with numpy's own encoder, and a whole pass of plain onnxruntime for each token."""
    session, text = ort.InferenceSession(seeing()), prompt(len(pictures))
    past = {one.name: np.zeros((1, HEADS, 0, HEAD), "f4") for one in session.get_inputs()[3:]}
    for _ in range(max_tokens):
        rows, marks = np.zeros((1, len(text), WIDTH), "f4"), np.zeros((1, len(text), 1), bool)
        for at, one in enumerate(pictures):
            squares = np.broadcast_to(one / 255, (SIDE, SIDE, 3)).reshape(2, 8, 2, 8, 3)
            place = slice(3 + (TOKENS + 1) * at, 3 + (TOKENS + 1) * at + TOKENS)
            rows[0, place] = np.einsum("aybxc,wcyx->abw", squares, WEIGHTS).reshape(TOKENS, -1)
            marks[0, place] = True
        ids = np.array([text])
        feeds = {"input_ids": ids, "attention_mask": ids * 0 + 1, ROWS: rows, IS_PICTURE: marks}
        feeds["position_ids"] = np.arange(len(text))[None]
        text.append(int(session.run(["logits"], feeds | past)[0][0, -1].argmax()))
    return text[-max_tokens:]
