"""The ledger of energy: what is added stays, methods stay apart, and old detail goes."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pfleet.adapters.store import SqliteStore, energy_ledger
from p2pfleet.adapters.store.energy_ledger import JOB_DAYS, UNIT_DAYS
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.metering import Amount, Entry, Kind, Method
from p2pfleet.ports.meter import EnergyRow
from tests.adapters.store.stored_values import JOB, save_job

OTHER = save_job(1).job
DAY = 20_000


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteStore]:
    opened = SqliteStore.open(tmp_path / "store.sqlite")
    opened.apply([save_job(own=True), save_job(1, own=False)])
    yield opened
    opened.close()


def entry(
    energy_uj: int,
    unit: int | None = None,
    job: JobId | None = JOB,
    method: Method = "rapl",
    kind: Kind = "units",
) -> Entry:
    return Entry(kind, method, Amount(energy_uj=energy_uj, units=1, cost=0.5), job, unit)


def told(rows: list[EnergyRow]) -> list[tuple[object, ...]]:
    return [(row.day, row.kind, row.method, row.amount.energy_uj) for row in rows]


def test_what_is_added_to_a_day_adds_up_by_day_job_and_unit(
    store: SqliteStore, tmp_path: Path
) -> None:
    ledger = store.energy
    ledger.add(DAY, [entry(5, 1), entry(7, 2), entry(3, 1, OTHER)])
    ledger.add(DAY, [entry(10, 1), entry(2, job=None, kind="node")])

    store.close()
    ledger = SqliteStore.open(tmp_path / "store.sqlite").energy
    assert told(ledger.days(DAY)) == [(DAY, "units", "rapl", 25), (DAY, "node", "rapl", 2)]
    assert told(ledger.days(DAY, JOB)) == [(DAY, "units", "rapl", 22)]
    assert [(row.job, row.amount.energy_uj) for row in ledger.jobs(DAY)] == [(OTHER, 3), (JOB, 22)]
    assert [(row.unit, row.amount.energy_uj) for row in ledger.units(DAY, JOB, 9)] == [
        (1, 15), (2, 7),
    ]  # fmt: skip
    (first, _) = ledger.units(DAY, JOB, 9)
    assert (first.amount.units, first.amount.cost) == (2, 1.0)
    assert len(ledger.units(DAY, JOB, 1)) == 1
    ledger._database.close()


def test_measured_and_estimated_energy_never_share_a_row(store: SqliteStore) -> None:
    store.energy.add(DAY, [entry(5, 1), entry(7, 1, method="calibrated")])
    for rows in (store.energy.days(DAY), store.energy.jobs(DAY), store.energy.units(DAY, JOB, 9)):
        assert sorted((row.method, row.amount.energy_uj) for row in rows) == [
            ("calibrated", 7), ("rapl", 5),
        ]  # fmt: skip


def test_a_job_that_the_store_does_not_know_counts_in_its_day(store: SqliteStore) -> None:
    stranger = JobId(rb"\9" * 32)
    store.energy.add(DAY, [entry(5, 1, stranger)])
    assert told(store.energy.days(DAY)) == [(DAY, "units", "rapl", 5)]
    assert store.energy.jobs(DAY) == []
    assert store.energy.units(DAY, stranger, 9) == []


def test_an_entry_without_a_unit_counts_for_its_job(store: SqliteStore) -> None:
    store.energy.add(DAY, [entry(5)])
    assert len(store.energy.jobs(DAY)) == 1
    assert store.energy.units(DAY, JOB, 9) == []


def test_nothing_is_added_by_halves(store: SqliteStore, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "store.sqlite")) as connection:
        connection.execute("DROP TABLE energy_units")
        connection.commit()
    with pytest.raises(Exception, match="energy_units"):
        store.energy.add(DAY, [entry(5, 1)])
    assert store.energy.days(DAY) == []


def test_units_go_after_a_month_jobs_after_a_year_and_days_never(store: SqliteStore) -> None:
    ledger = store.energy
    for day in (DAY - JOB_DAYS, DAY - UNIT_DAYS, DAY):
        ledger.add(day, [entry(5, 1)])
    ledger.forget_before(DAY)
    assert [row.day for row in ledger.days(0)] == [DAY - JOB_DAYS, DAY - UNIT_DAYS, DAY]
    assert [row.day for row in ledger.days(0, JOB)] == [DAY - UNIT_DAYS, DAY]
    assert [row.amount.energy_uj for row in ledger.units(0, JOB, 9)] == [5]


def test_of_too_many_units_the_oldest_days_go(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(energy_ledger, "UNIT_ROWS_MAX", 4)
    ledger = store.energy
    for day in (DAY - 2, DAY - 1, DAY):
        ledger.add(day, [entry(1, unit + 10 * day) for unit in range(2)])
    ledger.forget_before(DAY)
    assert [row.unit for row in ledger.units(0, JOB, 99)] == [
        unit + 10 * day for day in (DAY - 1, DAY) for unit in range(2)
    ]
    ledger.add(DAY, [entry(1, unit) for unit in range(9)])
    ledger.forget_before(DAY)
    assert [row.unit for row in ledger.units(0, JOB, 99)] == [
        7, 8, 10 * DAY, 10 * DAY + 1,
    ]  # fmt: skip
    assert sum(row.amount.energy_uj for row in ledger.days(0)) == 15
