"""Time each task as a command with ``--local``, through ``Client.local()``, and in its library.

    python -m tests.bench.tasks [CASE...] [--rows N...] [--sides command,python,library]

This prints the rows of the table in ``tasks.md``, and fails if the results disagree. Each time is
of a whole program with all its processes, which only Linux counts. A first run on other rows
converts and stores the model, and is not counted.
"""

import argparse
import csv
import ctypes
import json
import os
import pickle
import random
import re
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import chdir, suppress
from difflib import SequenceMatcher
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np
import pyarrow.parquet
import soundfile
from PIL import Image

from p2pfleet import Client
from p2pfleet.convert import Converter
from p2pfleet.local.fork_server import PROGRAM
from tests.debian import unpacked
from tests.sound import recordings
from tests.support.generation.reviews import gensim_data

PROGRAMS = Path(__file__).with_name("task_programs.py")
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
TOPICS = "art", "computers", "law", "linux", "politics", "science", "songs-poems", "work"
PR_SET_CHILD_SUBREAPER = 36


def table(rows: list[dict], count: int, seed: int) -> Path:
    """Write a sample of distinct rows, because a task computes equal ones once."""
    distinct = list({tuple(row.values()): row for row in rows}.values())
    path = Path(f"{seed}-{count}.csv")
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(random.Random(seed).sample(distinct, count))
    return path


def fortunes(topic: str) -> list[str]:
    text = (unpacked("fortunes") / "usr/share/games/fortunes" / topic).read_text("utf-8")
    return [" ".join(one.split()) for one in text.split("\n%\n") if one.strip()]


def quotations(count: int, seed: int) -> Path:
    files = sorted(unpacked("fortunes").rglob("*.dat"))
    return table([{"text": text} for one in files for text in fortunes(one.stem)], count, seed)


def topics(count: int, seed: int) -> Path:
    rows = [{"text": text, "topic": topic} for topic in TOPICS for text in fortunes(topic)]
    return table(rows, count, seed)


def articles() -> list[list[str]]:
    """Return the sentences of each article in the Lee corpus."""
    lines = gensim_data("lee_background.cor").decode().splitlines()
    return [re.split(r"(?<=[a-z]{2}\.) (?=[A-Z])", line.strip()) for line in lines]


def news(count: int, seed: int) -> Path:
    return table([{"text": text} for one in articles() for text in one], count, seed)


def pairs(count: int, seed: int) -> Path:
    """Pair the first words of articles with passages of three sentences."""
    queries = [" ".join(one[0].split()[:8]) for one in articles()[:50]]
    passages = [" ".join(one[1:4]) for one in articles() if len(one) > 1]
    return table([{"query": one, "text": two} for one in queries for two in passages], count, seed)


def photos(count: int, seed: int) -> Path:
    """Cut JPEG files of 640 x 480 pixels from photographs of nature."""
    files = sorted(unpacked("mate-backgrounds").rglob("nature/*.jpg"))
    whole, luck = [Image.open(file) for file in files], random.Random(seed)
    (folder := Path(f"{seed}-{count}")).mkdir()
    for number in range(count):
        photo = luck.choice(whole)
        left, top = luck.randrange(photo.width - 640), luck.randrange(photo.height - 480)
        photo.crop((left, top, left + 640, top + 480)).save(folder / f"{number:05}.jpg", quality=90)
    return folder


