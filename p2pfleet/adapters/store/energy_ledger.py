"""Store energy use: daily totals forever, per job for a year, per unit for a month."""

import sqlite3
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from p2pfleet.adapters.store.database import Database, insert_rows
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.metering import Amount, Entry, Kind, Method
from p2pfleet.ports.meter import EnergyRow

UNIT_DAYS: Final = 30
JOB_DAYS: Final = 400
UNIT_ROWS_MAX: Final = 500_000
JOB_ROWS_MAX: Final = 100_000

_FIELDS: Final = Amount.__struct_fields__
_NAMES: Final = ", ".join(_FIELDS)
_SUMS: Final = ", ".join(f"sum({name})" for name in _FIELDS)
_PLACES: Final = ", ".join("?" for _ in _FIELDS)
_COLUMNS: Final = ", ".join(f"column{5 + place}" for place in range(len(_FIELDS)))
_GROW: Final = ", ".join(f"{name} = {name} + excluded.{name}" for name in _FIELDS)
_JOB: Final = "(SELECT number FROM jobs WHERE job = ?)"

# What is put together here are the names above, never anything that comes from outside.
_ADD_DAY: Final = (
    f"INSERT INTO energy_days (day, kind, method, {_NAMES}) VALUES (?, ?, ?, {_PLACES})"  # noqa: S608
    f" ON CONFLICT (day, kind, method) DO UPDATE SET {_GROW}"
)
_ADD_JOB: Final = (
    f"INSERT INTO energy_jobs (day, job, method, {_NAMES})"  # noqa: S608
    f" SELECT ?, number, ?, {_PLACES} FROM jobs WHERE job = ?"
    f" ON CONFLICT (day, job, method) DO UPDATE SET {_GROW}"
)
_ADD_UNITS: Final = (
    f"INSERT INTO energy_units (unit, day, method, job, {_NAMES})"  # noqa: S608
    f" SELECT column1, column2, column3, number, {_COLUMNS}"
    " FROM (VALUES {}) CROSS JOIN jobs WHERE job = column4"
    f" ON CONFLICT (job, unit, day, method) DO UPDATE SET {_GROW}"
)


class SqliteEnergyLedger:
    """The port ``EnergyLedger``, in the tables of the store. Usable from any thread."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def add(self, day: int, entries: Sequence[Entry]) -> None:
        days: dict[tuple[Kind, Method], list[Amount]] = {}
        jobs: dict[tuple[JobId, Method], list[Amount]] = {}
        units: list[tuple[Any, ...]] = []
        for entry in entries:
            days.setdefault((entry.kind, entry.method), []).append(entry.amount)
            if entry.job is None:
                continue
            jobs.setdefault((entry.job, entry.method), []).append(entry.amount)
            if entry.unit is not None:
                units.append((entry.unit, day, entry.method, entry.job, *_values([entry.amount])))
        if not days:
            return
        with self._database.transaction() as connection:
            connection.executemany(
                _ADD_DAY, [(day, *key, *_values(parts)) for key, parts in days.items()]
            )
            connection.executemany(
                _ADD_JOB,
                [(day, method, *_values(parts), job) for (job, method), parts in jobs.items()],
            )
            insert_rows(connection, _ADD_UNITS, units)

    def forget_before(self, day: int) -> None:
        with self._database.transaction() as connection:
            connection.execute("DELETE FROM energy_units WHERE day <= ?", (day - UNIT_DAYS,))
            connection.execute("DELETE FROM energy_jobs WHERE day <= ?", (day - JOB_DAYS,))
            _forget_beyond(connection, "energy_units", "job, unit", UNIT_ROWS_MAX)
            _forget_beyond(connection, "energy_jobs", "job", JOB_ROWS_MAX)

    def days(self, since: int, job: JobId | None = None) -> list[EnergyRow]:
        if job is None:
            rows = self._database.rows(
                f"SELECT day, kind, method, {_NAMES} FROM energy_days WHERE day >= ?"  # noqa: S608
                " ORDER BY day, kind DESC, method",
                (since,),
            )
            return [
                EnergyRow(day, kind, method, Amount(*sums)) for day, kind, method, *sums in rows
            ]
        rows = self._database.rows(
            f"SELECT day, method, {_NAMES} FROM energy_jobs WHERE day >= ? AND job = {_JOB}"  # noqa: S608
            " ORDER BY day, method",
            (since, job),
        )
        return [EnergyRow(day, "units", method, Amount(*sums), job) for day, method, *sums in rows]

    def jobs(self, since: int, job: JobId | None = None) -> list[EnergyRow]:
        named = "" if job is None else "AND jobs.job = ?"
        rows = self._database.rows(
            f"SELECT jobs.job, method, {_SUMS} FROM energy_jobs"  # noqa: S608
            f" JOIN jobs ON jobs.number = energy_jobs.job WHERE day >= ? {named}"
            " GROUP BY jobs.number, method ORDER BY max(day) DESC, jobs.number DESC, method",
            (since,) if job is None else (since, job),
        )
        return [
            EnergyRow(None, "units", method, Amount(*sums), JobId(found))
            for found, method, *sums in rows
        ]

    def units(self, since: int, job: JobId, most: int) -> list[EnergyRow]:
        rows = self._database.rows(
            f"SELECT unit, method, {_SUMS} FROM energy_units WHERE day >= ? AND job = {_JOB}"  # noqa: S608
            " GROUP BY unit, method ORDER BY unit, method LIMIT ?",
            (since, job, most),
        )
        return [
            EnergyRow(None, "units", method, Amount(*sums), job, unit)
            for unit, method, *sums in rows
        ]


def _forget_beyond(connection: sqlite3.Connection, table: str, key: str, most: int) -> None:
    """The oldest days go until at most ``most`` rows are left; of the day that is too much, the
    first jobs' and units' rows. What they add up to stays in other tables."""
    counts = connection.execute(
        f"SELECT day, count(*) FROM {table} GROUP BY day ORDER BY day DESC"  # noqa: S608
    ).fetchall()
    kept = 0
    for day, count in counts:
        kept += count
        if kept > most:
            connection.execute(f"DELETE FROM {table} WHERE day < ?", (day,))  # noqa: S608
            connection.execute(
                f"DELETE FROM {table} WHERE day = ? AND ({key}) IN"  # noqa: S608
                f" (SELECT {key} FROM {table} WHERE day = ? ORDER BY {key} LIMIT ?)",
                (day, day, kept - most),
            )
            return


def _values(amounts: Sequence[Amount]) -> tuple[Any, ...]:
    return msgspec.structs.astuple(Amount.total(amounts))
