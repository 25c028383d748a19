"""Measure ``embed --local`` on 20 and on 200 Parquet shards, and then with one shard more.

``python -m tests.bench.shards [ROWS_A_SHARD]`` prints what ``repeat`` does, with its model. It
fails if memory grows more than 1.5 times, or if any row of the earlier shards is computed again.
"""

import os
import shutil
import sys
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd

from tests.bench.repeat import embed, set_up, text


def measure(shards, size):
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder, chdir(folder):
        set_up()
        os.environ["P2PFLEET_LOCAL_DIR"] = f"{folder}/data/local"
        Path("shards").mkdir()
        empty, done = shutil.disk_usage(".").used, 0
        for numbers in range(1, shards + 1), [0]:
            for number in numbers:
                ids = range(number * size, (number + 1) * size)
                frame = pd.DataFrame({"id": ids, "text": map(text, ids)})
                frame.to_parquet(f"shards/{number}.parquet")
            reused, done = done, done + len(numbers) * size
            found = embed(["shards", "--local"], done, reused, empty)
            print(f"{done // size} shards, {reused:,} of {done:,} rows reused:", found, flush=True)
            yield found["memory_mib"]


def main(size=2_500):
    few, many = list(measure(20, size)), list(measure(200, size))
    ratios = [round(large / small, 2) for small, large in zip(few, many, strict=True)]
    print("times the memory, at first and with a further shard:", *ratios)
    return max(ratios) > 1.5


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
