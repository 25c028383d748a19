"""Measure the accuracy of ``--choices`` on public labelled data.

    python -m tests.bench.label_accuracy rules DATA ROWS HINT MODEL
    python -m tests.bench.label_accuracy pruning DATA ROWS HINT MODEL
    python -m tests.bench.label_accuracy models DATA ROWS HINT MODEL...

``rules`` compares ways to score choices, and ``models`` compares converted model folders with the
first. ``pruning`` compares a default job with the reference loop, and counts what a liar could do.

``HINT`` is a key of ``HINTS``; the product's is ``after``. ``DATA`` is ``reviews``, for the
sentence polarity dataset (Pang and Lee, ACL 2005), or the file ``banking_data/test.csv`` of
github.com/PolyAI-LDN/task-specific-datasets (BANKING77; Casanueva and others, 2020).
"""

import csv
import json
import os
import sys
import time
from collections import defaultdict
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np

from p2pfleet.convert import loading
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.models.generation.packing import with_masks
from p2pfleet.publishing.node.submit.generation.trial import PRUNED_TOLERANCE
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.runtime.executor.drafts import PUBLISHER_GAPS, skippable_under
from p2pfleet.sandbox.inside.generation.choices import ChoiceTree
from p2pfleet.sandbox.inside.generation.tree_cache import Request
from p2pfleet.sandbox.inside.generation.whole_choices import ChoiceScores
from p2pfleet.tables.inputs import arrays_from_bundle
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.bench.sandboxed import as_sent
from tests.support.generation.reviews import reviews

HINTS = {
    "after": "{text}\n\nAnswer with exactly one of: {names}",
    "short": "{text}\n\nOne of: {names}",
    "before": "Answer with exactly one of: {names}\n\n{text}",
    "around": "Choices: {names}\n\n{text}\n\nAnswer with exactly one of the choices.",
}


def labelled(data, count):
    """Return the prompts and the choices. Row ``n`` has the choice ``n`` modulo their number."""
    if data == "reviews":
        return [f"Is this review positive? {text}" for text in reviews()[1:] + reviews()[:1]][
            :count
        ], ["yes", "no"]
    texts = {}
    for row in csv.DictReader(Path(data).read_text("utf-8").splitlines()):
        texts.setdefault(row["category"].replace("_", " "), []).append(row["text"])
    choices = list(texts)[::8]
    rows = [text for some in zip(*map(texts.get, choices), strict=True) for text in some]
    return [f"What is the topic of this message to a bank? {one}" for one in rows[:count]], choices


def loaded(folder, prompts, choices, place):
    """Return the model as a volunteer has it, and the units."""
    prompts = [HINTS[place].format(text=one, names=", ".join(choices)) for one in prompts]
    with TemporaryDirectory() as scratch:
        task = prepare_task(Generate(choices=choices, hint=False), folder, prompts, Path(scratch))
        units, masks = [one for _, one in read_bundles(task.inputs)], task.masks.read_text()

    def store(*given, **named):
        model, *rest = store_decoder(*given, **named)
        return with_masks(model, masks), *rest

    with patch.object(loading, "store_decoder", store):
        return loading.LoadedModel(Path(folder) / "model.onnx", task.decoding).model, units


def scores_by_rule(model, prompt):
    """Return each rule's scores. A spelling that the product skips as negligible counts as 0."""
    (mask,), ends, seen = model._masks, list(model._ends), {}
    ours, old = ChoiceScores(mask, True), ChoiceTree([(*x, ends[0]) for x in mask.choices], ends)
    wanted = typed = sorted({one[:n] for one in mask.choices for n in range(len(one) + 1)})
    while wanted:
        (reply,) = model.group._packer.cache.call([Request(prompt, wanted)], 4096, 4096, 4096)
        for node, logits in zip(wanted, reply.logits, strict=True):
            seen[node] = logits - logits.max() - np.log(np.exp(logits - logits.max()).sum())
            ours.see(node, logits)
        wanted = [node for chain in ours.unread() for node in chain]
    for node in typed:
        old.see(node, seen[node])
    found = {"0.4.0": np.exp(old.log_probabilities()), "product": np.exp(ours.weights())}
    endings = {"no end": None, "end token": ends, "end or mark": ours._trie.terminators}
    for forms, (ending, last) in product(("as typed", "spellings"), endings.items()):
        scores = found[f"{forms}, {ending}"] = np.zeros(len(mask.choices))
        for one in mask.choices if forms == "as typed" else mask.spellings.keys() & seen.keys():
            text = np.exp(sum(float(seen[one[:n]][token]) for n, token in enumerate(one)))
            scores[mask.spellings[one]] += text * (
                1 if last is None else np.exp(seen[one][last]).sum()
            )
    return found


