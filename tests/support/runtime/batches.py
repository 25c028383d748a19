"""Batched jobs for the executor."""

from __future__ import annotations

from functools import partial

import msgspec
import numpy as np

from p2pfleet.core.effects import CheckItems
from p2pfleet.core.events import ItemsChecked
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.tables import decode_table, with_options
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from tests.runtime.fake_sandbox import LIMITS
from tests.runtime.workbench import JOB, ME, job_of
from tests.sandbox.models import bundle


def lender(sandbox, model=b"model", limits=LIMITS):
    pool = WorkerPool(sandbox, 1, Governor())
    return lambda new: pool.child(JOB, lambda: model, limits, new=new)


def with_table(packs, manifest, change):
    table = encode(change(decode_table(packs.read(manifest.table))))
    return msgspec.structs.replace(manifest, table=packs.add(table), table_bytes=len(table))


def batched(packs, options, *batches, **how):
    manifest = job_of(packs, *batches, **how)
    return with_table(packs, manifest, partial(with_options, options=options))


FAILED = "cpu: too slow"
LOCK = JobCipher(b"\3" * 32, b"\3" * 16).unit(0)


def item(*values):
    return bundle(y=np.float32(values))


ITEMS = [item(n + 1) for n in range(8)]


def output(**changes):
    return encode_batch(changes.get(f"at{n}", each) for n, each in enumerate(ITEMS))


def batched_job(packs, private=False):
    data = LOCK.encrypt("input", output()) if private else output()
    plain = job_of(packs, data, chosen=() if private else None, comparison=Tolerance())
    table = encode(with_options(decode_table(packs.read(plain.table)), RunOptions(8, 8)))
    packs.add(table)
    return msgspec.structs.replace(plain, publisher=ME, table=cid_of(table), table_bytes=len(table))


async def check(there, claimed, items=(), failures=True):
    there.packs.add(claimed)
    there.act(CheckItems(JOB, 0, sha256(claimed), items, failures))
    event = await there.next(ItemsChecked)
    executed = [ITEMS.index(each) for call in there.own.calls for each in call]
    return event.verdict, event.failed, executed


MEMORY = LIMITS.memory_bytes
