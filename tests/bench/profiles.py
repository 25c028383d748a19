"""Profile a volunteer and the publisher under each load with py-spy.

    python tests/bench/profiles.py [--write] [--only LOAD]

``--write`` saves the report as ``results/profiles.md``. ``make peers`` installs py-spy, which needs
permission to trace other processes (root, or ``kernel.yama.ptrace_scope=0``).
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))
sys.path.insert(0, str(Path(__file__).parent))
from contest import NATS, OURS, PEERS, WARM_ITEMS, contestant
from kept import place
from loads import LOADS, WARM_UP, Load
from machine import described
from steady_load import clean_up_when_ended

from tests.bench.accounting import volunteers

PAGE = Path(__file__).parent / "results" / "profiles.md"
PY_SPY = PEERS[NATS].with_name("py-spy")
ITEMS = {"tiny": 100_000, "features": 400, "minilm": 400}
TOP = 10
LOOP = "trio's loop, waking threads, other libraries"
AREAS = {
    "p2pfleet/publishing/node/submit/": "cutting and trying the job, before it is announced",
    "p2pfleet/core/state/": "the core: claims, commitments, votes, certificates",
    "p2pfleet/adapters/network/bulk/": "blobs on their way: TLS, hashes, files",
    "p2pfleet/runtime/executor/outputs": "making and opening commitments",
    "p2pfleet/runtime/executor/output_writer": "writing outputs",
    "p2pfleet/runtime/executor/inputs": "reading and checking inputs",
    "p2pfleet/runtime/inbound": "decoding, verifying signatures",
    "p2pfleet/adapters/store/": "SQLite, packs",
    "p2pfleet/sandbox/": "calls of the sandbox",
    "p2pfleet/adapters/network/": "libp2p",
    "p2pfleet/runtime/": "the rest of the runtime",
    "p2pfleet/api/": "the client",
}
"""A stack belongs to the first of these that is in it."""


def tally(stacks: str) -> tuple[Counter[str], Counter[str]]:
    """Samples by area, and by the innermost function of ours, from py-spy's raw format."""
    areas, functions = Counter[str](), Counter[str]()
    for line in stacks.splitlines():
        stack, _, count = line.rpartition(" ")
        area = next((name for path, name in AREAS.items() if path in stack), LOOP)
        areas[area] += int(count)
        if area != LOOP:
            ours = [frame for frame in stack.split(";") if "site-packages" not in frame]
            name, _, file = next(f for f in reversed(ours) if "p2pfleet/" in f).partition(" (")
            file = file.rpartition("p2pfleet/")[2].partition(".py")[0]
            functions[f"`{file}.py` `{name}`"] += int(count)
    return areas, functions


@contextmanager
def sampled(pid: int, file: Path) -> Iterator[None]:
    options = ["--nonblocking", "--full-filenames", "--format", "raw", "--rate", "100"]
    command = [PY_SPY, "record", *options, "--pid", str(pid), "--output", file]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as spy:
        try:
            yield
        finally:
            spy.send_signal(signal.SIGINT)
    if not file.exists():
        raise SystemExit("py-spy saw nothing: it needs the right to look into other processes.")


def section(load: Load, items: int) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as name, contestant(OURS) as ours, ExitStack() as stack:
        folder = Path(name)
        ours.run(WARM_UP.write(folder, WARM_ITEMS, 0), WARM_ITEMS)
        pids = {"the publisher": ours.pid, "a volunteer": volunteers(ours.pid)[0].pid}
        work = load.write(folder, items, 0)
        for title, pid in pids.items():
            stack.enter_context(sampled(pid, folder / title))
        run = ours.run(work, items)
        stack.close()
        stacks = {title: (folder / title).read_text() for title in pids}
    costs = ", ".join(f"{kind} {ms:.3g}" for kind, ms in run.cpu_ms.items())
    yield f"\n## {items:,} items of {load.title}"
    yield f"\nProcessor time an item, ms: {costs}."
    for title, text in stacks.items():
        areas, functions = tally(text)
        total = areas.total()
        yield f"\n| {title}, {total:,} samples | share | in this function of ours | share |"
        yield "|---|---|---|---|"
        for pair in zip(areas.most_common(TOP), functions.most_common(TOP), strict=False):
            yield "".join(f"| {name} | {count / total:.0%} " for name, count in pair) + "|"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--write", action="store_true", help=f"keep the page as {PAGE.name}")
    parser.add_argument("--only", choices=ITEMS, help="profile one load")
    given = parser.parse_args()
    if not PY_SPY.exists():
        parser.error("py-spy is not installed; run: make peers")
    clean_up_when_ended()
    lines = [
        f"# Where the time goes\n\n`make profile`, {place(described())}.\n",
        "py-spy counts threads that run or wait for a processor, so whatever is woken often weighs",
        "more here than in processor time. Each table is two lists of the largest entries.",
    ]
    for load, items in ITEMS.items():
        if given.only in (None, load):
            print(f"{items:,} items of {load}", file=sys.stderr)
            lines += section(LOADS[load], items)
    page = "\n".join(lines) + "\n"
    print(page)
    if given.write:
        PAGE.write_text(page, "utf-8")


if __name__ == "__main__":
    main()
