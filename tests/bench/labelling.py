"""Label texts here, in release 0.5.0 and in llama.cpp.

    python -m tests.bench.labelling smollm3|smollm2|tiny ROWS [--works int8,int4,choices]
        [--only ours,0.5.0,llama] [--tune]

``int8`` and ``int4`` are film reviews under a schema. ``choices`` is messages to a bank with ten
topics, at int4; save the file that ``label_accuracy.py`` names as ``.cache/generation/bank.csv``.

The release makes its own prompts and masks, and its own int8 model. llama.cpp gets this
checkout's prompt tokens, and a grammar that allows the same texts. Each computes the prompts'
common prefix once, and that counts. Loading the model and preparing the prompts and masks do not.

The contestants start together once all have loaded, and share one core, so that a change in the
machine's speed affects all that are still running. Rates are by processor time.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from itertools import cycle, product
from operator import eq
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import jsonschema
from tokenizers import Tokenizer

from p2pfleet.core.model.decoding import GROUP_UNITS
from tests.archives import extract
from tests.bench.generation import GENERATORS, ONE_THREAD, gguf
from tests.bench.label_accuracy import labelled
from tests.bench.quantised import MODELS, converted
from tests.bench.sandboxed import MOST_TOKENS, under_schema
from tests.generation.exports import FOLDER, tools
from tests.generation.tiny_model import write_model
from tests.support.generation.reviews import COUNT, PROMPT, SCHEMA, reviews

CHECKOUT = Path(__file__).parents[2]
RELEASE = "bfcd60c"
WORKS = {"int8": "Q8_0", "int4": "Q4_0", "choices": ""}
"""With the weights of llama.cpp, which does not score choices."""
BANK = FOLDER / "bank.csv"
CONTESTANTS = "ours", "0.5.0", "llama"
GRAMMAR = r'root ::= "{\"sentiment\": \"" ("positive" | "negative") "\", \"stars\": " [1-5] "}"'
LLAMA = {"ubatch": 512, "flash": True, "unified": True}
"""The fastest of ``TUNING`` for 32 rows on two layers of SmolLM3-3B; the two batch sizes tie."""
TUNING = (
    *({"flash": a, "unified": b} for a, b in product((True, False), repeat=2)),
    {"ubatch": 64},
)


class Contestant(NamedTuple):
    """A command that takes ``--wait``, its input, and the folder in which it runs."""

    command: list[Any]
    given: Any
    folder: Path = CHECKOUT


def race(contestants: dict[str, Contestant]) -> dict[str, Any]:
    """Load the contestants in turn, run them at once, and return what each prints."""
    environment = os.environ | ONE_THREAD | {"PYTHONPATH": str(CHECKOUT)}
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    started, runs = {}, {}
    with ExitStack() as stack:
        for who, (command, given, folder) in contestants.items():
            process = subprocess.Popen([*command, "--wait"], cwd=folder, env=environment, **options)
            started[who] = stack.enter_context(process)
            stack.callback(process.kill)
            print(json.dumps(given), file=process.stdin, flush=True)
            assert process.stdout.readline() == "\n", f"{who} failed to load the model"
        for process in started.values():
            process.stdin.close()
        for who, process in started.items():
            printed = process.stdout.read()
            assert process.wait() == 0, f"{who} failed"
            runs[who] = json.loads(printed)
            print(f"{who}: {runs[who]['s']:.1f} s", file=sys.stderr)
    return runs


def figures(runs: dict[str, Any], tokenizer: Tokenizer) -> dict[str, Any]:
    """Check all answers against the schema, and return the figures of each contestant.

    ``tokens`` is the mean length of an answer. ``equal`` has the share of rows that agree with the
    first contestant's, and ``right`` the share whose sentiment is that of the data set.
    """
    found, first = {}, None
    for who, run in runs.items():
        labels = list(map(json.loads, tokenizer.decode_batch(run["answers"])))
        jsonschema.validate(labels, {"items": SCHEMA})
        first = first or labels
        pairs = list(zip(labels, first, strict=True))
        equal = {key: fmean(a[key] == b[key] for a, b in pairs) for key in SCHEMA["required"]}
        truths = zip(labels, cycle(("negative", "positive")))
        found[who] = {
            "rows_per_s": len(labels) / run["s"],
            "tokens": fmean(map(len, run["answers"])),
            "equal": equal | {"all": fmean(a == b for a, b in pairs)},
            "right": fmean(label["sentiment"] == truth for label, truth in truths),
        }
    return found


def choice_figures(
    runs: dict[str, Any], tokenizer: Tokenizer, choices: list[str]
) -> dict[str, Any]:
    """Like :func:`figures`, for rows whose right answers are the ``choices`` in turn."""
    labels = {who: tokenizer.decode_batch(run["answers"]) for who, run in runs.items()}
    assert all({*own} <= {*choices} for own in labels.values()), "an answer is no choice"
    first, *_ = labels.values()
    return {
        who: {
            "rows_per_s": len(own) / runs[who]["s"],
            "equal": {"all": fmean(map(eq, own, first, strict=False))},
            "right": fmean(map(eq, own, cycle(choices))),
        }
        for who, own in labels.items()
    }


def measure(
    kind: str, name: str, rows: int, only: list[str], together: int, tune: bool, scratch: Path
) -> dict[str, Any]:
    """Return the figures of the contestants in ``only``, for one of ``WORKS``."""
    is_tiny, precision = name == "tiny", "int4" if kind == "choices" else kind
    folder = write_model(scratch / "tiny") if is_tiny else converted(name, precision).resolve()
    asked: Any = (
        SCHEMA,
        [PROMPT.format(text) for text in (range(rows) if is_tiny else reviews()[:rows])],
    )
    if kind == "choices":
        if not (is_tiny or BANK.exists()):
            print(f"Choices are not measured without {BANK}.", file=sys.stderr)
            return {}
        asked = (["good", "bad"], asked[1]) if is_tiny else labelled(BANK, rows)[::-1]
    work, _, _ = under_schema(folder, *asked)
    length, common = fmean(map(len, work.prompts)), len(work.prefix())
    print(f"A prompt has {length:.1f} tokens, of which {common} are common.", file=sys.stderr)
    sandbox = [sys.executable, "-m", "tests.bench.sandboxed"]
    contestants = {}
    if "ours" in only:
        contestants["ours"] = Contestant([*sandbox, folder, str(together)], asked)
    if "0.5.0" in only:
        archive = subprocess.check_output(["git", "archive", RELEASE, "p2pfleet"], cwd=CHECKOUT)
        extract(archive, release := scratch / "0.5.0")
        own = converted(name, kind, release) if kind == "int8" and not is_tiny else folder
        contestants["0.5.0"] = Contestant([*sandbox, own, str(together)], asked, release)
    if "llama" in only and WORKS[kind] and not is_tiny and shutil.which("c++"):
        command = [tools("llama") / "python", *GENERATORS, "llama", gguf(MODELS[name], WORKS[kind])]
        work = work._replace(limits=[MOST_TOKENS] * rows)  # a grammar allows longer spellings
        for change in TUNING if tune else [{}]:
            settings = {"together": min(rows, together), "grammar": GRAMMAR, **LLAMA, **change}
            who = f"llama {change}" if tune else "llama"
            contestants[who] = Contestant([*command, json.dumps(settings)], work)
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    runs, tokenizer = race(contestants), Tokenizer.from_file(str(folder / "tokenizer.json"))
    return (
        choice_figures(runs, tokenizer, asked[0]) if kind == "choices" else figures(runs, tokenizer)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("name", choices=[*MODELS, "tiny"])
    parser.add_argument("rows", type=int)
    parser.add_argument("--works", type=lambda text: text.split(","), default=WORKS)
    parser.add_argument("--only", type=lambda text: text.split(","), default=CONTESTANTS)
    parser.add_argument("--together", type=int, default=GROUP_UNITS, help="rows in progress")
    parser.add_argument("--tune", action="store_true", help="run llama.cpp with several settings")
    given = parser.parse_args()
    if unknown := [who for who in given.only if who not in CONTESTANTS]:
        parser.error(f"there is no contestant {unknown[0]!r}; there are {', '.join(CONTESTANTS)}")
    if not {*given.works} <= {*WORKS}:
        parser.error(f"the works are {', '.join(WORKS)}")
    if not 1 <= given.rows <= COUNT or given.together < 1:
        parser.error(f"give 1 to {COUNT} rows, and at least 1 for --together")
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    found = {}
    for kind in vars(given).pop("works"):
        with TemporaryDirectory(prefix="p2pfleet-bench-") as scratch:
            found[kind] = measure(kind, **vars(given), scratch=Path(scratch))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
