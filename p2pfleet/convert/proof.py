"""Compare a converted model, from tokenising to pooling, with the answers of its own library."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from itertools import islice
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.convert import long_probes
from p2pfleet.convert.loading import UNLIMITED, LoadedModel
from p2pfleet.convert.loss import PASSAGE, logits_of, measure_loss
from p2pfleet.convert.whisper_graph import CLEAR
from p2pfleet.core.rules.comparison import TIE_MARGIN, TIE_MARGINS, TIED_CHOICES
from p2pfleet.models import ModelSource
from p2pfleet.sandbox.inside.generation.loop import common_length
from p2pfleet.sandbox.inside.generation.sampling import SKETCH_MAX
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.tables.inputs import Array, arrays_from_bundle
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tasks.entities import FindEntities
from p2pfleet.tasks.task import prepare_task, task_class, task_results
from p2pfleet.tasks.text.encoder import USUAL_TOKENS
from p2pfleet.tasks.transcribe.graph_format import HEADER

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph, Value

TOLERANCE = 1e-3
"""The largest relative difference of two vectors, scores or probabilities."""
PICTURE_TOLERANCE = {"values": 1e-2, "labels": 5e-2}
"""Scaling only a picture's centre rounds a few pixels the other way."""
LOGIT_TOLERANCE = 1e-2
"""The largest difference in a language model's sketch, in logits."""
LOSSY_TOLERANCE = {"values": 0.5, "labels": 2.0}
"""For a published file with quantised weights."""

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
    "a long prompt": _LONG[:1200],
}
_PICTURES = {"a wide picture": (517, 301), "a tall picture": (333, 641), "a small one": (97, 83)}
_SPEECH = Path(__file__).with_name("speech.opus")
"""A sentence of "Sense and Sensibility", read for LibriVox, whose recordings are public domain."""
_NEGLIGIBLE = 1e-4
_GAP = 2e-3


class Mismatch(Exception):
    """The converted model gives another result than its library; the message says where."""


class _TokenLogits(FindEntities):
    """Returns logits. In a probe without names, any model's best labels would be the same."""

    def token_values(self, graph: Graph, logits: Value, labels: int) -> tuple[str, np.dtype[Any]]:
        return graph.cast(logits.name), np.dtype(np.float32)


def write_probes(path: Path, **settings: object) -> None:
    """Write the probes and ``settings`` for the exporter, with the pictures beside them."""
    from PIL import Image

    pictures, random = {}, np.random.default_rng(0)
    for number, (name, size) in enumerate(_PICTURES.items()):
        patches = Image.fromarray(random.integers(0, 256, (9, 11, 3), np.uint8))
        pictures[name] = str(path.with_name(f"picture{number}.png"))
        patches.resize(size, Image.Resampling.NEAREST).save(pictures[name])
    probes: dict[str, object] = {
        "texts": TEXTS,
        "pairs": PAIRS,
        "prompts": PROMPTS,
        "pictures": pictures,
    }
    probes["questioned"] = dict(islice(pictures.items(), 2))  # of a language model
    more = {"longest": USUAL_TOKENS, "passage": PASSAGE, **settings}
    path.write_text(json.dumps(probes | more), "utf-8")


def write_sounds(folder: Path) -> dict[str, str]:
    """Write the probes of a model for sound as WAV files, and return their paths by name."""
    import soundfile

    speech, rate = soundfile.read(_SPEECH, dtype="float32")
    noise = np.random.default_rng(0).normal(0, 0.02, len(speech))
    sounds = {"speech": speech, "a few words": speech[: 2 * rate], "noisy speech": speech + noise}
    paths = {name: str(folder / f"sound{number}.wav") for number, name in enumerate(sounds)}
    for name, samples in sounds.items():
        soundfile.write(paths[name], samples, rate, "PCM_16")
    return paths


