"""Text generation, written from ``generation.md`` alone, in plain Python and by definition."""

from __future__ import annotations

import base64
import math
import struct
import zlib
from collections.abc import Callable, Sequence
from typing import Any

MASK = 2**64 - 1


def splitmix(key: int, counter: int) -> int:
    z = (key + (counter + 1) * 0x9E3779B97F4A7C15) & MASK
    z = ((z ^ z >> 30) * 0xBF58476D1CE4E5B9) & MASK
    z = ((z ^ z >> 27) * 0x94D049BB133111EB) & MASK
    return z ^ z >> 31


def noise(seed: int, stream: int, position: int, token: int) -> float:
    bits = splitmix(splitmix(splitmix(seed, stream & MASK), position), token)
    return -math.log(-math.log(((bits >> 12) + 0.5) / 2**52))


class Row:
    """One row of logits under the fields ``temperature``, ``top_p``, ``seed`` and ``stream``."""

    def __init__(self, logits: Sequence[float], position: int, fields: dict[str, Any]) -> None:
        self.logits, self.tokens = logits, range(len(logits))
        self.temperature, self.top_p = fields["temperature"], fields["top_p"]
        self.scores = [
            logit + self.temperature * noise(fields["seed"], fields["stream"], position, token)
            for token, logit in enumerate(logits)
        ]

    def above(self, token: int, by: float) -> float:
        """The probability of other tokens whose logit exceeds this one's by over ``by``."""
        weights = [math.exp((x - max(self.logits)) / self.temperature) for x in self.logits]
        higher = [j for j in self.tokens if j != token and self.logits[j] > self.logits[token] + by]
        return sum(weights[j] for j in higher) / sum(weights)

    def within(self, token: int, by: float) -> bool:
        if not self.temperature or self.top_p == 1:
            return True
        factor = math.exp(max(-64, min(64, by / self.temperature)))
        return bool(self.above(token, by) < self.top_p * factor)

    def choose(self) -> int:
        nucleus = [token for token in self.tokens if self.within(token, 0)]
        return max(nucleus, key=lambda token: (self.scores[token], -token))

    def accepts(self, token: int, gap: float) -> bool:
        if token not in self.tokens or not self.within(token, gap):
            return False
        leaders = [self.scores[j] for j in self.tokens if self.logits[j] >= max(self.logits) - gap]
        certain = [self.scores[j] for j in self.tokens if self.within(j, -gap)]
        return bool(self.scores[token] >= max([min(leaders), *certain]) - gap)

    def sketch(self, token: int) -> list[float]:
        size = len(self.logits)
        quarters = (self.logits[k * size // 4 : (k + 1) * size // 4] for k in range(4))
        return [max(-64, min(64, max(part) - self.logits[token])) for part in quarters]


def answer(
    logits_after: Callable[[int], Sequence[float]], last: int, fields: dict[str, Any]
) -> list[int]:
    """The answer of a model whose logits depend on the ``last`` token alone."""
    tokens: list[int] = []
    draft = list(fields["draft"])
    while len(tokens) < fields["max_tokens"] and not (tokens and last in fields["end_tokens"]):
        row = Row(logits_after(last), len(tokens), fields)
        if draft and row.accepts(draft[0], fields["gap"]):
            last = draft.pop(0)
        else:
            last, draft = row.choose(), []
        tokens.append(last)
        if any(tokens[-len(stop) :] == stop for stop in fields.get("stops", ())):
            break
    return tokens


def calls(prompt: int, answer: int, short_tokens: int) -> list[list[int]]:
    """The reference loop's calls without a draft: cached tokens, new tokens, and whether long."""
    found: list[list[int]] = []
    for text in range(prompt, prompt + answer):
        long = text > short_tokens
        cached = 0 if text in (prompt, short_tokens + 1) else text - 1
        found += ([at, min(256, text - at), long] for at in range(cached, text, 256))
    return found


Mask = tuple[list[int], list[list[int]], list[int], list[list[list[int]]]]
"""Classes, moves, forced tokens (none in version 1), and the spellings of each choice."""


def masks(entry: str) -> list[Mask] | None:
    """The masks in a metadata entry; ``None`` if malformed."""
    found: list[Mask] = []
    second = entry.startswith("2:")
    try:
        data = zlib.decompress(base64.b64decode(entry[2 * second :], validate=True))
        while data or not found:
            n, s, c, k = struct.unpack_from("<4I", data)
            layout = f"<16x{n}H{s * c}h{s * second + k}i"
            values, data = list(struct.unpack_from(layout, data)), data[struct.calcsize(layout) :]
            classes, moves = values[:n], values[n : n + s * c]
            rows, rest = [moves[at : at + c] for at in range(0, s * c, c)], values[n + s * c :]
            forced, listed = rest[: s * second], rest[s * second :]
            marks = (f"{x} " if x >= 0 else "," if second and x != -2 else "|" for x in listed)
            runs = (run.split(",") for run in "".join(marks).split("|") if run.strip(","))
            choices = [[[*map(int, one.split())] for one in run if one] for run in runs]
            every = [one for own in choices for one in own]
            begun = sum(a == (b if second else b[: len(a)]) for a in every for b in every)
            if max(classes) >= c or max(moves) >= s or begun > len(every):
                return None
            if k > (133_120 if second else 16_640) or len(choices) > 256:
                return None
            if any(len(one) > 64 for one in every) or any(len(own) > 8 for own in choices):
                return None
            if any(t >= n or rows[at][classes[t]] < 0 for at, t in enumerate(forced) if t >= 0):
                return None
            found.append((classes, rows, forced, choices))
    except ValueError, struct.error, zlib.error:
        return None
    return found if len(found) <= 1024 else None


def masked_answer(
    logits_after: Callable[[int], Sequence[float]], mask: Mask, fields: dict[str, Any]
) -> tuple[list[int], list[float], list[list[float]]]:
    """The tokens, probabilities and sketch of an answer under a mask, for such a model."""
    classes, moves, forced, spellings = mask
    ends, limit, unsketched = fields["end_tokens"], fields["max_tokens"], set[int]()
    choices = [own[0] + (ends[:1] if forced else []) for own in spellings]
    prompt, draft, state = fields["prompt"], fields["draft"], 0
    tokens: list[int] = []
    shares: list[float] = []

    def pick(logits: Sequence[float], proposed: int) -> int:
        row = Row(logits, len(tokens), fields)
        known = 0 <= proposed < len(logits) and logits[proposed] > -math.inf
        return proposed if known and row.accepts(proposed, fields["gap"]) else row.choose()

    def weight(node: list[int], token: int) -> float:
        logits = logits_after([*prompt, *tokens, *node][-1])
        return sum(math.exp(logits[one]) for one in (ends if token in ends else [token]))

    def share(node: list[int], token: int) -> float:
        children = {one[len(node)] for one in choices if one[: len(node)] == node}
        return weight(node, token) / sum(weight(node, child) for child in children)

    def softmax(node: list[int], token: int) -> float:
        weights = [*map(math.exp, logits_after([*prompt, *tokens, *node][-1]))]
        return weights[token] / sum(weights)

    def whole(one: list[int]) -> float:
        begun = [other[: len(one) + 1] for own in spellings for other in own]
        last = (t for t, c in enumerate(classes) if moves[-1][c] >= 0 and [*one, t] not in begun)
        text = math.prod(softmax(one[:at], token) for at, token in enumerate(one))
        return text * sum(softmax(one, token) for token in last)

    while not (choices and state == len(moves) - 1):
        if len(tokens) == limit or (tokens and tokens[-1] in ends):
            break
        logits = [
            logit if token < len(classes) and moves[state][classes[token]] >= 0 else -math.inf
            for token, logit in enumerate(logits_after([*prompt, *tokens][-1]))
        ]
        followed = draft[: len(tokens)] == tokens and len(draft) > len(tokens)
        if forced and forced[state] >= 0:
            unsketched.add(len(tokens))
            tokens.append(forced[state])
        else:
            tokens.append(pick(logits, draft[len(tokens)] if followed else -1))
        state = moves[state][classes[tokens[-1]]]
    else:
        if forced:
            weights = [sum(map(whole, own)) for own in spellings]
            shares = [*(one / sum(weights) for one in weights), sum(weights)]
            unsketched.update(range(len(tokens) + 1, limit))
        else:
            shares = [math.prod(share(c[:at], c[at]) for at in range(len(c))) for c in choices]
        rest, scores = draft[len(tokens) :], [*map(math.log, shares[: len(choices)])]
        number = pick(scores, choices.index(rest) if rest in choices else -1)
        tokens = [*tokens, *choices[number]][:limit]
    pairs = zip([prompt[-1], *tokens], tokens, strict=False)
    rows = (Row(logits_after(a), 0, fields).sketch(b) for a, b in pairs)
    return tokens, shares, [[0.0] * 4 if at in unsketched else row for at, row in enumerate(rows)]


def batch_drafts(data: bytes, count: int) -> list[list[int]] | None:
    """The tokens of each prompt in the draft of a batch; ``None`` if it is malformed."""
    if not data or data[0] not in (1, 2, 3, 4):
        return None
    width, rest, drafts = data[0], data[1:], []
    while rest:
        length = int.from_bytes(rest[:4], "big")
        if len(rest) < 4 + length or length % width:
            return None
        record, rest = rest[4 : 4 + length], rest[4 + length :]
        tokens = (record[at : at + width].ljust(4, b"\0") for at in range(0, length, width))
        drafts.append([int.from_bytes(token, "little", signed=True) for token in tokens])
    return drafts if len(drafts) == count else None
