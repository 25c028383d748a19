"""A worker's choice of a folder, its size, and the models that it shares."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.config import machine_share
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.node.workers import models
from p2pfleet.node.workers.pool import Report, report_file, take_folder
from p2pfleet.system import Memory
from tests.support.node.store import crash, mount


def taken(pool: Path, count: int) -> list[str]:
    with ExitStack() as stack:
        return [stack.enter_context(take_folder(pool, print)).name for _ in range(count)]


def test_thirty_that_start_at_once_get_the_same_thirty_folders_each_night(tmp_path, monkeypatch):
    mount(monkeypatch, tmp_path)
    together = threading.Barrier(30, timeout=120)

    def work(_: int) -> int:
        together.wait()
        with take_folder(tmp_path, print) as folder:
            together.wait()
            return int(folder.name)

    for _ in range(2):
        with ThreadPoolExecutor(30) as threads:
            assert sorted(threads.map(work, range(30))) == list(range(1, 31))


def test_the_folder_of_a_crashed_machine_is_used_before_a_new_one(tmp_path, monkeypatch, capsys):
    mount(monkeypatch, tmp_path)
    taken(tmp_path, 1)
    crash(monkeypatch, tmp_path / "1")
    assert taken(tmp_path, 1) == ["1"]
    assert "Waiting" in capsys.readouterr().out


def test_members_with_open_jobs_come_first_and_removed_ones_last(tmp_path) -> None:
    kinds = [("removed", 0), ("waiting", 0), ("member", 0), ("member", 1)]
    for name, (membership, jobs) in zip(taken(tmp_path, 4), kinds, strict=True):
        report_file(tmp_path / name).save(Report(membership=membership, jobs=jobs))
    assert taken(tmp_path, 5) == ["4", "3", "2", "1", "5"]


@pytest.mark.parametrize(
    ("slurm", "limits", "size"),
    [
        ("", {}, (16, 49152)),
        ("", {"slots": 99, "total_memory_mb": 2048}, (4, 2048)),
        ("CPUS_PER_TASK=2 CPUS_ON_NODE=4 MEM_PER_NODE=4096", {"total_memory_mb": 9999}, (2, 3072)),
        ("CPUS_ON_NODE=4 MEM_PER_CPU=1024 GTIDS=0", {}, (4, 3072)),
        ("CPUS_ON_NODE=8 MEM_PER_NODE=8192 GTIDS=4,5", {}, (4, 3072)),
        ("CPUS_PER_TASK=4 MEM_PER_NODE=1024", {}, (1, 640)),
        ("CPUS_PER_TASK=99 MEM_PER_NODE=0", {}, (16, 49152)),
        ("CPUS_PER_TASK=-1 MEM_PER_NODE=much", {}, (16, 49152)),
    ],
)
def test_a_worker_fits_its_allocation(monkeypatch, slurm, limits, size) -> None:
    monkeypatch.setattr(machine_share, "usable_cores", lambda: 16)
    monkeypatch.setattr(machine_share, "usable_memory", lambda: Memory(64 << 30, 0))
    for pair in slurm.split():
        monkeypatch.setenv(*f"SLURM_{pair}".split("="))
    found = machine_share.worker_settings(limits)
    assert (found["slots"], found["total_memory_mb"]) == size


@pytest.mark.parametrize("arrives", [True, False])
def test_a_worker_links_the_model_that_another_downloads_unless_that_stalls(
    tmp_path, monkeypatch, arrives
) -> None:
    data = bytes(models.WORTH_WAITING_BYTES)
    ref = BlobRef(cid_of(data), 0, len(data), sha256(data))
    with (
        closing(FilePacks(tmp_path / "1/packs", 2**30)) as first,
        closing(FilePacks(tmp_path / "2/packs", 2**30)) as second,
    ):
        monkeypatch.setattr(models.time, "sleep", lambda _: arrives and first.add(data))
        for name, packs in (("1", first), ("2", second)):
            trio.run(trio.to_thread.run_sync, models.SharedModels(tmp_path / name, packs).link, ref)
        assert second.has(ref.cid) == arrives
        if arrives:
            assert second.locate(ref.cid)[0].samefile(first.locate(ref.cid)[0])
