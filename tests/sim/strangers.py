"""Attack the default terms of tasks, with tables of any size (``protocol/audits.md``).

    python -m tests.sim.strangers --seeds 200

Each seed draws the rows, the volunteers, their absences, the publisher's own cores and the lies.
The liars have the best possible record.
"""

import argparse
import math
import random

from p2pfleet.core.model.record import MILLI, Record
from p2pfleet.core.rules import audit
from tests.sim.faults import Fault, FaultyHome

SPOTLESS = Record(10**6, 0, 320 * MILLI, own=10**6)


def _run(fault, rows, quorum, seed, **setting):
    home = FaultyHome(fault, rows, quorum, seed, **setting)
    for liar in home.liars:
        home.laptop.disk.records["any", liar.peer] = SPOTLESS
    return home.complete(least_share=0)[0], sum(map(len, home.lies.values()))


def _size(chance, least, most):
    return round(math.exp(chance.uniform(math.log(least), math.log(most))))


def single(seed, quorum=None, most_rows=20_000):
    """Return the bound and the falsified rows of a task in which one volunteer lies."""
    chance = random.Random(seed)
    rows = _size(chance, 1 if seed % 4 == 0 else 600, most_rows)
    fault = Fault(rows=chance.choice((0, 0, 0, 0.01, 1)), batches=chance.choice((0.1, 0.3, 1)))
    setting = {"volunteers": chance.choice((1, 2, 3, 5)), "own_cores": chance.choice((0, 0, 8))}
    return _run(fault, rows, quorum, seed, stay_s=chance.choice((0, 60)), away_s=20, **setting)


def colluders(seed):
    """The same, where all volunteers falsify about as many rows as the bound allows."""
    chance = random.Random(seed)
    rows, keys = _size(chance, 600, 20_000), chance.choice((2, 3))
    allowed = 3 * audit.block_units(audit.default_ppm(rows)) / rows
    fault = Fault(keys, rows=allowed * chance.choice((0.3, 1.05, 1.05, 1.2)))
    return _run(fault, rows, None, seed, volunteers=keys, own_cores=0)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=200)
    seeds = range(parser.parse_args().seeds)
    for name, attack in (
        ("one liar", single),
        ("one liar, --quorum trusted", lambda seed: single(seed, "trusted")),
        ("colluders", colluders),
    ):
        bounds, lies = zip(*map(attack, seeds), strict=True)
        sizes = [one.settled for one in bounds]
        print(
            f"{name}: {min(sizes)} to {max(sizes):,} rows; lies in {sum(map(bool, lies))} of "
            f"{len(seeds)} runs; wrong rows in {sum(bool(one.wrong) for one in bounds)} tables; "
            f"the bound missed in {sum(one.missed for one in bounds)}, and was at most "
            f"{max(one.wrong_share_max for one in bounds):.2%}",
            flush=True,
        )


if __name__ == "__main__":
    main()
