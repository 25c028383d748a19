"""A real publisher whose data folder holds a finished job, with whatever outputs a test settles."""

from __future__ import annotations

import shutil
from contextlib import contextmanager

from p2pfleet import Client
from p2pfleet.adapters.store import FilePacks, identity
from p2pfleet.adapters.store.sqlite_store import SqliteStore
from p2pfleet.core import effects as ef
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.model.job import PLAIN, PrivateTable, UnitInput, UnitTable
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.tables import with_options
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.node.data_dir import join_network
from p2pfleet.ports.replies.jobs import SUBMIT
from p2pfleet.publishing.records.part_messages import SUBMIT_PART
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.tables.inputs.row_index import row_index_path
from tests.spec.folders import PARAMETERS, SIGNERS, UNITS, Folder


def bundle(**arrays):
    return encode_bundle(
        tuple(
            Tensor(name, one.dtype.name, one.shape, one.tobytes()) for name, one in arrays.items()
        )
    )


def store_job(data, items, model=None, options=PLAIN, private=False):
    """Settle ``items`` in six protocol units, of which the publisher executed the last."""
    salt, size = bytes(16), options.batch or 1
    lock = JobCipher(SIGNERS["publisher"].job_secret(salt), salt) if private else None
    table = (PrivateTable if private else UnitTable)(
        (cid_of(b"inputs"),), (UnitInput(0, 0, 1, sha256(b"")),) * UNITS
    )
    made = Folder(
        table=encode(with_options(table, options)), model=model or b"lost", audit_ppm=500_000
    )
    for unit in range(UNITS):
        output = encode_batch(items[unit * size :][:size]) if options.batch else items[unit]
        output = output if lock is None else lock.unit(unit).encrypt("output", output)
        made.settle(unit, bundle=output, audit=made.word(unit, output) if unit == 5 else None)
    join_network(data, NetworkFile(PARAMETERS))
    identity._create(data / "identity.key", sha256(b"publisher"))
    (data / "node.toml").write_text('listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\n')
    store = SqliteStore.open(data / "node.sqlite")
    store.apply([
        ef.SaveJob(made.job, made.sealed, True),
        *(ef.SaveFrame(made.job, frame) for frame in made.job_frames(made.job)),
        ef.SaveUnits(made.job, tuple(ef.UnitRow(*row) for row in made.units(made.job))),
        ef.SaveAudits(made.job, AuditTally(executed=size, covered=5 * size)),
        ef.CloseJob(made.job, "completed", None),
    ])  # fmt: skip
    store.close()
    packs = FilePacks(data / "packs", 2**30)
    for blob in (*made.outputs.values(), *filter(None, [model])):
        packs.pin(made.job, [cid_of(blob)])
        packs.add(blob)
    packs.close()
    return made.job.hex()


@contextmanager
def resuming(data, job, monkeypatch):
    """Yield a client for which everything that it publishes turns out to be ``job``.

    The node keeps a task's row index, as it does when it resumes a job.
    """

    async def resume(link, **request):
        if "rows" in request:
            index = row_index_path(data, job)
            index.parent.mkdir(exist_ok=True)
            shutil.copy(request["rows"], index)
        return {"job": job, "resumed": True, "warnings": [], "notes": [], "terms": {}}

    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(data))
    monkeypatch.setattr(SUBMIT, "call", resume)
    monkeypatch.setattr(SUBMIT_PART, "call", lambda link, request, place: resume(link, **request))
    with Client() as client:
        yield client
