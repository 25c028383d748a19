"""The volunteers that a store knows from its own jobs."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.adapters.store.sqlite_store import stored_volunteers
from p2pfleet.core import effects as ef
from p2pfleet.core.model.record import Record
from tests.adapters.store.stored_values import ALICE, BOB, CAROL, JOB, save_job, sealed

ACTIVE = save_job(1).job


def settle(store: SqliteStore, job: bytes, unit: int, at_ms: int, kinds: dict[bytes, str]) -> None:
    updates = tuple(ef.ReputationUpdate(unit, peer, kind) for peer, kind in kinds.items())
    with patch("time.time_ns", return_value=at_ms * 10**6):
        row = ef.UnitRow(unit, "settled", b"certificate")
        store.apply([ef.SaveUnits(job, (row,)), ef.SaveReputationUpdates(job, updates)])


def test_ended_and_active_jobs_count_once_and_a_tab_is_never_listed(tmp_path: Path) -> None:
    with closing(SqliteStore.open(path := tmp_path / "node.sqlite")) as store:
        store.apply([save_job(own=True), save_job(1, own=True)])
        store.apply([ef.SaveVisitor(JOB, sealed("a tab", CAROL))])
        settle(store, JOB, 0, 1_000, dict.fromkeys((ALICE, BOB, CAROL), "matched"))
        totals = tuple(ef.RecordRow("any", one, Record(1, 0, 0, 0)) for one in (ALICE, BOB, CAROL))
        store.apply([ef.CloseJob(JOB, "completed", None), ef.SaveRecords(totals)])
        settle(store, ACTIVE, 0, 3_000, {ALICE: "audited", BOB: "failed audit"})
        settle(store, ACTIVE, 1, 4_000, {ALICE: "matched"})
        settle(store, ACTIVE, 2, 2_000, {ALICE: "matched", BOB: "differed"})
        expected = {ALICE: (4, 0, 4_000), BOB: (1, 1, 3_000)}
        assert stored_volunteers(path) == expected
        store.apply([ef.ForgetJob(JOB)])
        assert store.last_results() == {ALICE: 4_000, BOB: 3_000}
    assert stored_volunteers(path) == expected


def test_a_missing_or_damaged_store_has_none(tmp_path: Path) -> None:
    path = tmp_path / "node.sqlite"
    assert stored_volunteers(path) == {}
    path.write_bytes(b"no database" * 100)
    assert stored_volunteers(path) == {}
