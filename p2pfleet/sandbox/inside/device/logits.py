"""Keep a call's logits on the device, and answer the loop's queries there (``queries.py``).

A row of a large vocabulary has half a megabyte, and its answer has a few numbers. A row is
downloaded only if its answer is not finite, or if a draft proposes another token than the best.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..generation.masks import Mask
from ..generation.queries import Branch, Draw, Query, Weights, whole
from ..generation.sampling import MIXERS, Array, increments, noise_keys, quarters, sketch_of
from .hardware import Device, reporting_faults

LOGITS_MAX = 2**25
"""So many logits are reduced at once. Sampling takes about 30 bytes for each."""

_Reduced = tuple[Tensor, Callable[[Array], Sequence[Any]]]
"""A float32 table with a row for each query, and what makes answers of it on the host."""


class Logits:
    """Some ``rows`` of a call's logits, with the methods of numpy's arrays that the loop uses."""

    def __init__(self, call: CallLogits, rows: Array) -> None:
        self._call, self._rows = call, rows

    @property
    def shape(self) -> tuple[int, ...]:
        """Its shape, which ends with the vocabulary."""
        return *self._rows.shape, self._call.values.shape[1]

    @property
    def ndim(self) -> int:
        """The number of its axes."""
        return self._rows.ndim + 1

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, index: Any) -> Logits:
        return Logits(self._call, self._rows[index])

    def __iter__(self) -> Iterator[Logits]:
        return (Logits(self._call, one) for one in self._rows)

    def __array__(self, dtype: object = None, copy: object = None) -> Array:
        return self._call.download(self._rows)

    def copy(self) -> Logits:
        """Return itself, since no later call overwrites it."""
        return self

    def announce(self, query: Query) -> None:
        """Have ``query`` answered together with the next one that is asked."""
        self._call.announced[int(self._rows)] = query

    def ask(self, query: Query) -> Any:
        """Return the answer for a single row."""
        found = self._call.answer(int(self._rows), query)
        return query.run(whole(self)) if found is None else found  # that raises the exact error


def on_device(device: Device, logits: Tensor) -> Logits:
    """Return a handle of all of a call's ``logits``."""
    call = CallLogits(device, logits.flatten(0, -2))
    return Logits(call, np.arange(len(call.values)).reshape(tuple(logits.shape[:-1])))


