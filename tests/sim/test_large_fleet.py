"""Fast volunteers, long tasks and a sleeping publisher, in the simulator of home lines."""

import pytest
from msgspec.structs import replace

from p2pfleet.core.model.record import MILLI, Record
from p2pfleet.core.rules import claims, terms
from p2pfleet.sim.home.jobs import HomeJob
from p2pfleet.sim.home.run import Home
from p2pfleet.sim.home.setting import WORKLOADS, Setting
from tests.sim.faults import FAULTS, FaultyHome

PROMPTS = replace(WORKLOADS["smollm3"], start_ms=0, load_ms=0)
GPUS = Setting(volunteers=2, slots=2, speeds=(80, 80), warm=True, arrive_s=0, stay_s=0)


def trusted(workload, setting):
    home = Home(workload, replace(setting, quorum="trusted"), 1)
    for one in home.volunteers:
        home.laptop.disk.records["any", one.peer] = Record(40, 0, 40 * MILLI, own=40)
    return home


@pytest.mark.long
def test_a_host_keeps_volunteers_busy_while_the_publisher_sleeps():
    task = replace(PROMPTS, rows=16_000, first_part_rows=500)
    night = replace(GPUS, batch=50, shards=1, awake_s=60, asleep_s=400, own_cores=0)
    alone, hosted = (trusted(task, replace(night, host_mb=mb)).run() for mb in (0, 10_000))
    assert alone.busy_asleep < 0.6
    assert hosted.busy_asleep > 0.8
    assert hosted.settled == task.rows <= hosted.volunteer_rows < 1.1 * task.rows


@pytest.mark.long
def test_second_executions_do_not_cap_a_fast_fleet():
    task = replace(PROMPTS, rows=60_000, first_part_rows=None)
    assert trusted(task, replace(GPUS, slots=20, batch=64, shards=1)).run().speed_up > 100


@pytest.mark.long
def test_a_lone_fast_volunteer_does_not_wait_between_shards():
    task = replace(PROMPTS, rows=4_096, first_part_rows=None)
    home = trusted(task, replace(GPUS, volunteers=1, speeds=(100, 100), own_cores=0))
    counts, begun = [], home.common.begun
    for at_s in (105, 165):  # by then it helps shards of which it has heard nothing
        home.kernel.at(1000 * at_s, lambda: counts.append(len(begun)))
    home.begin()
    home.kernel.run(166_000)
    assert (counts[1] - counts[0]) * task.row_us / 1e6 > 0.85 * 60 * 200


@pytest.mark.long
def test_volunteers_redo_the_finished_parts_of_a_liar_that_is_caught_after_the_sleep():
    night = {"host_mb": 40_000, "awake_s": 20, "asleep_s": 1_200, "own_cores": 0, "shards": 2}
    home = FaultyHome(FAULTS["sleeper, all rows"], 400_000, "trusted", 0, **night)
    bound, caught = home.complete()
    assert (bound.wrong, caught) == (0, True)
    assert home.laptop.compute.executed < home.liars[0].compute.executed


@pytest.mark.long
def test_volunteers_with_long_batches_spread_over_uneven_shards():
    setting = Setting(volunteers=48, shards=12, batch=6, warm=True, arrive_s=0, stay_s=0)
    result = trusted(replace(PROMPTS, rows=8_000, first_part_rows=None), setting).run()
    assert result.losses["idle"] < result.ceiling / 20


def batch(task_rows, ending_cores=0):
    return HomeJob(PROMPTS, GPUS, 8_192, 2, bytes(16), (), task_rows, ending_cores).batch


def test_batches_grow_with_the_task_and_shrink_at_its_end():
    assert [batch(rows) for rows in (18_000, 71_000, 10**6, 10**8)] == [1, 6, 23, 31]
    assert [batch(10**6, cores) for cores in (30, 500, 700, 5_000)] == [1, 1, 4, 23]
    assert HomeJob(PROMPTS, GPUS, 250_000, 2, bytes(16), (), 10**6, 30).units < 25_000


def test_a_volunteer_holds_one_long_batch_in_each_slot_and_may_be_20_times_slower():
    lease_ms = terms.lease_for(480_000)
    assert [claims.group_claims(ms, 4, lease_ms) for ms in (None, 300_000, 4_000)] == [4, 4, 120]
    assert 4 * lease_ms > 20 * 480_000


def test_absences_do_not_depend_on_what_the_nodes_do():
    def absences(quorum):
        setting = Setting(volunteers=2, stay_s=40, away_s=20, quorum=quorum, arrive_s=1, warm=True)
        home, found = Home(replace(PROMPTS, rows=1_000), setting, 0), []
        leave = home._leave
        home._leave = lambda one: (found.append((one.number, home.kernel.now)), leave(one))
        home.begin()
        home.kernel.run(200_000)
        return found

    assert len(first := absences(1)) > 3
    assert first == absences(2)
