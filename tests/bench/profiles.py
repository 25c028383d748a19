"""Where the time goes: a volunteer and the publisher under each load, as py-spy sees them.

    python tests/bench/profiles.py [--write]

``--write`` keeps the page as ``results/profiles.md``. py-spy comes with ``make peers``, and needs
the right to look into other processes (root, or ``kernel.yama.ptrace_scope=0``).
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
from contest import NATS, PEERS
from kept import place
from loads import LOADS
from machine import described
from own_load import OwnNetwork, own_network
from steady_load import clean_up_when_ended

PAGE = Path(__file__).parent / "results" / "profiles.md"
PY_SPY = PEERS[NATS].with_name("py-spy")
UNITS = {"tiny": 30_000, "features": 400, "classifier": 400}
NODES = {"a volunteer": "volunteer 1", "the publisher": "publisher"}
TOP = 10
LOOP = "trio's loop, waking threads, other libraries"
AREAS = {
    "p2pfleet/jobs/submit/": "cutting and trying the job, before it is announced",
    "p2pfleet/core/state/": "the core: claims, commitments, votes, certificates",
    "p2pfleet/adapters/network/bulk/": "blobs on their way: TLS, hashes, files",
    "p2pfleet/runtime/executor/outputs": "making and opening commitments",
    "p2pfleet/runtime/executor/output_writer": "writing outputs",
    "p2pfleet/runtime/executor/inputs": "reading and checking inputs",
    "p2pfleet/runtime/inbound": "decoding, verifying signatures",
    "p2pfleet/adapters/store/": "SQLite, packs",
    "p2pfleet/adapters/sandbox/": "calls of the sandbox",
    "p2pfleet/adapters/network/": "libp2p",
    "p2pfleet/runtime/": "the rest of the runtime",
    "p2pfleet/adapters/control/": "answering the benchmark",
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


def section(network: OwnNetwork, load: str, units: int) -> Iterator[str]:
    network.run(LOADS[load], 16, seed=0)
    files = {title: network.folder / f"{load} {node}" for title, node in NODES.items()}
    with ExitStack() as stack:
        for title, node in NODES.items():
            stack.enter_context(sampled(network.pids()[node], files[title]))
        run = network.run(LOADS[load], units)
    costs = ", ".join(f"{kind} {1000 * s / units:.3g}" for kind, s in run.cpu_s.items())
    yield f"\n## {load}: {units:,} units of {LOADS[load]}"
    yield f"\nProcessor time a unit, ms: {costs}."
    for title, file in files.items():
        areas, functions = tally(file.read_text())
        total = areas.total()
        yield f"\n| {title}, {total:,} samples | share | in this function of ours | share |"
        yield "|---|---|---|---|"
        for pair in zip(areas.most_common(TOP), functions.most_common(TOP), strict=False):
            yield "".join(f"| {name} | {count / total:.0%} " for name, count in pair) + "|"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--write", action="store_true", help=f"keep the page as {PAGE.name}")
    given = parser.parse_args()
    if not PY_SPY.exists():
        parser.error("py-spy is not installed; run: make peers")
    clean_up_when_ended()
    lines = [
        f"# Where the time goes\n\n`make profile`, {place(described())}.\n",
        "py-spy counts threads that run or wait for a processor, so whatever is woken often weighs",
        "more here than in processor time. Each table is two lists of the largest entries.",
    ]
    with own_network() as network:
        for load, units in UNITS.items():
            print(f"{units:,} units of {load}", file=sys.stderr)
            lines += section(network, load, units)
    page = "\n".join(lines) + "\n"
    print(page)
    if given.write:
        PAGE.write_text(page, "utf-8")


if __name__ == "__main__":
    main()
