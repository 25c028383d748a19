"""Compare ``entities --local`` with transformers' pipeline, in processor time and in results.

    python -m tests.bench.entities TABLE [ROWS...]

TABLE is a CSV file with a column ``text``. For each number of ROWS from its start (by default all),
this prints the user and system time of both process trees, and the texts whose entities differ.
With ROWS, the pipeline runs at its best batch size, both on the rows as they are and sorted by
length, which saves it the padding. Only Linux counts all of p2pfleet's processes.
"""

import csv
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

MODEL, STRIDE, BATCHES = "dslim/bert-base-NER", 128, (1, 4, 8, 16, 32, 64)


def pipeline(batch, in_order):
    """Label texts.json with transformers. With the batch size 0, find the best one instead."""
    os.environ["USE_HUB_KERNELS"] = "NO"
    import torch
    import transformers

    torch.set_num_threads(1)  # more threads take more processor time
    texts = json.loads(Path("texts.json").read_bytes())
    label = transformers.pipeline("ner", MODEL, aggregation_strategy="first", stride=STRIDE)
    order = sorted(range(len(texts)), key=lambda at: 0 if in_order else len(texts[at]))

    def seconds(size):
        began = time.process_time()
        label([texts[at] for at in order[len(order) // 2 :][:128]], batch_size=size)
        return round(time.process_time() - began, 2)

    if not batch:
        label(texts[:8])
        return {size: seconds(size) for size in BATCHES}
    found = dict(zip(order, label([texts[at] for at in order], batch_size=batch), strict=True))
    return [
        [(one["start"], one["end"], one["entity_group"], float(one["score"])) for one in found[at]]
        for at in range(len(texts))
    ]


def processor_s(*command):
    """Run a command, and count its orphans too. Call it in a subreaper."""
    before = sum(os.times()[2:4])
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    with suppress(ChildProcessError):
        while True:
            os.wait()
    return sum(os.times()[2:4]) - before


def theirs(texts, batches):
    """Run the pipeline once for each order, side by side. Return its seconds and its result."""
    from p2pfleet.convert import Converter

    Path("texts.json").write_text(json.dumps(texts))
    python = Converter(lambda _: True).python("the benchmark")
    commands = ([python, "-I", __file__, "--pipeline", str(n), key] for key, n in batches.items())
    with ThreadPoolExecutor() as pool:
        printed = pool.map(subprocess.check_output, commands)
        return dict(zip(batches, map(json.loads, printed), strict=True))


def ours(texts):
    from p2pfleet.local.fork_server import PROGRAM

    Path("in.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    Path("out.jsonl").unlink(missing_ok=True)
    command = ["entities", f"hf:{MODEL}", "in.jsonl", "--local", "--anew", "--output", "out.jsonl"]
    seconds, found = processor_s(*PROGRAM, *command), [[] for _ in texts]
    for row in map(json.loads, Path("out.jsonl").read_bytes().splitlines()):
        assert not row["error"], row
        if row["label"]:
            assert texts[row["document"]][row["start"] : row["end"]] == row["text"], row
            found[row["document"]].append([row[key] for key in ("start", "end", "label", "score")])
    return seconds, found


def compare(texts, batches):
    own_s, own = ours(texts)
    runs = theirs(texts, batches)
    for order, (other_s, _) in runs.items():
        print(
            f"{len(texts):,} rows {order}, batch size {batches[order]}: {own_s:.1f} s against "
            f"{other_s:.1f} s, {other_s / own_s:.2f} times as fast"
        )
    (_, other), differing, apart = runs["as given"], 0, 0.0
    for number, both in enumerate(zip(own, other, strict=True)):
        one, two = ({tuple(entity[:3]): entity[3] for entity in side} for side in both)
        apart = max([apart, *(abs(one[key] - two[key]) for key in one.keys() & two.keys())])
        differing += one.keys() != two.keys()
        for start, end, label in sorted(one.keys() ^ two.keys()):
            text, side = texts[number], "p2pfleet" if (start, end, label) in one else "transformers"
            shown = f"{text[:start][-20:]}[{text[start:end]}]{text[end:][:20]}"
            print(f"text {number}: only {side} has {label} in {shown!r}")
    print(
        f"{sum(map(len, own)):,} entities against {sum(map(len, other)):,}; {differing} texts "
        f"differ, and scores by at most {apart:.1e}"
    )


def main(table, *sizes):
    import ctypes

    ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
    csv.field_size_limit(2**24)
    with Path(table).open(encoding="utf-8-sig", newline="") as file:
        texts = [row["text"] for row in csv.DictReader(file)]
    with TemporaryDirectory() as folder, chdir(folder):
        ours(texts[:1])  # downloads and checks the model
        batches = {"as given": 1}
        runs = theirs(texts, {"as given": 0, "sorted": 0}) if sizes else {}
        for order, (_, trials) in runs.items():
            batches[order] = min(trials, key=trials.get)
            print(f"seconds for 128 rows {order}, by batch size: {trials}")
        for size in sizes or [len(texts)]:
            compare(texts[: int(size)], batches)


if __name__ == "__main__":
    if sys.argv[1] == "--pipeline":
        result = pipeline(int(sys.argv[2]), sys.argv[3] == "as given")
        print(json.dumps([sum(os.times()[:4]), result]))
    else:
        main(*sys.argv[1:])
