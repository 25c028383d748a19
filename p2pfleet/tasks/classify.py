"""The task ``classify``: append softmax or sigmoid to a classifier's graph, and rank its labels.

Units return the probability of every class, and the publisher picks the best. Class indices from a
TopK node would be compared exactly, so two nearly equal scores would make honest volunteers with
different processors disagree. Probabilities change continuously and are compared with a tolerance.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.extras import require
from p2pfleet.tables.inputs.formats.table import listed
from p2pfleet.tables.inputs.row_index import OutputRows, ResultColumns, TaskResults, printable
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.class_scores import SPREAD, class_labels, class_logits, listed_labels
from p2pfleet.tasks.medium import PICTURE_ENCODER, PICTURES, SOUNDS
from p2pfleet.tasks.model_config import interpreting, read_json
from p2pfleet.tasks.options import ClassifyOptions
from p2pfleet.tasks.pages.media import picture_medium, text_medium
from p2pfleet.tasks.pictures.pixel_range import parse_range
from p2pfleet.tasks.sentence_modules import check_no_modules, pair_activation
from p2pfleet.tasks.sound.detections import NOT_FINITE_SOUND, detections
from p2pfleet.tasks.sound.waveforms import WaveformEncoder
from p2pfleet.tasks.sources import BadItem, Chunk
from p2pfleet.tasks.task import Task, register
from p2pfleet.tasks.text.chunking import split_documents
from p2pfleet.tasks.text.config import default_prompt
from p2pfleet.tasks.text.encoder import TextEncoder
from p2pfleet.tasks.text.zero_shot import (
    TEMPLATE,
    HypothesisEncoder,
    hypotheses,
    is_entailment,
    score_labels,
)

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph

OUTPUT = "scores"
PICTURE_TEMPLATE = "This is a photo of {}."
_PROBLEMS = (None, "single_label_classification", "multi_label_classification", "regression")


@register
class Classify(ClassifyOptions, Task):
    """Find the most probable labels of each text, picture or window of sound."""

    kind = "classify"
    models = ("text classifier", "picture classifier", "sound classifier")

    def __post_init__(self) -> None:
        super().__post_init__()
        parse_range(self.pixel_range)
        if self.labels is not None:
            object.__setattr__(self, "labels", _own_labels(self.labels))
            self._hypotheses()
            object.__setattr__(self, "models", (*self.models, PICTURE_ENCODER))
        elif self.template is not None:
            raise _needs_labels("template")
        if self.pair is not None:
            self._check_pairs(has_hypotheses=False)

    def _hypotheses(self, usual: str = TEMPLATE) -> list[str]:
        return hypotheses(self.labels or (), usual if self.template is None else self.template)

    def _check_pairs(self, has_hypotheses: bool) -> None:
        if has_hypotheses or self.chunk:
            given = option("labels" if has_hypotheses else "chunk")
            raise usage_error(
                f"{given} does not apply to pairs of texts.",
                "Omit it, or give one text per row.",
            )

    def prepare(self, job: JobBuilder) -> None:
        """Compute probabilities in the graph, store the labels, and write batches."""
        graph = job.graph()
        medium = graph.medium()
        medium.check_options(graph.name, self)
        # The labels of a new head are the names of its classes.
        own = bool(self.labels) and not job.model.has_new_head
        if self.multi_label and not (job.model.has_new_head or (own and medium is not SOUNDS)):
            raise _needs_labels("multi_label")
        if medium is SOUNDS:
            medium.check_options(graph.name, self, "template")
            self._prepare_sound(graph, job)
            return
        if medium is PICTURES:
            require("PIL", "reading pictures")
            from p2pfleet.tasks.pictures.encoder import PictureEncoder

            pictures = PictureEncoder(graph, job, self)
            self._store(job, self._match(graph, job) if own else self._extend(graph, job))
            pictures.write(graph, picture_medium(self.pages))
            return
        if own and graph.output("text_embeds"):
            raise usage_error(
                f"{graph.name} compares labels with pictures, but the input has texts.",
                "Give pictures, or use an entailment (NLI) model.",
            )
        check_no_modules(job.model)
        second = {} if self.pair is None else {"pair": self.pair}
        medium = text_medium(job.source, bool(self.column or second), self.pages)
        rows, has_pairs = _with_pairs(job.read({"column": self.column, **second}, medium))
        if has_pairs := has_pairs or bool(second):
            self._check_pairs(own)
        texts: TextEncoder
        if own:
            labels = list(self.labels or ())
            score_labels(graph, job.model, OUTPUT, len(labels), self.multi_label)
            texts = HypothesisEncoder(graph, job.model, self.max_tokens, self._hypotheses())
        elif has_pairs:
            prompt = default_prompt(job.model)
            texts = TextEncoder(graph, job.model, self.max_tokens, prompt, pairs="LongestFirst")
            labels = self._extend(graph, job)
        else:
            texts = TextEncoder(graph, job.model, self.max_tokens, default_prompt(job.model))
            labels = self._extend(graph, job)
            _check_single_texts(job, labels)
        self._store(job, labels)
        if self.chunk:
            rows = split_documents(rows, texts, self.chunk_overlap or 0)
        job.write_batches(graph, texts, rows)

    def _extend(self, graph: Graph, job: JobBuilder) -> list[str]:
        labels = _extend(graph, job, names=self.labels or (), multi_label=self.multi_label)
        if job.model.has_new_head and not self.labels:
            job.assumptions.append(
                f"the adapter does not name its classes, so the labels are assumed to be "
                f"{listed(labels)}. Give them in the order of training with {option('labels')}, "
                f"and add {option('multi_label', True)} if a row can have several."
            )
        return labels

    def _match(self, graph: Graph, job: JobBuilder) -> list[str]:
        """Score each picture's vector against those of the labels, as CLIP and SigLIP do."""
        vectors = graph.output("image_embeds")
        if job.model.label_layer is None or vectors is None:
            raise usage_error(
                f"{graph.name} cannot compare pictures with your labels.",
                f"Omit {option('labels')}, or name an original model of CLIP or SigLIP, such as "
                "hf:google/siglip2-base-patch16-224.",
            )
        matrix, bias = job.model.label_layer(self._hypotheses(PICTURE_TEMPLATE))
        if self.multi_label and bias is None:
            raise usage_error(
                f"{graph.name} can only rank labels against each other.",
                f"Omit {option('multi_label', True)}, or use SigLIP.",
            )
        unit = graph.add("LpNormalization", graph.cast(vectors.name), axis=1)
        logits = graph.add("MatMul", unit, graph.constant(matrix))
        if self.multi_label:
            scores = graph.add("Sigmoid", graph.add("Add", logits, graph.constant(bias)))
        else:
            scores = graph.add("Softmax", logits, axis=1)
        graph.finish(scores, OUTPUT, vectors, matrix.shape[1])
        return list(self.labels or ())

    def _prepare_sound(self, graph: Graph, job: JobBuilder) -> None:
        sound, beside = WaveformEncoder(graph, job, self), job.model.file("labels.txt")
        names = self.labels or ([str(beside)] if beside else [])
        self._store(job, _extend(graph, job, True, names, self.multi_label))
        job.about["min_score"] = float(self.min_score or 0)
        sound.write(graph)

    def _store(self, job: JobBuilder, labels: list[str]) -> None:
        top = self.top or (1 if self.min_score is None else len(labels))
        if top > len(labels):
            job.notes.append(f"there are only {len(labels)} labels")
        job.about.update(labels=labels, top=min(int(top), len(labels)))

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the columns ``label`` and ``score``, then ``label_2``, ``score_2`` and so on.

        For sound, give a row for each detection instead.
        """
        labels = [printable(label) for label in about["labels"]]
        if "rate" in about:
            columns = partial(detections, about)
            return TaskResults(
                OUTPUT, columns, len(labels), splits=True, not_finite=NOT_FINITE_SOUND
            )
        best = partial(_best, labels, about.get("top", 1), about.get("spread", 1))
        return TaskResults(OUTPUT, best, len(labels))


def _needs_labels(name: str) -> P2pfleetError:
    return usage_error(
        f"{option(name)} applies only with {option('labels')} for texts or pictures.",
        "Give your labels, or omit it.",
    )


def _own_labels(given: object) -> tuple[str, ...]:
    labels = given
    if isinstance(given, str):
        labels = [label.strip() for label in given.split(",") if label.strip()]
    # A set has another order in each process, so the same call would not resume its job.
    found = tuple(labels) if isinstance(labels, Iterable) and not isinstance(labels, Set) else ()
    usable = all(isinstance(one, str) and one.strip() and printable(one) == one for one in found)
    if not found or not usable or len(set(found)) < len(found):
        raise usage_error(
            f"{option('labels')} cannot be {given!r:.200}.",
            f"Give different names, as in {option('labels', 'sport,politics,science')}.",
        )
    return tuple(map(str, found))


def _with_pairs(rows: Iterator[Chunk]) -> tuple[Iterator[Chunk], bool]:
    """Return all ``rows``, and whether the first usable one is a pair of texts."""
    first = next(rows, None)
    if first is None:
        return rows, False
    item = next((one for one in first.items if not isinstance(one, BadItem)), None)
    return chain([first], rows), isinstance(item, tuple | list) and len(item) == 2


def _best(labels: Sequence[str], top: int, spread: float, rows: OutputRows) -> ResultColumns:
    """Rank each row's classes. Equal scores keep the model's order."""
    order = np.argsort(-rows.values, axis=1, kind="stable")
    columns: ResultColumns = {}
    for place, classes in enumerate(order.T[:top], 1):
        suffix = f"_{place}" if place > 1 else ""
        columns[f"label{suffix}"] = [labels[index] for index in classes.tolist()]
        columns[f"score{suffix}"] = rows.values[np.arange(len(classes)), classes] * spread
    return columns


def _extend(
    graph: Graph,
    job: JobBuilder,
    sound: bool = False,
    names: Sequence[str] = (),
    multi_label: bool = False,
) -> list[str]:
    """Make ``scores`` [rows, classes] the graph's only output, and return the labels.

    Raises:
        P2pfleetError: The model is no classifier, or its labels do not fit its output.
    """
    config, logits = read_json(job.model, "config.json"), class_logits(graph, sound)
    problem = config.get("problem_type")
    if problem not in _PROBLEMS:
        raise usage_error(
            f"config.json of {graph.name} has the unknown problem_type {problem!r:.80}.",
            f"Set it to one of {', '.join(filter(None, _PROBLEMS))}.",
        )
    if names:
        labels = listed_labels(graph, logits, names)
    else:
        labels = class_labels(graph, job.model, logits, job.notes)
    scores = graph.cast(logits.name)
    if problem == "regression":
        # Votes have an absolute tolerance, which suits numbers of about the size of 1.
        with interpreting(job.model, "config.json"):
            job.about["spread"] = spread = abs(float(config.get(SPREAD) or 1))
        scores = graph.add("Div", scores, graph.constant(spread))
    elif not graph.is_probability(logits.name):
        if re.search(r"(?i)^(?!.*log).*(prob|softmax|sigmoid)", logits.name):
            job.assumptions.append(
                f"the output {logits.name!r} does not come from a softmax or sigmoid, so it is "
                "taken for logits. If it holds probabilities, run the model with submit."
            )
        if sound and problem is None and "architectures" not in config:
            problem = "multi_label_classification"
            job.notes.append(
                "several sounds can occur at once, so each class gets a sigmoid. For a softmax, "
                "set problem_type to single_label_classification in a config.json beside the model"
            )
        if len(labels) == 1 or multi_label or problem == "multi_label_classification":
            scores = graph.add("Sigmoid", scores)
        else:
            scores = graph.add("Softmax", scores, axis=1)
    graph.finish(scores, OUTPUT, logits, len(labels))
    return labels


def _check_single_texts(job: JobBuilder, labels: Sequence[str]) -> None:
    """Refuse a model that says that it takes pairs, and warn of one that looks like it."""
    name, pair = job.model.name, f"name the second column with {option('pair')}"
    if pair_activation(job.model):
        raise usage_error(
            f"{name} is a cross-encoder: it scores pairs of texts, but got one text per row.",
            f"Use rerank, or {pair}.",
        )
    if any(map(is_entailment, labels)):
        job.assumptions.append(
            f"{name} has the class 'entailment', so it compares pairs of texts, but it got one "
            f"text per row. Give your own classes with {option('labels')}, or {pair}."
        )
    elif list(labels) == ["LABEL_0"] and "spread" not in job.about:
        job.assumptions.append(
            f"{name} gives one unnamed score, as rerankers do, but it got one text per row. If it "
            "scores pairs of texts, use rerank."
        )
