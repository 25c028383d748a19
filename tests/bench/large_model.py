"""Label reviews with a model of 3 billion parameters at int4, on two volunteers.

    python -m tests.bench.large_model ROWS [MODEL]

The volunteers have the defaults of a machine with 8 cores and 16 GB, and compute every row. Their
memory is the proportional set size of the node and its children, plus each memfd once; reading it
needs root. The first run downloads 6 GB and converts the model.
"""

from __future__ import annotations

import csv
import json
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
from msgspec.structs import asdict

from p2pfleet.config.machine_share import share_of
from tests.bench.slots import MB, memory_of
from tests.e2e.local import COMMAND
from tests.e2e.small_network import Volunteer, cpu_s, small_network
from tests.support.generation.reviews import SCHEMA, reviews

MODEL = "hf:HuggingFaceTB/SmolLM3-3B"
DEFAULTS = share_of(cores=8, memory_mb=15_872)


class Watch:
    """The peaks and the processor time of one volunteer."""

    def __init__(self, volunteer: Volunteer) -> None:
        self.volunteer, self.peak, self.slots, self.first_s = volunteer, 0, 0, 0.0
        self.used_s: dict[int, float] = {}

    def look(self, seconds: float) -> None:
        node, children = self.volunteer.process, self.volunteer.children()
        self.peak = max(self.peak, memory_of([node, *node.children(recursive=True)], node.pid))
        self.slots = max(self.slots, len(children))
        self.first_s = self.first_s or seconds * bool(children)
        for child in children:
            with suppress(psutil.NoSuchProcess):
                self.used_s[child.pid] = cpu_s(child)

    def figures(self) -> dict[str, float]:
        return {
            "peak_mb": round(self.peak / MB),
            "slots": self.slots,
            "children": len(self.used_s),
            "has_model_after_s": round(self.first_s),
            "cpu_s": round(sum(self.used_s.values())),
        }


def measure(count: int, model: str, folder: Path) -> dict[str, object]:
    table, schema, output = folder / "reviews.csv", folder / "rating.json", folder / "rated.csv"
    with table.open("w", newline="") as file:
        csv.writer(file).writerows([["text"], *([text] for text in reviews()[:count])])
    schema.write_text(json.dumps(SCHEMA))
    with small_network(folder / "net") as net:
        watches = [Watch(net.volunteer(**asdict(DEFAULTS))) for _ in range(2)]
        words = ["generate", model, table, "--anew"]
        words += ["--prompt", "Rate this review of a film: {text}"]
        words += ["--schema", schema, "--output", output, "--own-cores", "0", "--yes"]
        words += ["--precision", "int4"] * model.startswith("hf:")
        began = time.monotonic()
        command = [*COMMAND, *words, "--data-dir", net.owner.data_dir]
        command += ["--network", net.folder / "network.toml"]
        with subprocess.Popen(command, stdout=sys.stderr) as process:
            while process.poll() is None:
                time.sleep(1)
                for watch in watches:
                    watch.look(time.monotonic() - began)
        seconds, records = time.monotonic() - began, list(net.records().values())
    assert process.returncode == 0
    assert len(records) == len(watches), "a volunteer did not vote"
    assert all(agreed and not wrong for agreed, wrong in records), records
    rows = list(csv.DictReader(output.read_text("utf-8-sig").splitlines()))
    assert [row["error"] for row in rows] == [""] * count
    tokens = Counter[str]()
    for row in rows:
        tokens.update({key: int(row[key]) for key in ("prompt_tokens", "completion_tokens")})
    return {
        "seconds": round(seconds),
        "volunteers": [watch.figures() for watch in watches],
        **{key: round(total / count) for key, total in tokens.items()},
        "as_labelled": sum(
            row["sentiment"] == ("negative", "positive")[at % 2] for at, row in enumerate(rows)
        ),
    }


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        print(json.dumps(measure(int(sys.argv[1]), [*sys.argv, MODEL][2], Path(temporary))))
