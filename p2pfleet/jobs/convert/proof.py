"""Compare a converted model, from tokenising to pooling, with the answers of its own library."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Mapping
from math import inf
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet.adapters.inputs import Array, arrays_from_bundle
from p2pfleet.adapters.inputs.bundle_file import read_bundles
from p2pfleet.adapters.inputs.row_index import read_row_index
from p2pfleet.adapters.models import ModelSource, store_model
from p2pfleet.adapters.sandbox.config import SandboxConfig
from p2pfleet.adapters.sandbox.inside.generation.decoder import load
from p2pfleet.adapters.sandbox.inside.model import ModelError
from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.jobs.submit.generation.decoder import store_decoder
from p2pfleet.jobs.tasks import prepare_task, task_class, task_results
from p2pfleet.jobs.tasks.texts import DEFAULT_MAX_TOKENS

TOLERANCE = 1e-3
"""The largest relative difference of two vectors, scores or probabilities."""
PICTURE_TOLERANCE = {"values": 1e-2, "labels": 5e-2}
"""Scaling only a picture's centre rounds a few pixels the other way."""

_LONG = " ".join(
    f"On day {day} the river {('rose', 'froze', 'dried up')[day // 40 % 3]} near the old mill."
    for day in range(240)
)
_FOREIGN = "Привет, мир! 今天天气很好。 مرحبا بالعالم Ελληνικά Größe café 🙂"
TEXTS = {
    "a short text": "The film was better than I had expected.",
    "a single word": "Hello",
    "a text with capitals and spaces": "  NASA's  2nd probe\tcost $1,250.50 (!)\nWhy? ",
    "a non-Latin text": _FOREIGN,
    "a text above the length limit": _LONG,
}
PAIRS = {
    "a short pair": ("How tall is Mount Everest?", "Mount Everest is 8,849 metres high."),
    "a non-Latin pair": ("Какая погода?", _FOREIGN),
    "a pair above the length limit": ("When did the river freeze?", _LONG),
}
PROMPTS = {
    "a short prompt": "The capital of France is",
    "a non-Latin prompt": _FOREIGN,
    "a long prompt": _LONG[:2500],
}
_PICTURES = {"a wide picture": (517, 301), "a tall picture": (333, 641), "a small one": (97, 83)}
_NEGLIGIBLE = 1e-4
_UNLIMITED = 2**40


class Mismatch(Exception):
    """The converted model gives another result than its library; the message says where."""


def write_probes(path: Path) -> None:
    """Write the probes for the exporter, with the pictures beside them."""
    from PIL import Image

    pictures, random = {}, np.random.default_rng(0)
    for number, (name, size) in enumerate(_PICTURES.items()):
        patches = Image.fromarray(random.integers(0, 256, (9, 11, 3), np.uint8))
        pictures[name] = str(path.with_name(f"picture{number}.png"))
        patches.resize(size, Image.Resampling.NEAREST).save(pictures[name])
    probes = {"texts": TEXTS, "pairs": PAIRS, "prompts": PROMPTS, "pictures": pictures}
    path.write_text(json.dumps(probes | {"longest": DEFAULT_MAX_TOKENS}), "utf-8")


def prove(model: ModelSource, probes_file: Path) -> dict[str, float]:
    """Run the exporter's checks, and return the distance from the library for each probe.

    Raises:
        Mismatch: A result differs, or volunteers would refuse the model.
        P2pfleetError: The task refuses the model.
    """
    probes, distances = json.loads(probes_file.read_bytes()), {}
    for check in json.loads(probes_file.with_name("checks.json").read_bytes()):
        named = probes[check["probes"]]
        with tempfile.TemporaryDirectory(dir=probes_file.parent) as folder:
            try:
                rows = _run(model, check, list(named.values()), Path(folder))
                for at, (name, row) in enumerate(zip(named, rows, strict=True)):
                    distances[name] = _compare(check, at, name, *row)
            except ModelError as error:
                reason = " ".join(error.reason.split()).rstrip(".")
                raise Mismatch(f"volunteers could not run it: {reason:.300}") from None
    return distances


