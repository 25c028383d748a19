"""Data folders with finished jobs."""

from __future__ import annotations

from pathlib import Path

import msgspec

from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.core.effects import CloseJob, ForgetJob, SaveJob, SaveUnits, UnitRow, Write
from p2pfleet.core.model.ids import JobId, cid_of, sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.messages import job_id
from p2pfleet.node.disk_use import open_packs
from p2pfleet.node.job_cleanup import FinishedJobs, ForeignData
from tests.spec.folders import SIGNERS, Folder

MODEL, TABLE = b"m" * 400, b"t" * 10
QUOTA_BYTES = 2_000


class Publisher:
    """A data folder in which no node runs; ``Publisher(folder)`` again is the next process."""

    def __init__(self, folder: Path) -> None:
        self.notes = folder / "submitted"
        self.notes.mkdir(exist_ok=True)
        self.store = SqliteStore.open(folder / "node.sqlite")
        self.packs = FilePacks(folder / "packs", QUOTA_BYTES, 0)
        self.shelf = FinishedJobs(self.store, self.packs, self.notes)

    def publish(self, number: int, *, own: bool = True, state: str = "completed") -> JobId:
        """A job with the same model as all others, and with 300 bytes of output of its own."""
        manifest = msgspec.structs.replace(
            Folder().manifest, issued_ms=number, table=cid_of(TABLE), model=cid_of(MODEL)
        )
        sealed = SIGNERS["publisher"].seal(manifest)
        job, output = job_id(sealed), self.output(number)
        rows = (UnitRow(0, "settled", b"certificate"),)
        writes: list[Write] = [SaveJob(job, sealed, own), SaveUnits(job, rows)]
        if state != "active":
            writes.append(CloseJob(job, state, None))
        self.store.apply(writes)
        self.packs.pin(job, [cid_of(MODEL), cid_of(TABLE), cid_of(output)])
        for blob in (MODEL, TABLE, output):
            self.packs.add(blob)
        (self.notes / f"{job.hex()}.json").write_text("{}")
        return job

    @staticmethod
    def output(number: int) -> bytes:
        return number.to_bytes(2, "big") * 150

    def remove(self, job: JobId) -> int:
        """Forget the job, as the core does on request, then clear it; return the bytes freed."""
        self.store.apply([ForgetJob(job)])
        return self.shelf.clear(job)

    def has(self, number: int) -> bool:
        return self.packs.has(cid_of(self.output(number)))

    def close(self) -> None:
        self.packs.close()
        self.store.close()


DAY_S = 86_400


class Node(Publisher):
    def __init__(self, folder):
        self.notes = folder / "submitted"
        self.notes.mkdir(exist_ok=True)
        self.store = SqliteStore.open(folder / "node.sqlite")
        self.folder, self.cached = folder, set()
        self.packs = open_packs(folder, 2**30, self.store)
        self.shelf = FinishedJobs(self.store, self.packs, self.notes)
        self.shelf.tidy()
        self.data = ForeignData(self.store, self.packs, self.cached)
        self.data.load()
        self.data.sweep()

    def restart(self, without="nothing"):
        self.close()
        for file in self.folder.rglob(f"{without}*"):
            file.unlink()
        self.__init__(self.folder)

    def work(self, number):
        job = self.publish(number, own=False, state="active")
        (self.notes / f"{job.hex()}.json").unlink()
        self.packs.add_models(job, [cid_of(MODEL)])
        return job

    def end(self, job):
        self.store.apply([CloseJob(job, "completed", None), ForgetJob(job)])
        self.data.schedule()
        return self.data.sweep()

    def holds(self, data):
        return any(data in one.read_bytes() for one in self.folder.rglob("*") if one.is_file())

    def begin(self, data):
        blob = self.packs.partial(BlobRef(cid_of(data), 0, len(data), sha256(data)))
        blob.write(data[:-1])
        return blob
