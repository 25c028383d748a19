"""Whole jobs on home lines: every byte is paid for, and the product's own rules apply."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from p2pfleet.adapters.network.bulk import pieces, super_seeding, tls_socket
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.core.model.ids import cid_of
from p2pfleet.publishing.node.submit import packing
from p2pfleet.runtime import uploads
from p2pfleet.runtime.executor import cached_weights, input_cache, input_search
from p2pfleet.sim import network
from p2pfleet.sim.home import computer, inputs, jobs, transfers
from p2pfleet.sim.home import run as running
from p2pfleet.sim.home.run import Home, Result, run
from p2pfleet.sim.home.setting import WORKLOADS, Setting, Workload
from tests.support.sim import run as command

PICTURES = replace(WORKLOADS["resnet"], rows=600, model_bytes=9_000_000, start_ms=0)
FOUR = Setting(volunteers=4, own_cores=0, arrive_s=10, stay_s=0, quorum=2)
FILE = """
[job]
rows = 40
row_us = 500_000
input_bytes = 100
sent_bytes = 100
output_bytes = 100
received_bytes = 100
model_bytes = 1_000

[network]
volunteers = 3
own_cores = 0
arrive_s = 0
"""


def ended(workload: Workload, setting: Setting) -> tuple[Home, Result]:
    home = Home(workload, setting, 1)
    result = home.run()
    assert result.settled == workload.rows
    return home, result


@pytest.fixture(scope="module")
def pictures() -> tuple[Home, Result]:
    return ended(PICTURES, FOUR)


def test_bytes_are_conserved_and_no_line_carries_more_than_it_can(pictures: Any) -> None:
    home, result = pictures
    lines = home.network.lines
    assert sum((line.sent for line in lines), Counter()) == sum(
        (line.received for line in lines), Counter()
    )
    for line in lines:
        assert line.sent.total() <= line.up.served + 1 <= line.up.rate * home.kernel.now
        assert line.received.total() <= line.down.served + 1 <= line.down.rate * home.kernel.now
    for volunteer, line in zip(home.volunteers, lines[1:], strict=True):
        assert line.received["model"] >= PICTURES.model_bytes
        assert line.received["inputs"] >= volunteer.compute.executed * PICTURES.sent_bytes
    assert result.received["outputs"] >= PICTURES.rows * PICTURES.received_bytes


def test_volunteers_compute_every_row_twice_and_share_model_and_inputs(pictures: Any) -> None:
    home, result = pictures
    assert all(volunteer.compute.executed for volunteer in home.volunteers)
    assert result.jobs == 3
    assert result.own_rows < PICTURES.rows / 10  # it steps in for a late unit
    assert result.volunteer_rows >= 1.8 * PICTURES.rows  # an audit may replace a vote
    assert 1 <= result.sent["inputs"] / (PICTURES.rows * PICTURES.sent_bytes) < 1.2
    assert 1 <= result.sent["model"] / PICTURES.model_bytes < 3


@pytest.mark.long
@pytest.mark.parametrize("terms", [{"quorum": "trusted"}, {"quorum": None, "workers": True}])
def test_trusted_volunteers_and_own_workers_compute_a_row_once(terms: Any) -> None:
    home, result = ended(replace(PICTURES, rows=2_000), replace(FOUR, **terms))
    *_, last = home.published.values()
    assert last.trust.snapshot
    assert result.volunteer_rows < 1.6 * result.rows  # newcomers need two


@pytest.mark.parametrize(
    ("slow", "limit"), [({"up_mbit": 2}, "upload"), ({"down_mbit": 0.15}, "download")]
)
def test_a_run_comes_close_to_the_lines_limit_and_never_beats_it(slow: Any, limit: str) -> None:
    setting = replace(FOUR, warm=True, arrive_s=0, **slow)
    _, result = ended(replace(PICTURES, first_part_rows=None), setting)
    assert result.limited_by == limit
    assert 0.5 < result.speed_up / result.line_limit < 1


@pytest.mark.parametrize(
    ("loss", "job", "network"),
    [
        ("model", {"model_bytes": 200_000_000}, {"warm": False}),
        ("idle", {"sent_bytes": 150_000}, {"up_mbit": 2}),
        ("tail", {"received_bytes": 500_000}, {"down_mbit": 10}),
        ("repeated", {"row_us": 2_000_000}, {"quorum": 4}),
    ],
)
def test_the_losses_name_what_keeps_a_run_from_its_ceiling(
    loss: str, job: Any, network: Any
) -> None:
    workload = replace(PICTURES, rows=100, first_part_rows=None, sent_bytes=100)
    setting = replace(FOUR, speeds=(1.5, 1.5), arrive_s=0, warm=True)
    _, result = ended(replace(workload, **job), replace(setting, **network))
    assert result.ceiling == 4  # 8 cores, and 16 that are half as fast again
    assert result.speed_up + sum(result.losses.values()) == pytest.approx(4, abs=0.01)
    assert max(result.losses, key=result.losses.get) == loss


def test_the_publishers_thread_limits_a_run() -> None:
    workload = replace(PICTURES, rows=200, first_part_rows=None, node_row_us=1_000_000)
    _, result = ended(workload, replace(FOUR, warm=True))
    assert result.limited_by == "node's thread"
    assert result.seconds > 200


@pytest.mark.parametrize("name", WORKLOADS)
def test_the_laptop_alone_is_a_little_slower_than_its_cores(name: str) -> None:
    hours = 60 * WORKLOADS[name].start_ms / 3.6e6  # long beside the command's start
    _, result = ended(WORKLOADS[name].lasting(hours, 8), Setting(volunteers=0))
    assert (result.limited_by, result.sent_bytes) == ("publisher's cores", 0)
    assert 0.8 < result.speed_up < 1


@pytest.mark.long
def test_a_lone_newcomer_shortens_a_job_of_prompts() -> None:
    workload = replace(WORKLOADS["smollm3"], rows=3_000, model_bytes=1_000, start_ms=0)
    setting = Setting(volunteers=1, slots=8, speeds=(1, 1), arrive_s=0, stay_s=0, shards=2)
    home, checks = Home(workload, replace(setting, quorum="trusted"), 1), []
    peer = home.volunteers[0].peer
    home.kernel.at(150_000, lambda: checks.append(home.laptop.node.reputations.record(peer).checks))
    assert home.run().speed_up > 1.5
    assert checks[0] >= 10, "its checks go before the publisher's own group"


def test_prompts_survive_churn_and_a_seed_gives_the_same_run() -> None:
    workload = replace(WORKLOADS["smollm2"], rows=160, model_bytes=5_000_000)
    setting = replace(FOUR, stay_s=20, away_s=5)
    home, result = ended(workload, setting)
    assert sum(volunteer.crashes for volunteer in home.volunteers) >= 3
    assert replace(run(workload, setting, 1), process_s=result.process_s) == result
    assert run(workload, setting, 2).seconds != result.seconds


@pytest.mark.long
def test_the_next_part_has_shards_for_volunteers_that_are_not_connected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in (running, network):
        monkeypatch.setattr(module, "CONNECTIONS_MAX", 4)
    workload = replace(PICTURES, rows=896, model_bytes=1_000, sent_bytes=100)
    home, _ = ended(workload, replace(FOUR, volunteers=7, arrive_s=0))
    assert home.network.most_connections == 4
    crowds = [manifest.trust.crowd for manifest in home.published.values()]
    assert crowds[0] <= 4
    assert crowds[-1] == 7


@pytest.mark.long
def test_volunteers_beyond_the_neighbours_stay_out_of_an_upload_bound_job() -> None:
    workload = replace(PICTURES, rows=400, model_bytes=1_000, first_part_rows=None)
    home, result = ended(workload, replace(FOUR, volunteers=80, arrive_s=0))
    neighbours = home.network.neighbours[0]
    others = [one for one in home.volunteers if one.number not in neighbours]
    assert len(others) >= 30
    assert sum(bool(home.network.lines[one.number].received["model"]) for one in others) < 5
    assert result.volunteer_rows >= 1.8 * workload.rows
    assert result.sent["inputs"] < 1.4 * workload.rows * workload.sent_bytes  # mates meet late


def test_the_rules_for_transfers_are_those_of_real_nodes() -> None:
    config = NetworkConfig()
    real = {
        "SERVES": config.serves,
        "SERVES_PER_PEER": config.serves_per_peer,
        "FETCHES": config.fetches,
        "PIECES_FROM_BYTES": config.pieces_from_bytes,
        "PIECE_SOURCES": config.piece_sources,
        "PIECE_TIMEOUT_MS": 1000 * config.piece_timeout_s,
        "WAIT_PER_COPY_MS": super_seeding.WAIT_PER_COPY_MS,
        "FORGET_MS": 1000 * super_seeding._FORGET_S,
        "TRUST_MAX_MS": pieces._TRUST_MAX_MS,
        "ANSWER_MS": 1000 * (config.blob_answer_s + tls_socket.SLOWEST_S),
        "SLOWEST_BYTES_A_MS": tls_socket.SLOWEST_BYTES_PER_S / 1000,
        "CACHE_BYTES": input_cache.CACHE_BYTES,
    }
    assert {name: getattr(transfers, name) for name in real} == real
    assert 1000 * config.room_every_s == running.TURNOVER_MS
    assert config.target_peers == running.TARGET_PEERS
    assert config.max_peers == network.CONNECTIONS_MAX
    assert computer.WEIGHTS_AT_ONCE == cached_weights.WEIGHTS_AT_ONCE
    executor = vars(uploads) | vars(input_cache) | vars(input_search)
    for name, value in vars(inputs).items():
        if name.endswith("_MS") and "PER" not in name:
            assert value == 1000 * executor[f"{name[:-3]}_S"], name
        elif name.isupper():
            assert value == executor[name], name


@pytest.mark.parametrize(("rows", "shards"), [(500, 1), (500, 2), (40, 8)])
def test_packs_hold_the_units_that_the_real_packer_puts_there(
    rows: int, shards: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = jobs.HomeJob(PICTURES, replace(FOUR, batch=3, shards=shards), rows, 0, bytes(16))
    data = [bytes(plan.rows_of(unit) * PICTURES.input_bytes) for unit in range(plan.units)]
    monkeypatch.setattr(packing, "read_input", lambda packs, table, number: data[number])
    keep: Any = lambda blob: cid_of(b"")  # noqa: E731
    table = packing.parted(packing.pack(data, keep), plan.salt, shards, keep, keep)
    real = [
        [number for number, unit in enumerate(table.units) if unit.pack == pack]
        for pack in range(len(table.packs))
    ]
    assert len(real) > 1
    assert [sorted(units) for _, units in plan.packs.values()] == real


def test_the_command_runs_a_file_and_says_what_it_leaves_out(tmp_path: Path, capfd: Any) -> None:
    path = tmp_path / "job.toml"
    path.write_text(FILE)
    assert command("sim", "--home", str(path), "--volunteers", "2,3", "--json") == 0
    document = json.loads(capfd.readouterr().out)
    assert [(one["volunteers"], one["settled"]) for one in document["runs"]] == [(2, 40), (3, 40)]
    assert command("sim", "--home", "minilm", "--volunteers", "0", "--hours", "0.01") == 0
    printed = capfd.readouterr().out
    assert all(text in printed for text in ("MiniLM", "24000", "ceiling", *document["left_out"]))


def test_a_job_that_nobody_computes_stalls(tmp_path: Path, capfd: Any) -> None:
    path = tmp_path / "job.toml"
    path.write_text(FILE)
    assert command("sim", "--home", str(path), "--volunteers", "0") == 1
    assert "stalled" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ("--home bert", "minilm, resnet, smollm2"),
        ("--home all --volunteers five", "such as 1,5,50"),
        ("--home all --volunteers 2001", "from 0 to 2000"),
        ("--home all --hours nan", "takes a number"),
        ("--home minilm --hours 99", "lower --hours"),
        ("--home all --units 1", "takes only"),
        ("--scale 4 --quorum trusted", "needs --home"),
        ("--volunteers 5", "need --home"),
        ("--home job.toml", "network.speeds: the range"),
    ],
)
def test_bad_input_is_refused(
    arguments: str, said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("job.toml").write_text(f"{FILE}speeds = [2, 1]\n")
    assert command("sim", *arguments.split()) == 2
    assert said in capfd.readouterr().err