def minutes(count: int, seed: int) -> Path:
    """Write recordings of one minute each."""
    samples, rate = soundfile.read(recordings.long_recording()[0], dtype="int16")
    (folder := Path(f"{seed}-{count}")).mkdir()
    for at in random.Random(seed).sample(range(len(samples) // (60 * rate)), count):
        soundfile.write(folder / f"{at:02}.wav", samples[60 * rate * at :][: 60 * rate], rate)
    return folder


class Case(NamedTuple):
    """A task's model, input and keywords. ``least`` is the share of results that must agree."""

    model: str
    write: Callable[[int, int], Path]
    rows: tuple[int, int]
    options: dict = {}  # noqa: RUF012
    least: float = 0.99


CASES = {
    "embed": Case(MINILM, quotations, (100, 6_000)),
    "classify texts": Case(
        "distilbert/distilbert-base-uncased-finetuned-sst-2-english", quotations, (100, 600)
    ),
    "classify pictures": Case("microsoft/resnet-50", photos, (20, 300), least=0.9),
    "rerank": Case(
        "cross-encoder/ms-marco-MiniLM-L6-v2",
        pairs,
        (100, 1_000),
        {"query": "query", "passage": "text"},
    ),
    "entities": Case("dslim/bert-base-NER", news, (50, 400)),
    "train": Case(
        MINILM, topics, (100, 2_000), {"column": "text", "label": "topic", "output": "head"}, 0.7
    ),
    "generate answers": Case(
        "HuggingFaceTB/SmolLM2-135M-Instruct",
        news,
        (8, 64),
        {"prompt": "Explain this news: {text}", "max_tokens": 64},
        0.85,
    ),
    "generate translations": Case(
        "google-t5/t5-small",
        news,
        (20, 250),
        {"prompt": "translate English to German: {text}"},
        0.9,
    ),
    "transcribe": Case("openai/whisper-tiny", minutes, (1, 8), {"language": "en"}, 0.7),
}


def timed(*command: object) -> tuple[float, float]:
    """Return a command's wall time, and its processor time with that of its orphans."""
    began, before = time.monotonic(), sum(os.times()[2:4])
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    wall_s = time.monotonic() - began
    assert done.returncode == 0, done.stderr
    with suppress(ChildProcessError):
        while True:
            os.wait()
    return wall_s, sum(os.times()[2:4]) - before


def written(task: str, count: int) -> list | None:
    """Return the command's results in the form of ``task_programs.py``."""
    if task == "train":
        return None
    rows = pyarrow.parquet.read_table("out.parquet").to_pylist()
    if task == "transcribe":
        return [(row["file"], row["text"]) for row in rows]
    if task == "entities":
        found = [[] for _ in range(count)]
        for row in filter(lambda row: row["label"], rows):
            found[row["document"]].append((row["start"], row["end"], row["label"]))
        return found
    name = {"embed": "embedding", "classify": "label", "rerank": "score", "generate": "answer"}
    return [row[name[task]] for row in rows]


def run(side: str, name: str, source: Path, count: int) -> tuple[tuple[float, float], object]:
    """Return the times of one side, and its results."""
    case, task = CASES[name], name.split(maxsplit=1)[0]
    if side == "command":
        Path("out.parquet").unlink(missing_ok=True)
        options = {"output": "out.parquet"} | case.options
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in options.items()]
        words = task, f"hf:{case.model}", source, "--local", "--anew", "--yes"
        return timed(*PROGRAM, *words, *flags), written(task, count)
    python = PROGRAM[0] if side == "python" else Converter(lambda _: True).python("the benchmark")
    times = timed(python, "-I", PROGRAMS, side, name, case.model, source, json.dumps(case.options))
    return times, pickle.loads(Path("results.pickle").read_bytes())


def predictions(head: tuple | None) -> list[str]:
    """Label a fixed sample with scikit-learn's head, or else with the model that was just made."""
    sample = topics(200, 2)
    with Client.local() as client:
        if head is None:
            return [
                one.label for one in client.classify("head", sample, column="text", resume=False)
            ]
        vectors = client.embed(f"hf:{MINILM}", sample, column="text", resume=False)
    classes, weights, biases = map(np.array, head)
    return classes[(vectors @ weights.T + biases).argmax(1)].tolist()


def agreement(name: str, ours: list, theirs: list) -> float:
    """Return the share of rows that agree, or of words for ``transcribe``."""
    if name == "transcribe":
        words = defaultdict(lambda: ([], []))
        for side, segments in enumerate((ours, theirs)):
            for file, text in segments:
                words[file][side].extend(recordings.words(text or ""))
        return np.mean([SequenceMatcher(None, *two, False).ratio() for two in words.values()])
    both = zip(ours, theirs, strict=True)
    if name in {"embed", "rerank"}:
        return np.mean([np.allclose(one, two, rtol=0, atol=1e-3) for one, two in both])
    if "generate" in name:
        return np.mean([one.strip() == two.strip() for one, two in both])
    return np.mean([one == two for one, two in both])


def compare(name: str, count: int, sides: list[str]) -> bool:
    """Print a row of the table, and return whether all sides agree with the last."""
    case, times, results = CASES[name], [], []
    source = case.write(count, 0)
    for side in sides:
        (wall_s, cpu_s), found = run(side, name, source, count)
        times.append(f"{wall_s:.1f} ({cpu_s:.1f})")
        results.append(predictions(found) if name == "train" else found)
    share = min(agreement(name, one, results[-1]) for one in results)
    print(f"| {name} | {count:,} | {' | '.join(times)} | {100 * share:.1f} % |", flush=True)
    return share >= case.least


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("cases", nargs="*", choices=CASES, metavar="CASE")
    parser.add_argument("--rows", type=int, nargs="+")
    parser.add_argument("--sides", default="command,python,library")
    given, agree = parser.parse_args(), True
    sides = given.sides.split(",")
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    os.environ |= {"ORT_DISABLE_TELEMETRY": "1", "USE_HUB_KERNELS": "NO"}
    for name in given.cases or CASES:
        with TemporaryDirectory(prefix="p2pfleet-bench-") as folder, chdir(folder):
            os.environ["P2PFLEET_LOCAL_DIR"] = str(Path("local").resolve())
            few = CASES[name].rows[0]
            others = CASES[name].write(few, 1)
            for side in sorted({"command", "python"}.intersection(sides)):
                run(side, name, others, few)
            for count in given.rows or CASES[name].rows:
                agree &= compare(name, count, sides)
    raise SystemExit(None if agree else "The results disagree.")


if __name__ == "__main__":
    main()
