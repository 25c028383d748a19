"""p2pfleet against its targets, against what the machine can do, and against its peers.

    python tests/bench/bench.py [--only tiny,idle] [--rounds 3] [--quick] [--write]
    python tests/bench/bench.py --show

Each part prints its rows; whatever was missed or could not be measured says so, and makes the exit
code 1. ``--write`` puts the result first into ``results/bench.json`` and draws ``bench.svg``
anew; ``--show`` prints the newest one from there. ``--quick`` only shows that the parts work: its
figures mean nothing.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections import Counter
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[2]))
sys.path.insert(0, str(Path(__file__).parent))
from kept import keep, newest, newest_rows, place
from machine import Stolen, described
from parts import PARTS, Setting
from picture import picture
from rows import Row, document, table
from steady_load import clean_up_when_ended

from p2pfleet.core.errors import P2pfleetError

RESULTS = Path(__file__).parent / "results" / "bench.json"
ROUNDS_LEAST = 3


def measure(name: str, setting: Setting) -> tuple[list[Row], dict[str, Any]]:
    """The rows of a part, and as JSON with what the machine did meanwhile."""
    began, stolen = time.monotonic(), Stolen()
    try:
        rows = PARTS[name](setting)
    except Exception as error:  # whatever it is, it shall not cost the other parts their figures
        if not isinstance(error, P2pfleetError):
            traceback.print_exc()
        rows = [Row(f"{name}: everything", (), note=str(error) or repr(error))]
    found = {
        "part": name,
        "seconds": round(time.monotonic() - began, 1),
        "stolen": round(stolen.share(), 4),
        "rows": [document(row) for row in rows],
    }
    return rows, found


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--only", help=f"parts, with commas between them: {', '.join(PARTS)}")
    parser.add_argument("--rounds", type=int, default=ROUNDS_LEAST)
    parser.add_argument("--quick", action="store_true", help="only show that the parts work")
    parser.add_argument("--write", action="store_true", help=f"keep the result in {RESULTS.name}")
    parser.add_argument("--show", action="store_true", help="measure nothing, show what is kept")
    given = parser.parse_args()
    if given.show:
        print(newest(RESULTS, PARTS))
        return 0
    names = given.only.split(",") if given.only else list(PARTS)
    if unknown := [name for name in names if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]!r}; there are {', '.join(PARTS)}")
    kept = given.write and not given.quick
    if kept and given.rounds < ROUNDS_LEAST:
        parser.error(f"a result that is kept has {ROUNDS_LEAST} rounds at least")
    clean_up_when_ended()
    setting = Setting(given.rounds, given.quick, lambda text: print(text, file=sys.stderr))
    machine = described()
    print(place(machine), f"load {machine['load_before']}", sep=", ")
    rows, parts = [], []
    for name in names:
        more, found = measure(name, setting)
        print(
            f"\n{table(more)}\n{found['seconds']:.0f} s, {found['stolen']:.1%} stolen", flush=True
        )
        rows += more
        # After each part, since all of them take hours. One that failed keeps its earlier figures.
        if kept and any(row.rounds for row in more):
            parts.append(found)
            keep({"machine": machine, "parts": parts}, RESULTS)
            RESULTS.with_suffix(".svg").write_text(picture(newest_rows(RESULTS, PARTS)[0]), "utf-8")
    bad = [row for row in rows if not row.holds]
    verdicts = Counter(row.verdict for row in rows if row.target)
    print("\nTargets:", ", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()))
    for row in bad:
        print(f"{row.verdict}: {row.what}")
    if given.quick:
        print(
            "These figures and verdicts mean nothing: so few units only show that the parts work."
        )
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
