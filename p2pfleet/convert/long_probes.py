"""Run the long probes of ``miniature.py`` through the volunteers' decoding loop."""

import json
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet.convert.loading import UNLIMITED, LoadedModel
from p2pfleet.core.model.decoding import TOKENS_MAX, Decoding
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.models import ModelSource
from p2pfleet.models.generation.long_texts import usable_context
from p2pfleet.sandbox.inside.generation.decoder import Decoder
from p2pfleet.sandbox.inside.generation.sampling import sketch
from p2pfleet.tables.inputs import arrays_from_bundle

TOLERANCE = 0.01
"""In logits. Angles at high positions are rounded more coarsely than anything in a short text."""


def distances(folder: Path) -> dict[str, float]:
    """Return how far the logits of each probe in ``folder`` are from those of transformers.

    Each answer is generated in a group, and that of transformers is checked as a draft.

    Raises:
        ModelError: Volunteers could not run the model.
    """
    if not (folder / "probes.json").exists():
        return {}
    path = folder / "model.onnx"
    context = usable_context(ModelSource(path, folder.name), TOKENS_MAX, [])
    probes = json.loads((folder / "probes.json").read_bytes())
    probes = [one for one in probes if len(one["prompt"] + one["answer"]) <= context]
    loaded, found = LoadedModel(path, Decoding(TOKENS_MAX)), {}
    decoder = loaded.model
    assert isinstance(decoder, Decoder)
    for number, probe in enumerate(probes):
        unit = prompt_bundle(probe["prompt"], len(probe["answer"]))
        draft = {"draft": np.array(probe["answer"], np.int32), "gap": np.array(np.inf)}
        checked = loaded.run(arrays_from_bundle(unit, UNLIMITED) | draft)
        decoder.join(number, memoryview(unit))
        while decoder.group.busy:
            decoder.group.advance()
        grouped = decoder.group.finished[number]
        found[f"a prompt of {len(probe['prompt']):,} tokens"] = max(
            _distance(probe, checked["tokens"], checked["sketch"]),
            np.inf if grouped is None else _distance(probe, grouped.tokens, grouped.sketch),
        )
    return found


def _distance(probe: dict[str, Any], tokens: Any, sketches: Any) -> float:
    """Compare up to the first other token, which only a near-tie leaves within the tolerance."""
    apart = []
    for logits, theirs, ours, row in zip(
        probe["logits"], probe["answer"], tokens, sketches, strict=True
    ):
        apart.append(np.abs(sketch(np.array(logits, np.float32), ours) - row).max())
        if ours != theirs:
            break
    return float(np.max(apart))