def prove(
    model: ModelSource,
    probes_file: Path,
    lossy: bool = False,
    status: Callable[[str], None] = lambda step: None,
) -> dict[str, float]:
    """Run the exporter's checks, and return the distance from the library for each probe.

    With ``lossy``, results may differ by ``LOSSY_TOLERANCE``, and a language model's by any amount.

    Raises:
        Mismatch: A result differs, or volunteers would refuse the model.
        P2pfleetError: The task refuses the model.
    """
    probes, distances = json.loads(probes_file.read_bytes()), {}
    for check in json.loads(probes_file.with_name("checks.json").read_bytes()):
        named = probes[check["probes"]]
        with tempfile.TemporaryDirectory(dir=probes_file.parent) as folder, _refusal_as_mismatch():
            rows = run_task(model, check, list(named.values()), Path(folder))
            for at, (name, (about, inputs, found)) in enumerate(zip(named, rows, strict=True)):
                status("comparing the converted model with its own library")
                if "answers" in check and check["answers"][at] is None:  # beyond its context
                    distances[name] = 0.0
                elif isinstance(found, str):
                    raise Mismatch(f"{name} is refused: {found}")
                elif "answers" in check and "source" in inputs:
                    distances[name] = _same_answer(check["answers"][at], name, inputs, found)
                elif "answers" in check:
                    distances[name] = _follow(check, at, name, about, inputs, found, lossy)
                elif "tokens" in check:
                    distances[name] = _same_tokens(check, at, name, *found)
                else:
                    distances[name] = _compare(check, at, name, about, found, lossy)
    with _refusal_as_mismatch():
        long = long_probes.distances(probes_file.with_name("miniature"))
    for name, apart in long.items():
        if not apart <= long_probes.TOLERANCE:
            raise Mismatch(f"for {name} in a small copy, the logits differ by {apart:.2g}")
    return distances | long


def loss_of(model: ModelSource, probes_file: Path) -> dict[str, float]:
    """Measure a quantised model against the original's logits. Raises :class:`Mismatch`."""
    with np.load(probes_file.with_name("original.npz")) as original, _refusal_as_mismatch():
        rounded = logits_of(model.onnx, original["tokens"].tolist())
        return measure_loss(original["logits"], rounded)


@contextmanager
def _refusal_as_mismatch() -> Iterator[None]:
    try:
        yield
    except ModelError as error:
        reason = " ".join(error.reason.split()).rstrip(".")
        raise Mismatch(f"volunteers could not run it: {reason:.300}") from None


_Arrays = Mapping[str, Array]


def run_task(
    model: ModelSource, check: Mapping[str, Any], rows: list[Any], folder: Path
) -> Iterator[tuple[Mapping[str, Any], _Arrays, Any]]:
    """Do as a job would. Yield each row's task, its unit's inputs, and its output or its fault.

    For a language model, a function that runs a unit takes the place of the output.
    """
    if check["probes"] == "pairs":
        rows = [tuple(row) for row in rows]
    kind = _TokenLogits if check["task"] == FindEntities.kind else task_class(check["task"])
    task = kind(**check.get("options", {}))
    files = prepare_task(task, model, rows, folder)
    loaded = LoadedModel(files.model, files.decoding)
    units = [arrays_from_bundle(bundle, UNLIMITED) for _, bundle in read_bundles(files.inputs)]
    outputs = cache(lambda unit: loaded.run(units[unit]))
    for indexed in read_row_index(files.rows):
        about = indexed.task or {}
        results = task_results(about)
        columns = indexed.units, indexed.offsets, indexed.errors, indexed.data
        for unit, offset, error, data in zip(*(one.to_pylist() for one in columns), strict=True):
            if error is not None:
                yield about, {}, error
            elif results.ragged:
                if data:  # a text's first window, here without its padding
                    found = outputs(unit)[results.output][offset]
                    yield about, units[unit], np.trim_zeros(found, "b")
            elif files.decoding:
                yield about, units[unit], loaded.run
            elif TIED_CHOICES in outputs(unit):
                names = TIED_CHOICES, TIE_MARGINS, results.second
                *steps, scores = (outputs(unit)[name][offset] for name in names)
                yield about, units[unit], [*(one[HEADER - 1 :] for one in steps), scores]
            else:
                found = outputs(unit)[results.output]
                yield about, units[unit], found if results.whole else found[offset]


