"""A tab's side of the decoding loop, on the processor and in this process."""

import json
from math import prod

import numpy as np
import onnx

from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.sandbox.inside.generation.remote import load_remote
from p2pfleet.sandbox.inside.generation.remote_graph import TABLE_ROWS
from p2pfleet.sandbox.inside.model import open_session
from p2pfleet.sandbox.inside.units import Result, Spec
from p2pfleet.tables.inputs import arrays_from_bundle
from tests.generation.tiny import POSITIONS
from tests.support.generation.groups import Grouped
from tests.support.generation.loop import CONFIG


class FakeTab(Grouped):
    """A group whose attention ignores positions, and whose tables have no bounds, as on WebGPU.

    Args:
        fault: Changes the inputs and the operations of each call.

    Attributes:
        calls: The tokens, the rows of logits and the copies of each call after the trial.
    """

    def __init__(self, model, decoding, fault=lambda feeds, operations: None):
        self._file, self._fault, self.buffers, self.calls = bytearray(model), fault, {}, []
        terms = CONFIG.terms(Limits(2**28, 10**9, 2**20), 1, RunOptions(decoding=decoding))
        self.model = load_remote(memoryview(model), terms._replace(remote_tokens=1), self._call)
        self.calls.clear()

    def _call(self, bundle):
        feeds = {name: one.copy() for name, one in arrays_from_bundle(bytes(bundle), 2**30).items()}
        script = json.loads(feeds.pop("script").tobytes())
        if "patches" in script:
            return self._open(script["patches"])
        self._fault(feeds, operations := script["operations"])
        for kind, *given in operations:
            getattr(self, f"_{kind}")(*given)
        if TABLE_ROWS in feeds:
            feeds[TABLE_ROWS] %= POSITIONS
        past, present = self._tensors(script["past"]), self._tensors(script["present"])
        logits, *values = self._session.run(["logits", *present], feeds | past)
        for tensor, value in zip(present.values(), values, strict=True):
            tensor[...] = value
        copies = sum(one[0] == "copy" for one in operations)
        self.calls.append((feeds["input_ids"].size, logits.shape[1], copies))
        return memoryview(bytes(Result((Spec("logits", "float32", logits.shape),), [logits])))

    def _open(self, patches):
        for offset, data in patches:
            self._file[offset : offset + len(data)] = data
        model = onnx.load_from_string(bytes(self._file))
        for node in model.graph.node:
            if node.op_type == "GroupQueryAttention" and node.input[9:]:
                node.input[9] = ""
        self._session = open_session(model.SerializeToString())

    def _tensors(self, bindings):
        return {
            name: self.buffers[number].view("f4")[: prod(shape)].reshape(shape)
            for name, number, shape in bindings
        }

    def _new(self, number, size):
        self.buffers[number] = np.zeros(size, np.uint8)

    def _free(self, number):
        del self.buffers[number]

    def _copy(self, count, size, target, to, to_stride, source, start, stride):
        assert target != source
        for at in range(count):
            taken = self.buffers[source][start + at * stride :][:size]
            self.buffers[target][to + at * to_stride :][:size] = taken
