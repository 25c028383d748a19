"""Weights in the table's checks, the budget for models, custody and a retry."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import cid_of, cid_sha256
from p2pfleet.core.model.job import Limits, RunOptions, UnitInput, UnitTable, WeightBlob
from p2pfleet.core.rules.admission import table_fault
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Drop, Keep
from p2pfleet.core.wire.tables import with_options
from p2pfleet.publishing.node.submit.retry import Retried, Source, StoredUnits
from p2pfleet.runtime.executor.inputs import packs_known
from tests.core.bench import only
from tests.core.samples import MALLORY, PAULA
from tests.support.core.crowd import deliver, disk, joined, offer

WEIGHTS = bytes(900)
BLOB = WeightBlob(cid_sha256(cid_of(WEIGHTS)), len(WEIGHTS))


def table(*weights):
    plain = UnitTable((cid_of(b"x"),), (UnitInput(0, 0, 1, cid_sha256(cid_of(b"x"))),))
    return with_options(plain, RunOptions(weights=weights))


@pytest.mark.parametrize(
    ("lengths", "fault"),
    [((2**20 - 10,), None), ((2**20 - 9,), "larger than the memory"), ((5, 6), "two lengths")],
)
def test_a_table_cannot_ask_for_more_weights_than_memory(lengths, fault):
    terms = SimpleNamespace(units=1, total_bytes=1, model_bytes=10, limits=Limits(2**20, 1, 1))
    found = table_fault(table(*(WeightBlob(BLOB.sha256, n) for n in lengths)), terms)
    assert found is None if fault is None else fault in found


def test_weights_are_kept_beyond_the_custody_quota_and_dropped_with_the_model(monkeypatch):
    bench = disk()
    bench.node.custody_bytes = 100
    large = offer(bench, MALLORY, 10)
    job, written = bench.node.jobs[large], []
    write = type(job).write
    monkeypatch.setattr(
        type(job), "write", lambda self, some, now: (written.extend(some), write(self, some, now))
    )
    bench.tell(packs_known(large, job.manifest, table(BLOB)))
    told = [*deliver(bench, large), *bench.wait(40_000)]
    assert BLOB.ref in [fetch.ref for fetch in only(ef.Fetch, told)]
    for fetch in only(ef.Fetch, told):
        bench.tell(ev.BlobArrived(large, fetch.ref))
    bench.wait(2_000)
    assert any(BLOB.sha256 in entry.digests for entry in only(Keep, written))
    assert bench.node.kept_bytes < 100

    small = offer(bench, PAULA, 200)
    (shut,) = only(ef.ShutJob, deliver(bench, small))
    assert joined(bench) == [small]
    assert BLOB.cid in shut.unpin
    assert only(Drop, written) == [Drop((BLOB.sha256,))]


def test_a_retry_uses_the_store_only_while_it_has_the_weights(tmp_path):
    packs = FilePacks(tmp_path, 2**30)
    manifest = SimpleNamespace(model=packs.add(b"x"), table=packs.add(encode(table(BLOB))))
    retried = Retried(b"job", manifest, (0,), "", (Source(manifest, {0: "0"}),))
    assert StoredUnits.pinned(retried, packs, b"holder") is None
    packs.add(WEIGHTS)
    assert StoredUnits.pinned(retried, packs, b"holder") is not None
    packs.close()
