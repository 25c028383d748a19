"""Delete the rows of other publishers' ended jobs, so that a flood cannot grow the store."""

import sqlite3
from collections.abc import Sequence
from typing import Final

from p2pfleet.core.effects import DeleteJob

HISTORY_MAX: Final = 100_000
"""The ended jobs of other publishers that stay for their receipts and energy figures."""

_ENDED: Final = "own = 0 AND state NOT IN ('active', 'kept')"
_UNUSED: Final = f"""
    SELECT number FROM jobs WHERE job = ? AND {_ENDED}
    AND NOT EXISTS (SELECT 1 FROM receipts WHERE job = jobs.number)
    AND NOT EXISTS (SELECT 1 FROM energy_jobs WHERE job = jobs.number)"""  # noqa: S608
_CHEAPEST: Final = f"""
    SELECT number FROM jobs
    LEFT JOIN (SELECT job AS of, sum(cpu_us) AS cpu_us FROM energy_jobs GROUP BY job) ON of = number
    WHERE {_ENDED} ORDER BY coalesce(cpu_us, 0), number DESC LIMIT ?"""  # noqa: S608
_DEPENDENT: Final = """
    SELECT tables.name FROM sqlite_master AS tables, pragma_foreign_key_list(tables.name) AS keys
    WHERE tables.type = 'table' AND keys."table" = 'jobs'"""


def delete_jobs(connection: sqlite3.Connection, writes: Sequence[DeleteJob]) -> None:
    """Delete the jobs that left no receipt and no energy figures, and limit the others."""
    unused = [row for write in writes for row in connection.execute(_UNUSED, (write.job,))]
    _delete(connection, unused)
    if len(unused) < len(writes):
        _limit_history(connection)


def _limit_history(connection: sqlite3.Connection) -> None:
    """Delete the jobs that took the least processor time, until a hundredth of the room is free.

    If the oldest went instead, a flood of tiny jobs would erase the volunteer's credit.
    """
    for which in ("", f"WHERE {_ENDED}"):  # the first count reads only an index
        (count,) = connection.execute(f"SELECT count(*) FROM jobs {which}").fetchone()  # noqa: S608
        if count <= HISTORY_MAX:
            return
    excess = count - HISTORY_MAX + HISTORY_MAX // 100
    _delete(connection, connection.execute(_CHEAPEST, (excess,)).fetchall())


def _delete(connection: sqlite3.Connection, rows: Sequence[tuple[int]]) -> None:
    if not rows:
        return
    numbers = str([number for (number,) in rows])
    dependent = [(table, "job") for (table,) in connection.execute(_DEPENDENT)]
    for table, column in (*dependent, ("jobs", "number")):
        connection.execute(
            f"DELETE FROM {table} WHERE {column} IN (SELECT value FROM json_each(?))",  # noqa: S608
            (numbers,),
        )
