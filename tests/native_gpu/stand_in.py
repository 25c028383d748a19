"""``python stand_in.py -B boot.py ...``: a GPU's child whose model answers at once.

It finds the limit that the processor sets for a fast card. The model's logits must depend only on
the last token, so that each row of them is computed once. The decoding loop is the real one, and
the cache's copies are launched on tensors without values.
"""

import importlib
import sys
from functools import cache
from pathlib import Path
from types import ModuleType

_, boot, mode, *libraries = sys.argv[1:]
sys.path[:] = [*sys.path[1:], *libraries]
package = sys.modules["inside"] = ModuleType("inside")
package.__path__ = [str(Path(boot).parent)]

import numpy as np  # noqa: E402
import torch  # noqa: E402

loading, logits, stacks, terms, names = (
    importlib.import_module(f"inside.{name}")
    for name in ("device.loading", "device.logits", "device.stacks", "terms", "generation.names")
)


class Nowhere(loading.Device):
    def __init__(self):
        super().__init__("meta")


class Instant(loading.DeviceEngine):
    wide_tokens = property(lambda _: terms.GROUP_ROWS_MAX, lambda *_: None)

    def zeros(self, shape, dtype, mapped=False):
        return stacks.Buffer(Nowhere(), torch.empty(tuple(shape), device="meta"))

    def _step(self, _, feeds):
        tokens = feeds["input_ids"]
        tokens = tokens[:, feeds.get(names.LOGITS_AT, slice(None))]
        tokens = tokens[:, int(feeds.get(names.LOGITS_FROM, [0])[0]) :]
        rows = np.arange(tokens.size).reshape(tokens.shape)
        return logits.Logits(Remembered(self, tokens.ravel().tolist()), rows)

    @cache  # noqa: B019
    def after(self, token):
        empty = [torch.zeros([n or 1 for n in one.empty.shape]) for one in self.layout.caches]
        feeds = self.layout.feeds([[token]], (), np.ones((1, 1), np.int64))
        return np.asarray(super()._step(empty, feeds))[0, 0]


class Remembered(logits.CallLogits):
    answers = {}  # noqa: RUF012

    def __init__(self, engine, tokens):
        super().__init__(None, engine.after(0)[None])
        self.engine, self.tokens = engine, tokens

    def answer(self, row, query):
        assert not hasattr(query, "sampling") or not query.sampling.temperature
        key = self.tokens[row], *(query[2:] if hasattr(query, "sampling") else query[1])
        if key not in self.answers:
            self.answers[key] = query.run(self.engine.after(self.tokens[row]))
        return self.answers[key]


def packed(products, room, place=loading.place):
    return place(products, 0) - 2**38  # its cache takes no memory


loading.DeviceEngine, loading.place = Instant, packed
importlib.import_module("inside.alone").main(*mode.split(",")[1:])