def summary(scores):
    """Count the right rows, and give the mean loss in nats and the median sum of the scores."""
    scores = np.array(scores, float)
    right, rows = np.arange(len(scores)) % scores.shape[1], range(len(scores))
    return {
        "right": int((scores.argmax(1) == right).sum()),
        "log_loss": round(-np.log(np.maximum(1e-4, scores[rows, right] / scores.sum(1))).mean(), 3),
        "share": round(np.median(scores.sum(1)), 4),
    }


def rules(prompts, choices, place, folder):
    model, units = loaded(folder, prompts, choices, place)
    tokens = (arrays_from_bundle(one, len(one))["prompt"].tolist() for one in units)
    rows = [scores_by_rule(model, prompt) for prompt in tokens]
    for rule in rows[0]:
        print(rule, json.dumps(summary([row[rule] for row in rows])))


def answered(model, units):
    for number, unit in enumerate(units):
        model.join(number, memoryview(unit))
    while model.group.busy:
        model.group.advance()
    return [model.group.finished[number] for number in range(len(units))]


def pruning(prompts, choices, place, folder):
    """The default search reads the logits that the reference search has seen."""
    model, units = loaded(folder, prompts, choices, place)
    see, rows, outputs, nodes = ChoiceScores.see, [], [], np.zeros(2)
    seen = defaultdict(dict)

    def recorded(scores, node, logits):
        seen[scores][node] = logits.copy()
        see(scores, node, logits)

    for start in range(0, len(units), 20):
        with patch.object(ChoiceScores, "see", recorded):
            answers = answered(model, units[start : start + 20])
        for answer in answers:
            ours = ChoiceScores(answer.mask, True, skippable_under(PRUNED_TOLERANCE))
            logits = seen.pop(answer._tree)
            nodes[0] += len(logits)
            while wanted := [node for chain in ours.unread() for node in chain]:
                for node in wanted:
                    if node not in logits:
                        request = Request(answer.prompt, [node])
                        (reply,) = model.group._packer.cache.call([request], 4096, 1, 4096)
                        logits[node] = reply.logits[0]
                    ours.see(node, logits[node])
                nodes[1] += len(wanted)
            rows.append(np.exp([answer._tree.weights(), ours.weights()]))
            outputs.append(bytes(model.result(answer.outputs(), 2**20)))
        model.group.keep(())
    old, new = np.array(rows).swapaxes(0, 1)
    for name, scores, count in zip(("reference", "default"), (old, new), nodes, strict=True):
        print(name, json.dumps(summary(scores) | {"nodes": count / len(rows)}))
    second, best = np.log(np.sort(new)[:, -2:]).T
    passes = ([verdict(guess, one, PRUNED_TOLERANCE) for one in outputs] for guess in outputs)
    found = {
        "other_labels": int((old.argmax(1) != new.argmax(1)).sum()),
        "largest_change": np.abs(old / old.sum(1)[:, None] - new / new.sum(1)[:, None]).max(),
        "within_gap": int(
            (best - second <= PUBLISHER_GAPS * Decoding(1, ()).gap_ppm / 10**6).sum()
        ),
        "other_rows_that_a_constant_passes": max(one.count("same") for one in passes) - 1,
    }
    print(json.dumps(found))


def models(prompts, choices, place, *folders):
    first = None
    for folder in folders:
        model, units = loaded(folder, prompts, choices, place)
        began = time.process_time()
        found = np.array([one.outputs()[2] for one in answered(model, [*map(as_sent, units)])])
        scores, chosen = found[:, :-1] * found[:, -1:], found[:, :-1].argmax(1)
        first = chosen if first is None else first
        more = {"as_first": int((chosen == first).sum()), "s": round(time.process_time() - began)}
        print(folder, json.dumps(summary(scores) | more), "".join(map(str, chosen)), flush=True)
        del model


if __name__ == "__main__":
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    mode, data, count, *rest = sys.argv[1:]
    {"rules": rules, "pruning": pruning, "models": models}[mode](*labelled(data, int(count)), *rest)
