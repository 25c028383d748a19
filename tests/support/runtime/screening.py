"""An own job whose outputs are screened."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from p2pfleet.core.effects import CheckItems
from p2pfleet.core.events import ItemsChecked
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.model.job import Exact, FixedQuorum, Limits, Trust
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table, with_options
from p2pfleet.runtime.basis import basis_view
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from tests.runtime.workbench import JOB, ME, job_of
from tests.sandbox.models import bundle

AUDITED = Trust(audit_ppm=20_000)
CIPHER = JobCipher(b"\3" * 32, b"\3" * 16)


def with_table(packs, manifest, table):
    data = encode(table)
    return replace(manifest, table=packs.add(data), table_bytes=len(data))


def own_job(packs, *inputs, options=None, **changes):
    job = job_of(packs, *inputs, publisher=ME, comparison=Tolerance(), **changes)
    table = decode_table(packs.read(job.table))
    return job if options is None else with_table(packs, job, with_options(table, options))


async def screen(there, claimed, unit=0, sources=()):
    there.packs.add(claimed)
    there.act(CheckItems(JOB, unit, sha256(claimed), (), True, sources))
    event = await there.next(ItemsChecked)
    return event.verdict, event.failed


def answer(tokens, rows=None, columns=4):
    sketch = np.zeros((len(tokens) if rows is None else rows, columns), np.float32)
    return bundle(tokens=np.int32(tokens), sketch=sketch)


QUORUM = FixedQuorum(2, 7)


def basis(units, tally, stop=QUORUM, **more):
    cid = cid_of(b"")
    manifest = Manifest(
        bytes(32), bytes(32), "job", cid, 1, cid, 1, units, 1, Limits(2**20, 1, 1), Exact(), stop,
        1, 1_000, 0, 1, bytes(16), Trust(audit_ppm=20_000),
    )  # fmt: skip
    return basis_view(manifest, tally, units, **more)