class CallLogits:
    """The ``values`` of one call, with a row for each token, and the queries ``announced``."""

    def __init__(self, device: Device, values: Tensor) -> None:
        self._device, self.values = device, values
        self.announced: dict[int, Query] = {}
        self._answers: dict[int, tuple[Query, Any]] = {}

    @reporting_faults()
    def download(self, rows: Array) -> Array:
        """Return whole rows."""
        return self._device.download(self._taken(rows.ravel())).reshape(*rows.shape, -1)

    def answer(self, row: int, query: Query) -> Any:
        """Return the answer, or ``None`` if the host must find out what is wrong with the row."""
        if row not in self._answers or self._answers[row][0] != query:
            self.announced[row] = query
            self._answer_all()
        return self._answers[row][1]

    @reporting_faults()
    def _answer_all(self) -> None:
        """Reduce the rows of each kind of query together, and wait for the device once."""
        kinds: dict[Hashable, list[int]] = defaultdict(list)
        for row, query in self.announced.items():
            kinds[_kind(query)].append(row)
        step = max(1, LOGITS_MAX // self.values.shape[1])
        chunks = [
            rows[at : at + step] for rows in kinds.values() for at in range(0, len(rows), step)
        ]
        reduced = list(map(self._reduce, chunks))
        found = self._device.download(torch.cat([table.flatten() for table, _ in reduced]))
        for rows, (table, read) in zip(chunks, reduced, strict=True):
            own, found = np.split(found, [table.numel()])
            for row, answer in zip(rows, read(own.reshape(len(rows), -1)), strict=True):
                self._answers[row] = self.announced.pop(row), answer

    def _reduce(self, rows: list[int]) -> _Reduced:
        queries: list[Any] = [self.announced[row] for row in rows]
        reduce = _draw if isinstance(queries[0], Draw) else _weigh
        return reduce(self._device, self._taken(np.array(rows)), queries)

    def _taken(self, rows: Array) -> Tensor:
        return self.values.index_select(0, self._device.upload(rows.astype(np.int64)))


def _kind(query: Query) -> Hashable:
    if isinstance(query, Branch):
        return query.mask
    return query.mask, query.sampling.temperature > 0, query.sampling.top_p < 1


def _draw(device: Device, logits: Tensor, draws: list[Draw]) -> _Reduced:
    scores, first = logits, draws[0]
    if first.mask is not None:
        scores = _masked(device, logits, first.mask, [one.state for one in draws])
    if first.sampling.temperature:
        scores = _noisy(device, scores, draws)
    best, tokens = scores.max(1, keepdim=True)
    return torch.cat((_maxima(logits), logits.gather(1, tokens), best, tokens.float()), 1), _drawn


def _drawn(table: Array) -> list[tuple[int, Array] | None]:
    is_sound = np.isfinite(table[:, :-1].max(1)) & np.isfinite(table[:, -2])
    with np.errstate(invalid="ignore"):
        sketches = sketch_of(table[:, :-3], table[:, -3:-2])
    each = zip(table[:, -1].tolist(), sketches, is_sound.tolist(), strict=True)
    return [(int(token), sketch) if sound else None for token, sketch, sound in each]


def _noisy(device: Device, logits: Tensor, draws: list[Draw]) -> Tensor:
    """Return the scores of ``sampling.py`` over the temperature, up to the rounding of float32."""
    samplings = [one.sampling for one in draws]
    terms = np.array([(one.temperature, one.top_p) for one in samplings], np.float32)
    temperature, top_p = device.upload(terms).chunk(2, 1)
    scores = (logits - logits.amax(1, keepdim=True)).div_(temperature)
    if samplings[0].top_p < 1:
        descending = scores.sort(1, descending=True).values
        sums = descending.exp().cumsum(1)
        last = (sums < top_p * sums[:, -1:]).sum(1, keepdim=True).clamp_max_(sums.shape[1] - 1)
        scores.masked_fill_(scores < descending.gather(1, last), -np.inf)
        del descending, sums
    keys = noise_keys(samplings, [one.position for one in draws]).view(np.int64)
    bits = device.upload(keys)[:, None] + _increments(device, logits.shape[1])
    for shift, multiplier in MIXERS:
        bits ^= (bits >> shift).bitwise_and_(2 ** (64 - shift) - 1)  # PyTorch shifts the sign in
        if multiplier > 1:
            bits *= multiplier - 2**64  # as a signed number
    # A negative number is the uniform one minus 1, which float32 holds closely where it matters.
    uniform = bits.float().mul_(2.0**-64)
    return scores.sub_(torch.where(uniform < 0, uniform.log1p(), uniform.log()).neg_().log_())


@lru_cache(1)
def _increments(device: Device, size: int) -> Tensor:
    return device.upload(increments(size).view(np.int64))


def _weigh(device: Device, logits: Tensor, branches: list[Branch]) -> _Reduced:
    width, size = max(1, *(len(one.children) for one in branches)), logits.shape[1]
    children = np.full((len(branches), width), size)
    for row, one in zip(children, branches, strict=True):
        row[: len(one.children)] = one.children
    places = device.upload(children.clip(max=size))
    wider = torch.nn.functional.pad(logits, (0, 1), value=-np.inf)  # a place for missing children
    values, largest = wider.gather(1, places), _maxima(logits)
    spread = (logits - largest.amax(1, keepdim=True)).exp_().sum(1, keepdim=True).log_()
    others = wider.scatter_(1, places, -np.inf)[:, :size]
    ending = _masked(device, others, branches[0].mask, [-1]).logsumexp(1, keepdim=True)
    return torch.cat((values, largest, spread, ending), 1), partial(_weighed, branches, size, width)


def _weighed(branches: list[Branch], size: int, width: int, table: Array) -> list[Weights | None]:
    return [
        Weights(row[width:-2], float(row[-2]), row[: len(one.children)], float(row[-1]))
        if np.isfinite(row[-2]) and max(one.children, default=0) < size
        else None
        for one, row in zip(branches, table, strict=True)
    ]


def _maxima(logits: Tensor) -> Tensor:
    bounds = pairwise(quarters(logits.shape[1]))
    return torch.stack([logits[:, start:end].amax(1) for start, end in bounds], 1)


def _masked(device: Device, logits: Tensor, mask: Mask, states: list[int]) -> Tensor:
    """Return minus infinity for the tokens that each row's state, or the only one, forbids."""
    forbidden = np.pad(mask.moves[states] < 0, ((0, 0), (0, 1)), constant_values=True)
    by_token = device.upload(forbidden).index_select(1, _classes(device, mask, logits.shape[1]))
    return logits.masked_fill(by_token, -np.inf)


@lru_cache(32)
def _classes(device: Device, mask: Mask, size: int) -> Tensor:
    """Return the class of each token. Those beyond the mask get a further one."""
    classes = np.full(size, mask.moves.shape[1], np.int64)
    classes[: len(mask.classes)] = mask.classes[:size]
    return device.upload(classes)
