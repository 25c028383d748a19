"""The store deletes other publishers' ended jobs, and keeps the record of the work for them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfleet.adapters.store import SqliteStore, job_history
from p2pfleet.core.effects import CloseJob, DeleteJob, SaveUnits, UnitRow
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.metering import Amount, Entry
from tests.adapters.store.stored_values import save_job
from tests.support.node.store import receipt


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteStore]:
    opened = SqliteStore.open(tmp_path / "store.sqlite")
    yield opened
    opened.close()


def ended(store: SqliteStore, number: int, own: bool = False, cpu_us: int = 0) -> JobId:
    saved = save_job(number, own)
    units = SaveUnits(saved.job, (UnitRow(0, "open", b""),))
    store.apply([saved, units, CloseJob(saved.job, "cancelled", None)])
    if cpu_us:
        store.energy.add(1, [Entry("units", "meter", Amount(cpu_us=cpu_us), saved.job, 0)])
    return saved.job


def jobs(store: SqliteStore) -> list[JobId]:
    return [one.job for one in store.jobs()]


def test_only_an_ended_job_of_another_without_receipt_and_energy_is_deleted(
    store: SqliteStore,
) -> None:
    junk, own, paid = ended(store, 0), ended(store, 1, own=True), ended(store, 2)
    metered, active = ended(store, 3, cpu_us=5), save_job(4)
    store.apply([active, receipt(0, job=paid)])
    store.apply([DeleteJob(job) for job in (*jobs(store), junk)])
    assert jobs(store) == [own, paid, metered, active.job]
    assert (len(store.receipts()), len(store.energy.jobs(0))) == (1, 1)


def test_a_job_that_returns_is_active_again(store: SqliteStore) -> None:
    ended(store, 0, cpu_us=5)
    store.apply([save_job(0)])
    assert [one.state for one in store.jobs()] == ["active"]


def test_tiny_jobs_neither_grow_the_history_nor_erase_larger_ones(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_history, "HISTORY_MAX", 3)
    kept = [ended(store, 0, own=True), ended(store, 1, cpu_us=10**6)]
    for number in range(2, 10):
        job = ended(store, number, cpu_us=number)
        store.apply([receipt(0, job=job), DeleteJob(job)])
    late = ended(store, 10, cpu_us=10**6)
    store.apply([DeleteJob(late)])
    assert jobs(store) == [*kept, job, late]
    assert len(store.receipts()) == 1


def test_the_file_shrinks_after_a_flood_was_deleted(store: SqliteStore, tmp_path: Path) -> None:
    flood = [save_job(number) for number in range(5_000)]
    store.apply([*flood, *(CloseJob(one.job, "cancelled", None) for one in flood)])
    store.apply([DeleteJob(one.job) for one in flood[1:]])
    store.compact()
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 2**18
    assert jobs(store) == [flood[0].job]