def _follow(
    check: Mapping[str, Any],
    at: int,
    name: str,
    about: Mapping[str, Any],
    inputs: _Arrays,
    run: Callable[[_Arrays], _Arrays],
    lossy: bool = False,
) -> float:
    """Feed prompt ``at``, then its forced tokens one by one, and return the sketches' distance.

    After each, the library's best token is checked as a draft. Raises :class:`Mismatch`.
    """
    if lost := set(check["end_tokens"]) - set(about["end_tokens"]):
        raise Mismatch(f"the end token {min(lost)} is lost")
    theirs, distance = check["answers"][at], 0.0
    if inputs["prompt"].tolist() != theirs["prompt"]:
        raise Mismatch(f"{name} gets other tokens than in transformers")
    for count, (best, sketch) in enumerate(zip(theirs["best"], theirs["sketch"], strict=True)):
        text = np.array(theirs["prompt"] + theirs["forced"][:count], np.int32)
        unit = {**inputs, "prompt": text, "max_tokens": np.array(1, np.int32)}
        ours = run(unit | {"draft": np.array([best], np.int32), "gap": np.array(_GAP)})
        apart = np.abs(ours["sketch"][0] - np.clip(sketch, -SKETCH_MAX, SKETCH_MAX)).max()
        distance = max(distance, float(apart))
        if lossy:
            break
        if (token := ours["tokens"][0]) != best:
            raise Mismatch(f"{name} is answered with the token {token}, not {best}")
        if not apart <= LOGIT_TOLERANCE:
            raise Mismatch(f"for {name}, the logits differ by {apart:.2g}")
    return distance


def _same_answer(
    theirs: Mapping[str, Any], name: str, inputs: _Arrays, run: Callable[[_Arrays], _Arrays]
) -> float:
    """Compare an encoder-decoder model's answer, as a draft and generated token by token."""
    if any(inputs[part].tolist() != theirs[part] for part in ("source", "prompt")):
        raise Mismatch(f"{name} gets other tokens than in transformers")
    draft = np.array(theirs["tokens"], np.int32)
    checked = run({**inputs, "draft": draft, "gap": np.array(_GAP)})
    if checked["tokens"].tolist() != theirs["tokens"]:
        raise Mismatch(f"{name} is answered with other tokens than in transformers")
    sketch, own = np.clip(theirs["sketch"], -SKETCH_MAX, SKETCH_MAX), run(inputs)
    equal = common_length(own["tokens"].tolist(), theirs["tokens"])  # up to any near tie
    differences = checked["sketch"] - sketch, own["sketch"][:equal] - sketch[:equal]
    if not (apart := float(np.abs(np.concatenate(differences)).max())) <= LOGIT_TOLERANCE:
        raise Mismatch(f"for {name}, the logits differ by {apart:.2g}")
    return apart


def _same_tokens(
    check: Mapping[str, Any], at: int, name: str, tokens: Array, margins: Array, scores: Array
) -> float:
    """Compare a transcript up to any near tie; return the distance of the score for no speech."""
    for ours, margin, theirs in zip(tokens, margins, check["tokens"][at], strict=False):
        if ours != theirs:
            if margin <= TIE_MARGIN:
                break
            raise Mismatch(f"{name} is transcribed with the token {ours}, not {theirs}")
    apart = float(abs(scores[0] - max(check["silent"][at], -CLEAR)))
    if not apart <= LOGIT_TOLERANCE:
        raise Mismatch(f"for {name}, the logits differ by {apart:.2g}")
    return apart


def _compare(
    check: Mapping[str, Any],
    at: int,
    name: str,
    about: Mapping[str, Any],
    found: Array,
    lossy: bool = False,
) -> float:
    """Return the distance of row ``at`` from the library's result, or raise :class:`Mismatch`."""
    if "labels" in check:
        labelled = zip(about["labels"], found.tolist(), strict=True)
        distance, difference = _of_labels(sorted(labelled), sorted(check["labels"][at]))
    else:
        distance, difference = _of_values(found, np.array(check["values"][at]))
    kind = "labels" if "labels" in check else "values"
    exact = PICTURE_TOLERANCE[kind] if check["probes"] == "pictures" else TOLERANCE
    if not distance <= (LOSSY_TOLERANCE[kind] if lossy else exact):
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
