"""Time ``generate --local`` until its first result, on 100,000 and on 1,100,000 prompts.

``python -m tests.bench.first_answer ROUNDS [csv|jsonl|txt|parquet]`` prints the seconds, the peak
memory of the command until then, and the ratios of their medians. The model is the tests' tiny
decoder, so that only the input's length can matter. The exit code is 1 if a ratio exceeds 1.5.
"""

import json
import os
import pty
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import pyarrow as pa
import pyarrow.parquet as pq

from p2pfleet.local.fork_server import PROGRAM
from tests.generation.tiny_model import write_model

SIZES = 100_000, 1_100_000
RESULT = re.compile(rb"[1-9][\d,]* of [\d,]+ prompts computed")


def write_prompts(path, count):
    texts = [f"Is {number} a prime?" for number in range(count)]
    if path.suffix == ".parquet":
        pq.write_table(pa.table({"prompt": texts}), path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps({"prompt": text}) + "\n" for text in texts))
    else:
        path.write_text("\n".join(["prompt", *texts] if path.suffix == ".csv" else texts))
    return path


def first_result(model, prompts):
    """Return the seconds until the progress bar shows a result, and the peak memory in MiB."""
    ours, theirs = pty.openpty()
    with TemporaryDirectory(prefix="p2pfleet-bench-", ignore_cleanup_errors=True) as folder:
        homes = dict.fromkeys(("XDG_CACHE_HOME", "P2PFLEET_DATA_DIR", "P2PFLEET_LOCAL_DIR"), folder)
        began, shown = time.monotonic(), b""
        command = subprocess.Popen(
            [*PROGRAM, "generate", model, prompts, "--max-tokens", "2", "--local", "--anew"],
            cwd=folder, env={**os.environ, **homes, "TERM": "xterm", "COLUMNS": "200"},
            stdin=subprocess.DEVNULL, stderr=theirs, start_new_session=True,
        )  # fmt: skip
        os.close(theirs)
        try:
            while not RESULT.search(re.sub(rb"\x1b\[[0-9;?]*[A-Za-z]", b" ", shown[-2000:])):
                shown += os.read(ours, 1000)
            status = Path(f"/proc/{command.pid}/status").read_text()
            return time.monotonic() - began, int(re.search(r"VmHWM:\s*(\d+)", status)[1]) / 1024
        except OSError:
            sys.exit(f"the command ended without a result: {shown[-2000:].decode()}")
        finally:
            os.killpg(command.pid, signal.SIGKILL)
            command.wait()
            os.close(ours)


def main(rounds, form="csv"):
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder:
        model = write_model(Path(folder, "model"))
        files = [write_prompts(Path(folder, f"{size}.{form}"), size) for size in SIZES]
        runs = [[first_result(model, file) for file in files] for _ in range(int(rounds))]
    ratios = []
    for at, name in enumerate(("seconds", "MiB")):
        small, large = ([round(run[size][at], 1) for run in runs] for size in (0, 1))
        ratios.append(median(large) / median(small))
        print(f"{form}, {name}: {small} and {large}; ratio {ratios[-1]:.2f}")
    return max(ratios) > 1.5


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
