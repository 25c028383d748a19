"""A decoder as a model whose units are prompts and whose outputs are answers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from ..bundle import Entry
from ..terms import ChildLimits
from ..units import ModelError, Spec, UnitModel
from .answer import Answer
from .engine import Engine
from .group import Group
from .loop import Reader
from .mask_format import MASKS_KEY, VERSION_2
from .masks import read_masks, sequences
from .names import FEW_LOGITS, PIXELS, SOURCE
from .packer import Packer
from .pictures import PICTURE_INPUTS, shift_after, with_pictures
from .sampling import SKETCH_COLUMNS, Sampling
from .sources import SOURCE_INPUTS, with_source

INPUTS = (
    Spec("prompt", "int32", (None,)),
    Spec("max_tokens", "int32", ()),
    Spec("stream", "int64", ()),
)
OWN_INPUTS = (Spec("sampling", "int32", (2,)), Spec("stops", "int32", (None,)))
"""What follows in a unit that has its own decoding."""
STOP_NUMBERS_MAX = 4_096
MASK_INPUT = Spec("mask", "int32", ())
SKIPPABLE_INPUT = Spec("skippable", "float64", ())
"""What the node appends after the mask if the job's tolerance allows for skipped spellings."""
CHECK_INPUTS = (Spec("draft", "int32", (None,)), Spec("gap", "float64", ()))
"""What the node appends to a unit's input to have a draft checked."""
OUTPUTS = (Spec("tokens", "int32", (None,)), Spec("sketch", "float32", (None, SKETCH_COLUMNS)))
PROBABILITIES = Spec("probabilities", "float32", (None,))
"""A third output in a job with masks."""


class Graph(NamedTuple):
    """The properties of a loaded decoder. ``packed_bytes`` is the engine's copy of its weights."""

    metadata: Mapping[str, str]
    needs: tuple[str, ...]
    quantised: bool = False
    packed_bytes: int = 0


class Decoder(UnitModel):
    """Generates one answer in :meth:`run`, or many in ``group``. Cache and logits stay inside."""

    def __init__(self, engine: Engine, graph: Graph, terms: ChildLimits) -> None:
        super().__init__()
        assert terms.decoding is not None
        self.set_decoding(*terms.decoding)
        metadata, self.needs, self.quantised, packed_bytes = graph
        self._engine, self._layout = engine, engine.layout
        self._masks = read_masks(metadata.get(MASKS_KEY, ""))
        self.needs += ("masks",) if self._masks else ()
        self.needs += ("few_logits",) if FEW_LOGITS in metadata else ()
        if metadata.get(MASKS_KEY, "").startswith(VERSION_2) or self._layout.has_tree_inputs:
            self.needs += ("masks_2",)
        self.needs += ("states",) if self._layout.needs_states else ()
        self.needs += ("in_place",) if self._layout.appends else ()
        self._texts = Reader(engine, bool(self._masks) or FEW_LOGITS in metadata)
        free = terms.memory_bytes - 3 * terms.model_bytes - packed_bytes
        free -= sum(mask.classes.nbytes + mask.moves.nbytes for mask in self._masks)
        packer = Packer(engine, free, terms.model_bytes + terms.weights_bytes, terms.cpu_ms)
        self.group = Group(engine, self._texts, packer, terms.cpu_ms)
        self.inputs, self.outputs = INPUTS, OUTPUTS + ((PROBABILITIES,) if self._masks else ())

    def set_decoding(
        self, max_tokens: int, ends: Sequence[int], temperature: float, top_p: float, seed: int
    ) -> None:
        """Set the job's terms for the units that arrive from now on."""
        self._max_tokens, self._ends = max_tokens, tuple(ends)
        self._temperature, self._top_p, self._seed = temperature, top_p, seed

    def clock_ns(self) -> int:
        """Read the engine's clock."""
        return self._engine.clock_ns()

    def call_shapes(self, unit: list[Any]) -> list[Any]:
        """Return the shapes of one pass over the whole prompt, and of any tile or source."""
        (length,) = dict(unit).get("prompt", (1,))
        shapes = [(name, one.shape) for name, one in self._layout.first_feeds(length).items()]
        return shapes + [(name, shape) for name, shape in unit if name in (PIXELS, SOURCE)]

    def join(self, number: int, bundle: memoryview) -> None:
        """Add the unit with the input ``bundle`` to the group."""
        try:
            self.group.add(number, self._answer(self._feeds(bundle)))
        except ModelError:
            self.group.add(number, None)

    def _expected(self, entries: list[Entry]) -> tuple[Spec, ...]:
        names = {one.name for one in entries}
        unit = (
            INPUTS
            + (PICTURE_INPUTS if "tiles" in names and self._layout.sees else ())
            + (SOURCE_INPUTS if self._layout.encodes else ())
            + (OWN_INPUTS if "sampling" in names else ())
            + ((MASK_INPUT,) if "mask" in names else ())
            + ((SKIPPABLE_INPUT,) if "skippable" in names else ())
        )
        checking = unit + CHECK_INPUTS
        return checking if len(entries) == len(checking) else unit

    def _answer(self, feeds: dict[str, Any]) -> Answer:
        prompt, limit = feeds["prompt"].tolist(), min(int(feeds["max_tokens"]), self._max_tokens)
        if not prompt or min(prompt) < 0 or limit < 1:
            raise ModelError(
                "input", "a prompt needs at least one token, none negative, and max_tokens >= 1"
            )
        rules = None
        if "tiles" in feeds:
            prompt = with_pictures(prompt, feeds["tiles"], feeds["pixels"], self._layout.has_planes)
        if "source" in feeds:
            prompt, rules = with_source(prompt, feeds["source"], feeds["rules"])
        shift = shift_after(prompt) if rules or "tiles" in feeds else None
        temperature, top_p, stops = self._temperature, self._top_p, frozenset[tuple[int, ...]]()
        if "sampling" in feeds:
            temperature, top_p = (one / 10**6 for one in feeds["sampling"].tolist())
            if not (0 <= temperature <= 10 and 0 < top_p <= 1) or (
                len(feeds["stops"]) > STOP_NUMBERS_MAX
            ):
                raise ModelError("input", "its temperature, top-p or stops are out of bounds")
            stops = frozenset(sequences(feeds["stops"].tolist()))
        mask = None
        if "mask" in feeds:
            if not 0 <= feeds["mask"] < len(self._masks):
                raise ModelError("input", "the model has no mask of that number")
            mask = self._masks[int(feeds["mask"])]
        sampling = Sampling(temperature, top_p, self._seed, int(feeds["stream"]))
        draft = feeds["draft"].tolist() if "draft" in feeds else []
        gap, skippable = (float(feeds.get(name, 0)) for name in ("gap", "skippable"))
        masking = mask, bool(self._masks), skippable
        checking = self._ends, draft, gap, stops
        return Answer(prompt, limit, sampling, *checking, *masking, shift, rules)

    def _call(self, feeds: dict[str, Any]) -> list[Any]:
        answer = self._answer(feeds)
        if answer.draft:
            try:
                return self._alone(answer)
            except ModelError:
                raise
            except Exception:
                # A stranger's draft, such as one with unknown token ids, must not fail the unit.
                answer = replace(answer, draft=[])
                self.group.free_tree()
        return self._alone(answer)

    def _alone(self, answer: Answer) -> list[Any]:
        # Jobs that regenerate have no drafts, and need the same bytes from every release.
        if not (answer.draft and self.group.pack_alone(answer)):
            self._texts.read(answer, reference=not answer.draft)
        self._texts.finish(answer)
        answer.conclude(self._texts.read)
        return answer.outputs()
