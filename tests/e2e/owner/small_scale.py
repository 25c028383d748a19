"""The command line, scaled down so that a task of a few hundred rows behaves like a long one.

``program.py`` runs this module in place of ``p2pfleet``, also with a release's code. It shortens no
wait of a command that collects before it deletes, or a busy machine could lose rows.
"""

import os
import sys
from pathlib import Path

import trio
from msgspec.structs import replace

from p2pfleet.cli import progress
from p2pfleet.cli.jobs import reattach
from p2pfleet.cli.main import main
from p2pfleet.cli.node import run
from p2pfleet.cli.project import servers
from p2pfleet.core.state.replication import host_copies
from p2pfleet.sandbox import faulty
from p2pfleet.tasks.text.encoder import TextEncoder

SLOW_UNIT_S = 0.7


def quick_units() -> list[Path]:
    """Return this node's tokens, each of which lets it compute one unit without a delay."""
    return list(Path("pace", sys.argv[-1]).glob("*"))


def pace_volunteers() -> None:
    """Delay each unit that has no token, so that the owner's commands meet unfinished work."""
    run_node, altered = run.run_node, faulty._FaultyJob._altered

    async def held(job, done):
        if tokens := quick_units():
            tokens[0].unlink(missing_ok=True)
        else:
            await trio.sleep(SLOW_UNIT_S)
        return await altered(job, done)

    faulty._FaultyJob._altered = held
    run.run_node = lambda output, config, **more: run_node(
        output, replace(config, slow_s=0.001 if config.slots else 0), **more
    )


def scale_down() -> None:
    host_copies.HEAD_START_MS = 0  # a frozen laptop stays connected, and would delay the host
    progress.LINE_EVERY_S = 0
    TextEncoder.window = 32
    if os.environ["P2PFLEET_TEST_PARTS"]:
        TextEncoder.first_part = 1
    # A host that is down, or that does not know the new key, would not answer later either.
    if os.environ["P2PFLEET_TEST_HOST_DOWN"] or {"replace-key", "recover"} & {*sys.argv}:
        servers.DELIVER_S = 2
    if sys.argv[1:3] == ["job", "results"]:  # it may give up at any time, and deletes nothing
        reattach.QUIET_S = 3


if __name__ == "__main__":
    pace_volunteers()
    scale_down()
    main()
