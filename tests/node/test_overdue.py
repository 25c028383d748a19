"""Restarts do not let lying peers keep a job for ever."""

from types import SimpleNamespace

import trio
import trio.testing
from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.wire.messages import job_id
from p2pfleet.node.jobs.overdue import SAVE_EVERY_S, OverdueJobs
from tests.core.bench import Bench
from tests.core.samples import DAY_MS, MALLORY, WALL_MS, manifest, seal, unseal

RUN_MS = 240_000
JOB = seal(manifest(issued_ms=WALL_MS - DAY_MS, lasts_ms=RUN_MS * 5 // 2))


def run_once(folder) -> bool:
    """Run a node whose only peer denies that the job has expired; return whether it keeps it."""
    overdue = OverdueJobs(folder)
    stored = ev.JobRestored(unseal(JOB), False, "active", None, (), ())
    bench = Bench(restore=[replace(stored, earlier_ms=overdue.load().get(job_id(JOB).hex(), 0))])
    bench.node.skew.take(MALLORY, WALL_MS - 400 * DAY_MS, WALL_MS)
    bench.wait(RUN_MS)

    async def save():
        with trio.move_on_after(1.5 * SAVE_EVERY_S):
            await overdue.run(bench.node, SimpleNamespace(monotonic_ms=lambda: bench.now))

    trio.run(save, clock=trio.testing.MockClock(autojump_threshold=0.2))
    return bool(bench.node.jobs)


def test_the_running_times_of_all_starts_add_up_to_the_jobs_lifetime(tmp_path):
    (tmp_path / "overdue.json").write_text("damaged")
    assert [run_once(tmp_path) for _ in range(3)] == [True, True, False]
    assert OverdueJobs(tmp_path).load() == {}
