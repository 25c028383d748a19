"""Vectors for ``generation.md``: noise, the choice of a token, the gap rule, answers and drafts."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterable
from itertools import product
from types import SimpleNamespace
from typing import Any

import numpy as np

from p2pfleet.core.errors import Malformed
from p2pfleet.core.wire.generation import decode_drafts, encode_drafts
from p2pfleet.sandbox.inside.generation.layout import Layout
from p2pfleet.sandbox.inside.generation.loop import Answer, Reader
from p2pfleet.sandbox.inside.generation.masks import read_masks
from p2pfleet.sandbox.inside.generation.names import LONG, SHORT_TOKENS
from p2pfleet.sandbox.inside.generation.sampling import Sampling, noise, sketch
from p2pfleet.sandbox.inside.units import ModelError, Spec

GAP = 2**-9
ROWS = {
    "spread logits": [1, -2, 0.5, 3, 2.5, -100, 2, 0],
    "a tie": [0, 3, 1, 3, -1, 0.5, 0, 2],
    "one token inside the gap and one outside": [0, 3 - GAP / 2, 3, 3 - 2 * GAP, 1, 0, 0, -1],
    "two tokens at the edge of a nucleus of 0.6": [2, 1 - GAP / 2, 1, 0, 0, -1, -1, -2],
}
SAMPLINGS = [(0, 1), (1, 1), (0.75, 0.9), (1, 0.6), (2, 0.01), (0.000001, 0.5)]
TABLE = [[(row * row * 5 + column * 3) % 8 / 2 for column in range(8)] for row in range(8)]
"""The logits after each token, of a model that looks at nothing else."""


def generation() -> Iterable[dict[str, Any]]:
    for seed, stream, position in ((0, 0, 0), (7, 1, 63), (2**63 - 1, -1, 32_767)):
        tokens = [0, 1, 49_151, 2**31 - 1]
        values = noise(Sampling(1, 1, seed, stream), position, np.array(tokens))
        yield {
            "about": f"the noise of seed {seed}",
            **{"seed": seed, "stream": stream, "position": position, "tokens": tokens},
            "noise": [round(float(value), 9) for value in values],
        }
    for (about, row), (temperature, top_p), position in product(ROWS.items(), SAMPLINGS, range(4)):
        sampling, logits = Sampling(temperature, top_p, 7, 1), np.array(row, np.float32)
        chosen = sampling.choose(logits, position)
        yield {
            "about": f"{about}, temperature {temperature}, top-p {top_p}, position {position}",
            **sampling._asdict(),
            **{"logits": row, "position": position, "gap": GAP, "chosen": chosen},
            "accepted": [t for t in range(-1, 9) if sampling.accepts(logits, position, t, GAP)],
            "sketch": sketch(logits, chosen).tolist(),
        }
    for sampling in (Sampling(0, 1, 0, 0), Sampling(1, 0.9, 7, 1)):
        right = _answer(sampling, [], [])
        for about, draft, ends in (
            ("no draft", [], []),
            ("the right draft", right, []),
            ("a changed token", [*right[:3], right[3] ^ 1, *right[4:]], []),
            ("a draft that stops early", right[:2], []),
            ("a draft beyond the limit", [*right, 1, 2], []),
            ("a draft beyond an end token", right, [right[1]]),
        ):
            yield {
                "about": f"{about}, temperature {sampling.temperature}",
                **sampling._asdict(),
                **{"table": TABLE, "prompt": [5, 1], "max_tokens": 8, "end_tokens": ends},
                **{"draft": draft, "gap": GAP, "answer": _answer(sampling, draft, ends)},
            }
        for about, draft, stops in (
            ("a stop sequence", [], [[7, 7, 7, 7], right[1:3]]),
            ("a draft beyond a stop sequence", right, [right[1:3]]),
            ("a stop sequence that begins in the prompt", [], [[5, 1, right[0]]]),
        ):
            yield {
                "about": f"{about}, temperature {sampling.temperature}",
                **sampling._asdict(),
                **{"table": TABLE, "prompt": [5, 1], "max_tokens": 8, "end_tokens": []},
                **{"stops": stops, "draft": draft, "gap": GAP},
                "answer": _answer(sampling, draft, [], stops),
            }
    yield from _batch_drafts()
    yield from _masks()
    yield from _second_masks()
    yield from map(_calls, (297, 298, 300, 301, 600))


def _calls(length: int) -> dict[str, Any]:
    def run(names: list[str], feeds: dict[str, Any]) -> list[Any]:
        ids, past = feeds["input_ids"], feeds["past_key_values.0"]
        calls.append([past.size, ids.size, feeds[LONG].item()])
        return [np.array(TABLE)[ids], np.append(past, ids, axis=1)]

    calls: list[list[int]] = []
    reader = _reader(run, _layout(metadata={SHORT_TOKENS: "300"}, optional=[LONG]))
    answer = Answer([1] * length, 4, Sampling(0, 1, 0, 0), [], [], 0)
    reader.read(answer, reference=True)
    reader.finish(answer)
    about = f"the calls for a prompt of {length} tokens and an answer of 4"
    return {"about": about, "lengths": [length, 4], "short_tokens": 300, "calls": calls}


def _layout(**options: Any) -> Layout:
    ids, cache = Spec("input_ids", "int64", ()), Spec("past_key_values.0", "int64", (1, None))
    outputs = [ids._replace(name=name) for name in ("logits", "present.0")]
    return Layout([ids, cache], outputs, **options)


def _entry(*masks: tuple[list[Any], ...], after: bytes = b"") -> str:
    data = b""
    for classes, moves, *forced, choices in masks:
        sizes = [len(classes), len(moves), len(moves[0]), len(choices)]
        fields: tuple[Any, ...] = sizes, classes, moves, forced, choices
        for values, dtype in zip(fields, ("<u4", "<u2", "<i2", "<i4", "<i4"), strict=True):
            data += np.array(values, dtype).tobytes()
    # Stored, since versions of zlib compress differently.
    return base64.b64encode(zlib.compress(data + after, 0)).decode()


def _masks() -> Iterable[dict[str, Any]]:
    choices = [2, 0, -1, 2, 3, 0, -1, 5, 4, 0, -1, 5, 6, 0, -1, 5, 6, 6, 0]
    entry = _entry(
        ([0, 1, 1, 2, 2, 1, 2], [[-1, 1, -1], [-1, -1, 2], [-1, 3, 1], [3, -1, -1]], []),
        ([0], [[-1]], choices),
        ([0, 1, 1, 2, 1, 2, 1], [[-1, 0, 1], [-1, -1, -1]], choices),
    )
    yield from _masked_answers(entry, "an automaton", "choices", "choices after reasoning")
    yield from _loading(
        ("the smallest", _entry(([0], [[0]], []))),
        ("none", _entry()),
        ("a class that does not exist", _entry(([1], [[0]], []))),
        ("a state that does not exist", _entry(([0], [[1]], []))),
        ("a byte too many", _entry(([0], [[0]], []), after=b"\0")),
        ("a choice that begins with another", _entry(([0], [[0]], [1, 2, -1, 1]))),
        ("a choice of 65 tokens", _entry(([0], [[0]], [1] * 65))),
    )


def _second_masks() -> Iterable[dict[str, Any]]:
    choices = [2, -1, 4, 2, -2, 2, 3, -2, 5, 4, -1, 6, -2, 5, 6, 6]
    moves = [[-1, 1, -1], [-1, -1, 2], [-1, 3, -1], [-1, 4, 1], [4, -1, -1]]
    entry = "2:" + _entry(
        ([0, 1, 1, 2, 2, 1, 2], moves, [5, -1, 2, -1, 0], []),
        ([0, 1, 1, 0, 1, 1, 1, 0], [[0, -1]], [-1], choices),
        ([0, 1, 1, 2, 1, 2, 1], [[-1, 0, 1], [1, -1, -1]], [-1, -1], choices),
    )
    yield from _masked_answers(entry, "forced tokens", "spellings", "spellings after reasoning")
    yield from _loading(
        ("a spelling that begins with another", "2:" + _entry(([0], [[0]], [0], [1, 2, -2, 1]))),
        ("a repeated spelling", "2:" + _entry(([0], [[0]], [0], [1, -2, 1]))),
        ("a forced token that is not allowed", "2:" + _entry(([0], [[-1]], [0], []))),
        ("a forced token without a class", "2:" + _entry(([0], [[0]], [1], []))),
    )


def _masked_answers(entry: str, *names: str) -> Iterable[dict[str, Any]]:
    samplings = Sampling(0, 1, 0, 0), Sampling(1, 0.9, 7, 1)
    for (number, mask), sampling, limit in product(enumerate(read_masks(entry)), samplings, (8, 2)):
        right: list[int] = []
        for about in ("no draft", "the right draft", "a forbidden token", "another choice"):
            draft = {"a forbidden token": [7, 1], "another choice": [5, 6, 6, 0]}.get(about, right)
            found = _finished(Answer([5, 1], limit, sampling, [0, 7], draft, GAP, (), mask, True))
            right, sketches, shares = (one.tolist() for one in found.outputs())
            yield {
                "about": f"{names[number]}, {about}, temperature {sampling[0]}, limit {limit}",
                **sampling._asdict(),
                **{"table": TABLE, "prompt": [5, 1], "max_tokens": limit, "end_tokens": [0, 7]},
                **{"masks": entry, "mask": number, "draft": draft, "gap": GAP, "answer": right},
                **{"sketch": sketches, "probabilities": [round(one, 5) for one in shares]},
            }


def _loading(*cases: tuple[str, str]) -> Iterable[dict[str, Any]]:
    for about, text in cases:
        try:
            loads = bool(read_masks(text))
        except ModelError:
            loads = False
        yield {"about": f"masks: {about}", "masks": text, "loads": loads}


def _batch_drafts() -> Iterable[dict[str, Any]]:
    def draft(*answers: list[int]) -> bytes:
        return encode_drafts([np.array(tokens, "<i4").tobytes() for tokens in answers])

    for about, data, count in (
        ("tokens of one byte", draft([0, 255], [7]), 2),
        ("tokens of two bytes, and a prompt without a draft", draft([49_151, 1], [], [256]), 3),
        ("tokens of three bytes", draft([151_643, 2]), 1),
        ("tokens of four bytes", draft([2**31 - 1, -1]), 1),
        ("a record too many", draft([1], [2]), 1),
        ("a record too few", draft([1]), 2),
        ("a width of 0", b"\0\0\0\0\0", 1),
        ("a width of 5", b"\5\0\0\0\5abcde", 1),
        ("half a token", b"\2\0\0\0\3abc", 1),
        ("a failure", b"\1\x80\0\0\1a", 1),
    ):
        try:
            drafts = [np.frombuffer(one, "<i4").tolist() for one in decode_drafts(data, count)]
        except Malformed:
            drafts = None
        yield {
            "about": f"the draft of a batch: {about}",
            **{"draft": data.hex(), "count": count, "drafts": drafts},
        }


def _answer(
    sampling: Sampling, draft: list[int], ends: list[int], stops: Iterable[list[int]] = ()
) -> list[int]:
    return _finished(Answer([5, 1], 8, sampling, ends, draft, GAP, set(map(tuple, stops)))).tokens


def _reader(run: Any, layout: Layout) -> Reader:
    engine: Any = SimpleNamespace(run=run, layout=layout, wide_tokens=0)
    return Reader(engine)


def _finished(answer: Answer) -> Answer:
    def run(names: list[str], feeds: dict[str, Any]) -> list[Any]:
        ids = feeds["input_ids"]
        return [np.array(TABLE)[ids], np.append(feeds["past_key_values.0"], ids, axis=1)]

    reader = _reader(run, _layout())
    reader.read(answer, reference=True)
    reader.finish(answer)
    answer.conclude(reader.read)
    return answer
