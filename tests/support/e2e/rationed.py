"""Run ``p2pfleet`` as a volunteer that finishes only as many units as ``DATA_DIR.units`` allows."""

import sys
from pathlib import Path

import trio
from msgspec.structs import replace

from p2pfleet.cli.main import main
from p2pfleet.cli.node import run
from p2pfleet.sandbox import faulty

finished = 0


async def _rationed(job, done, altered=faulty._FaultyJob._altered):
    global finished
    while finished >= int(Path(f"{sys.argv[-1]}.units").read_text() or 0):  # noqa: ASYNC110, ASYNC240
        await trio.sleep(0.05)
    finished += 1
    return await altered(job, done)


def _run_node(output, config, run_node=run.run_node, **more):
    return run_node(output, replace(config, slow_s=0.001, foreground=True), **more)


if __name__ == "__main__":
    faulty._FaultyJob._altered, run.run_node = _rationed, _run_node
    main()