def _run(
    model: ModelSource, check: Mapping[str, Any], rows: list[Any], folder: Path
) -> Iterator[tuple[Mapping[str, Any], Mapping[str, Array], Array | str]]:
    """Do as a job would. Yield each row's task, its unit's inputs, and its output or its fault."""
    if check["probes"] == "pairs":
        rows = [tuple(row) for row in rows]
    task = task_class(check["task"])(**check.get("options", {}))
    files = prepare_task(task, model, rows, folder)
    weights = bytearray()

    def keep(blob: bytes) -> Cid:
        weights.extend(blob)
        return cid_of(blob)

    data, blobs, _ = (store_decoder if files.decoding else store_model)(files.model, keep)
    options = RunOptions(decoding=files.decoding, weights=blobs)
    limits = Limits(_UNLIMITED, _UNLIMITED, _UNLIMITED)
    terms = SandboxConfig(memory_bytes=_UNLIMITED).terms(limits, len(data), options)
    loaded = load(memoryview(data), terms, memoryview(weights) if weights else None)
    units = []
    for _, bundle in read_bundles(files.inputs):
        result = loaded.run(memoryview(bundle), _UNLIMITED)
        output = bytearray(result.size)
        result.write(memoryview(output))
        units.append([arrays_from_bundle(bytes(one), _UNLIMITED) for one in (bundle, output)])
    for indexed in read_row_index(files.rows):
        about = indexed.task or {}
        results = task_results(about)
        places = (one.to_pylist() for one in (indexed.units, indexed.offsets, indexed.errors))
        for unit, offset, error in zip(*places, strict=True):
            if error is not None:
                yield about, {}, error
                continue
            inputs, outputs = units[unit]
            found = outputs[results.output]
            yield about, inputs, found if results.whole else found[offset]


def _compare(
    check: Mapping[str, Any],
    at: int,
    name: str,
    about: Mapping[str, Any],
    inputs: Mapping[str, Array],
    found: Array | str,
) -> float:
    """Return the distance of row ``at`` from the library's result, or raise :class:`Mismatch`."""
    if "answers" in check and check["answers"][at] is None:  # longer than the model's context
        return 0.0
    if isinstance(found, str):
        raise Mismatch(f"{name} is refused: {found}")
    if "answers" in check:
        if lost := set(check["end_tokens"]) - set(about["end_tokens"]):
            raise Mismatch(f"the end token {min(lost)} is lost")
        (prompt, answer), ours = check["answers"][at], found.tolist()
        if inputs["prompt"].tolist() != prompt:
            raise Mismatch(f"{name} gets other tokens than in transformers")
        # The tokenizer may name an end token that transformers runs past.
        length = min(len(answer), len(ours)) if ours[-1] in about["end_tokens"] else len(answer)
        if ours[:length] != answer[:length]:
            raise Mismatch(f"{name} is answered with the tokens {ours}, not {answer}")
        return 0.0
    if "labels" in check:
        labelled = zip(about["labels"], found.tolist(), strict=True)
        distance, difference = _of_labels(sorted(labelled), sorted(check["labels"][at]))
    else:
        distance, difference = _of_values(found, np.array(check["values"][at]))
    of_pictures = PICTURE_TOLERANCE["labels" if "labels" in check else "values"]
    if not distance <= (of_pictures if check["probes"] == "pictures" else TOLERANCE):
        raise Mismatch(f"for {name}, {difference}")
    return distance


def _of_labels(ours: list[Any], theirs: list[Any]) -> tuple[float, str]:
    """Measure and describe the difference of two sorted lists of labels with probabilities."""
    if [label for label, _ in ours] != [label for label, _ in theirs]:
        return inf, "the labels differ from those of its library"
    logs = np.log([[score + _NEGLIGIBLE for _, score in row] for row in (ours, theirs)])
    distances = np.abs(logs[0] - logs[1])
    (label, one), (_, other) = ours[distances.argmax()], theirs[distances.argmax()]
    return (
        distances.max(),
        f"the label {label!r:.80} has the probability {one:.4g}, not {other:.4g}",
    )


def _of_values(ours: Array, theirs: Array) -> tuple[float, str]:
    """Measure and describe the difference of two vectors or scores."""
    if ours.shape != theirs.shape:
        return inf, f"it gives {ours.size} numbers, not {theirs.size}"
    length, other, apart = (float(np.linalg.norm(one)) for one in (ours, theirs, ours - theirs))
    if ours.size == 1:
        return apart / max(other, 1), f"the score is {ours[0]:.4g}, not {theirs[0]:.4g}"
    return apart / (other + 1e-12), (
        f"the vector has the cosine {ours @ theirs / (length * other + 1e-12):.5f} to the "
        f"library's, and the length {length:.4g} instead of {other:.4g}"
    )
