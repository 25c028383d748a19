"""Tiny decoders in the builder's form, and a comparison of a GPU's child with onnxruntime."""

from __future__ import annotations

import json
from contextlib import aclosing
from typing import NamedTuple

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.convert import quantiser
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.generation import draft_of, prompt_bundle, with_draft
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.gpu_children import GpuChildren
from p2pfleet.sandbox.inside.generation.native import load
from tests.generation import masked
from tests.generation.seeing import seeing
from tests.generation.tiny import decoder
from tests.generation.tiny_model import END, write_model
from tests.native_gpu.environment import DEVICE, PYTHON, in_pytorch
from tests.support.generation.masks import arrays

CONFIG = SandboxConfig(memory_bytes=2**35, nice=0, idle=False)
LIMITS = Limits(2**33, 600_000, 2**20)
HALF_TOLERANCE, HALF_RELATIVE = 5e-4, 5e-3
"""Of a job's sketches and probabilities."""


def built(sees=False, **how):
    """Return the tiny decoder. Like the builder's, it has the mask's width as its total length."""
    model = onnx.load_from_string(seeing("genai", **how) if sees else decoder("genai", **how))
    model.graph.initializer.append(numpy_helper.from_array(np.array(1), "second"))
    first = [
        helper.make_node("Shape", ["attention_mask"], ["mask_shape"]),
        helper.make_node("Gather", ["mask_shape", "second"], ["total"]),
    ]
    for node in model.graph.node:
        if node.op_type == "ReduceMax":
            node.CopyFrom(helper.make_node("Cast", ["total"], node.output, to=TensorProto.INT32))
    for node in reversed(first):
        model.graph.node.insert(0, node)
    return model.SerializeToString()


def write_built(folder, precision="float32", **how):
    write_model(folder)
    model = onnx.load_from_string(built(**{"vocabulary": END + 1, **how}))
    quantiser.write_model(model, {}, quantiser.Rounding(precision), folder)
    return folder


class Published(NamedTuple):
    """A model as its volunteers get it."""

    model: bytes
    options: RunOptions
    blobs: dict

    @classmethod
    def of(cls, folder, decoding=Decoding(12, (END,)), masks=None):  # noqa: B008
        blobs = {}

        def keep(blob):
            blobs[cid_of(blob)] = bytes(blob)
            return cid_of(blob)

        model, weights, _ = store_decoder(folder / "model.onnx", keep)
        model = masked.with_masks(model, masks) if masks else model
        return cls(model, RunOptions(decoding=decoding, weights=weights), blobs)

    @property
    def weights(self):
        return b"".join(self.blobs[one.cid] for one in self.options.weights)

    def save(self, folder):
        """Write it for a script in PyTorch's Python."""
        (folder / "graph").write_bytes(self.model)
        (folder / "weights").write_bytes(self.weights)
        terms = CONFIG.terms(LIMITS, len(self.model), self.options)
        (folder / "terms.json").write_text(json.dumps(terms))
        return folder


async def on_gpu(published, units, python=PYTHON, limits=LIMITS):
    """Return the outputs of a group in a GPU's child; ``None`` for a unit that it sets aside."""
    async with aclosing(GpuChildren(python, DEVICE, CONFIG, published.blobs.get)) as gpus:
        child = await gpus.start_on(DEVICE, published.model, limits, published.options)
        await child.load()
        running, found = dict(enumerate(units)), {}
        while running:
            for number, done in (await child.advance(running)).items():
                found[number] = done and done.outputs
                del running[number]
    return [found[number] for number in range(len(units))]


def answered(published, units, folder, **options):
    """Return the figures of ``answers.py`` with these options, and the outputs."""
    for old in folder.glob("*.unit"):
        old.unlink()
    paths = [folder / f"{number:05}.unit" for number in range(len(units))]
    for path, unit in zip(paths, units, strict=True):
        path.write_bytes(unit)
    given = (f"{name}={value}" for name, value in options.items())
    found = json.loads(in_pytorch("answers.py", published.save(folder), DEVICE, *given))
    return found, [path.with_suffix(".out").read_bytes() for path in paths]


def distance(published, units, outputs):
    """Have onnxruntime check each answer at half of a job's gap, and return the largest error."""
    terms = CONFIG.terms(LIMITS, len(published.model), published.options)
    weights = memoryview(published.weights) if published.blobs else None
    native, largest = load(memoryview(published.model), terms, weights), 0.0
    for unit, output in zip(units, outputs, strict=True):
        bundle = with_draft(unit, draft_of(output), published.options.decoding.gap_ppm // 2)
        ours, theirs = arrays(bytes(native.run(memoryview(bundle), 2**20))), arrays(output)
        assert ours["tokens"].tolist() == theirs["tokens"].tolist()
        if "probabilities" in ours:
            np.testing.assert_allclose(
                theirs["probabilities"], ours["probabilities"], HALF_RELATIVE, HALF_TOLERANCE
            )
        largest = max(largest, float(np.abs(ours["sketch"] - theirs["sketch"]).max()))
    return largest


def free_text(longest=300):
    """Prompts that share a beginning, and end at different times."""
    random = np.random.default_rng(7)
    texts = [
        [*range(5, 17), *random.integers(0, 256, n).tolist()] for n in (3, 40, 0, longest, 70, 1)
    ]
    return [prompt_bundle(text, 12 - number, number) for number, text in enumerate(texts)]


def with_masks(longest=300):
    """The same prompts under a schema, with choices, and with choices after free text."""
    prompts = [arrays(one)["prompt"].tolist() for one in free_text(longest)]
    masks = (masked.JSON, masked.CHOSEN, masked.REASONED)
    return [prompt_bundle(prompt, 30, mask=mask) for mask in masks for prompt in prompts]


async def largest_error(folder, longest=300):
    """Compare free text, a schema and choices."""
    plain = Published.of(folder)
    labels = Published.of(folder, Decoding(30, (END,)), masks())
    return max([
        distance(one, units, await on_gpu(one, units))
        for one, units in ((plain, free_text(longest)), (labels, with_masks(longest)))
    ])  # fmt: skip


def masks():
    from p2pfleet.tasks.masks import Masks
    from tests.generation.tiny_model import tokenizer

    made = Masks(tokenizer(), (END,))
    made.schema(masked.SCHEMA)
    made.choices(masked.CHOICES)
    made.choices(masked.CHOICES, "", [masked.CLOSING])
    return made.encoded().decode()
