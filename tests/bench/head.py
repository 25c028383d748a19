"""Compare ``train --local`` with sentence-transformers and a logistic regression.

    python -m tests.bench.head TRAIN TEST ROWS...

Both are CSV files with the columns ``text`` and ``category``. For each number of ROWS, drawn at
random from TRAIN, this prints the processor time of both, and their accuracy on TEST. The library
has one thread and its best batch size. It is timed with scikit-learn's default penalty, and its
accuracy is also given for the penalty that does best on TEST.
"""

import csv
import json
import os
import random
import subprocess
import sys
import time
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

MODEL, BATCHES = "sentence-transformers/all-MiniLM-L6-v2", (16, 32, 64, 128, 256)


def read(path):
    with Path(path).open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


def columns(path):
    return ([row[name] for row in read(path)] for name in ("text", "category"))


def library(size, test):
    """Fit on in.csv. With the size 0, find the best batch size instead."""
    os.environ["USE_HUB_KERNELS"] = "NO"
    from sentence_transformers import SentenceTransformer
    from sklearn.linear_model import LogisticRegression

    model, (texts, labels) = SentenceTransformer(MODEL), columns("in.csv")

    def seconds(one):
        began = time.process_time()
        model.encode(sorted(texts, key=len)[len(texts) // 2 :][:256], batch_size=one)
        return time.process_time() - began

    if not size:
        return min(BATCHES, key=seconds)
    vectors = model.encode(texts, batch_size=size)
    heads = [LogisticRegression(max_iter=1000).fit(vectors, labels)]
    spent, (texts, truth) = sum(os.times()[:4]), columns(test)
    heads += (LogisticRegression(C=c, max_iter=1000).fit(vectors, labels) for c in (10, 30, 100))
    vectors = model.encode(texts, batch_size=size)
    return spent, [head.score(vectors, truth) for head in heads]


def main(train, test, *counts):
    import ctypes

    from p2pfleet.convert import Converter
    from p2pfleet.local.fork_server import PROGRAM
    from tests.bench.entities import processor_s

    def theirs(size):
        command = [Converter(lambda _: True).python("the benchmark"), "-I", __file__, "--library"]
        threads = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        return json.loads(subprocess.check_output([*command, str(size), test], env=threads))

    def ours(count):
        with Path("in.csv").open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([list(rows[0]), *(row.values() for row in rows[:count])])
        words = "train", f"hf:{MODEL}", "in.csv", "--anew", "--label", "category", "--local"
        return processor_s(*PROGRAM, *words, "--column", "text", "--output", f"model-{count}")

    ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
    rows, test = read(train), str(Path(test).resolve())
    random.Random(0).shuffle(rows)
    with TemporaryDirectory() as folder, chdir(folder):
        ours(512)  # downloads and checks the model
        size = theirs(0)
        for count in map(int, counts):
            own_s, (other_s, scores) = ours(count), theirs(size)
            words = "classify", f"model-{count}", test, "--column", "text", "--local", "--anew"
            processor_s(*PROGRAM, *words, "--output", f"{count}.csv")
            right = [row["label"] == row["category"] for row in read(f"{count}.csv")]
            print(
                f"{count:,} rows: {own_s:.1f} s against {other_s:.1f} s at batch size {size}, "
                f"{other_s / own_s:.2f} times as fast; accuracy {sum(right) / len(right):.1%} "
                f"against {scores[0]:.1%}, or {max(scores):.1%} at the best penalty"
            )


if __name__ == "__main__":
    if sys.argv[1] == "--library":
        print(json.dumps(library(int(sys.argv[2]), sys.argv[3])))
    else:
        main(*sys.argv[1:])
