"""A publisher whose jobs are computed by itself: everything but the network is real.

It answers in the words of a node, so that a client cannot tell; jobs are checked and packed as
ever, and run in the sandbox.
"""

from __future__ import annotations

import secrets
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import NetworkId, PeerId, cid_from_sha256, cid_of, cid_sha256, sha256
from p2pfleet.core.model.notes import Note
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.tables import options_of
from p2pfleet.evidence.item_numbers import Batching, failures_among, items_in
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.sandbox import ExecutionFault, Sandbox
from p2pfleet.publishing.node.results.items import LETTERS
from p2pfleet.publishing.node.results.outcomes import Answer, Changes
from p2pfleet.publishing.node.submit.estimate import NetworkCapacity, estimate
from p2pfleet.publishing.node.submit.model_loading import read_signature
from p2pfleet.publishing.node.submit.packing import read_input
from p2pfleet.publishing.node.submit.prepare import prepare
from p2pfleet.publishing.node.submit.prepared import NodeServices, PreparedJob, PublisherContext
from p2pfleet.publishing.node.submit.submission import limits_of
from p2pfleet.publishing.node.submit.submitter import answer, told_of
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.runtime.basis import basis_view
from p2pfleet.runtime.executor.run_units import run_batch
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from p2pfleet.tables.inputs.row_index import row_index_path
from tests.cli.fake_node import DONE, NOBODY

CONFIG = SandboxConfig(idle=False, nice=0)


class LoneJob:
    """``states`` and ``digests`` by protocol unit; what is not in there is open."""

    def __init__(self, draft: PreparedJob) -> None:
        self.draft = draft
        self.state = "active"
        self.removed = False
        self.fetched = False
        self.states: dict[int, str] = {}
        self.digests: dict[int, bytes] = {}
        self.reasons: dict[int, str] = {}
        self.failed_items: set[int] = set()
        self.batching = Batching.of(options_of(draft.table), draft.manifest)
        self._letters = [LETTERS["open"]] * self.batching.items

    @property
    def letters(self) -> str:
        return "".join(self._letters)

    def end(self, unit: int, state: str) -> None:
        self.states[unit] = state
        for item in self.batching.span(unit):
            self._letters[item] = "f" if item in self.failed_items else LETTERS[state]


class LoneComputer:
    """``volunteers`` is what jobs say of them, and ``tally`` of the audits of so many results."""

    def __init__(
        self, packs: FilePacks, sandbox: Sandbox, nursery: trio.Nursery, folder: Path
    ) -> None:
        self._folder = folder
        self.jobs: dict[str, LoneJob] = {}
        self.earlier = 0
        self.volunteers = 1
        self.tally: Callable[[int], AuditTally] = lambda settled: AuditTally(executed=settled)
        self._go_on = trio.Event()
        self._go_on.set()
        self._packs = packs
        self._sandbox = sandbox
        self._nursery = nursery
        self._changed = trio.Condition()
        self._token = trio.lowlevel.current_trio_token()

    @property
    def new_jobs(self) -> list[LoneJob]:
        """All but the ``earlier`` ones."""
        return list(self.jobs.values())[self.earlier :]

    @contextmanager
    def held(self) -> Iterator[None]:
        """While the block runs, no unit is begun; for other threads."""
        event = self._go_on = trio.Event()
        try:
            yield
        finally:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(event.set)

    async def call(self, method: str, **params: Any) -> Any:
        found = await getattr(self, f"_{method}")(**params)
        return msgspec.json.decode(msgspec.json.encode(found, enc_hook=Note.as_json))

    async def _signature(self, **params: Any) -> Any:
        asked = SubmitRequest.from_flat({"inputs": [], "name": "model", **params})
        return await read_signature(asked.model, limits_of(asked.limits), self._sandbox)

    async def _estimate(self, **params: Any) -> Any:
        draft = await self._draft(params)
        assert draft.first is not None
        here = NetworkCapacity(slots=(1,), publishers=0, checks=None, cpu_w=10.0, told=True)
        return {**estimate(draft.manifest, draft.first, here), **told_of([draft]), "offers": NOBODY}

    async def _draft(self, params: dict[str, Any]) -> PreparedJob:
        request = SubmitRequest.from_flat(params)
        return await prepare(
            NodeServices(self._packs, self._sandbox, lambda salt: bytes(32)),
            request,
            PublisherContext(NetworkId(bytes(32)), PeerId(bytes(32)), 1),
            rows=Path(request.rows or self._folder / secrets.token_hex(8)),
            pin=lambda cids: self._packs.pin(b"everything", cids),
        )

    async def _submit_part(self, request: Any, place: Any) -> Any:
        assert (place["number"], place["last"], place.get("repeats", ())) == (0, True, ())
        reply = await self._submit(**request)
        data_dir = next(one.parent for one in Path(request["rows"]).parents if one.name == "client")
        index = row_index_path(data_dir, reply["job"])
        index.parent.mkdir(exist_ok=True)
        shutil.copy(request["rows"], index)
        return reply

    async def _submit(self, **params: Any) -> Any:
        draft = await self._draft(params)
        job = sha256(encode(draft.manifest))
        self.jobs[job.hex()] = LoneJob(draft)
        self._nursery.start_soon(self._compute, self.jobs[job.hex()])
        return answer(job, [draft])  # type: ignore[arg-type]

    async def _compute(self, job: LoneJob) -> None:
        manifest, table = job.draft.manifest, job.draft.table
        assert table is not None
        model, children = self._packs.read(manifest.model), []

        @asynccontextmanager
        async def lend(new: bool = False) -> AsyncIterator[Any]:
            if new and children:
                children.pop().kill()
            if not children:
                children.append(await self._sandbox.load(model, manifest.limits, options_of(table)))
            try:
                yield children[0]
            except ExecutionFault:
                children.pop().kill()
                raise

        for unit in range(manifest.units):
            await self._go_on.wait()
            if job.state != "active":
                break
            inputs, span = read_input(self._packs, table, unit), job.batching.span(unit)
            try:
                if job.batching.size:
                    outputs = (await run_batch(inputs, len(span), lend, manifest.limits)).outputs
                    failures = failures_among(items_in(outputs, len(span)), span)
                    job.failed_items.update(item for item, _ in failures)
                else:
                    async with lend() as child:
                        outputs = (await child.execute(inputs)).outputs
                if (digest := cid_sha256(cid_of(outputs))) not in job.digests.values():
                    self._packs.pin(b"everything", [cid_of(outputs)])
                    self._packs.add(outputs)
                job.digests[unit] = digest
                job.end(unit, "settled")
            except ExecutionFault as fault:
                job.reasons[unit] = fault.reason
                job.end(unit, "failed")
            if unit == manifest.units - 1:
                job.state = "completed"
            await self._tell()
        for child in children:
            child.kill()

    async def _tell(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    def _view(self, job: str) -> dict[str, Any]:
        found = self.jobs[job]
        letters = found.letters
        counts = {state: letters.count(letter) for state, letter in LETTERS.items()}
        return {
            **DONE, "id": job, "state": found.state, "units": len(letters), **counts,
            "volunteers": self.volunteers, "seconds": 1.0, "reason": "", "failures": [],
            "basis": basis_view(
                found.draft.manifest, self.tally(counts["settled"]), counts["settled"],
                found.batching.items,
            ),
        }  # fmt: skip

    async def _job(self, job: str) -> Any:
        return self._view(job)

    _scan = _job

    async def _follow(self, job: str) -> Any:
        found = self.jobs[job]
        return {"job": self._view(job), "batching": found.batching, "letters": found.letters}

    async def _changes(self, job: str, cursor: Any, again: list[int], wait_s: float = 0) -> Any:
        found, start = self.jobs[job], 0 if cursor is None else cursor[1]
        with trio.move_on_after(wait_s):
            async with self._changed:
                while len(found.states) == start and found.state == "active":
                    await self._changed.wait()
        answers = self._located(job, [*again, *list(found.states)[start:]])
        return Changes(self._view(job), found.batching, answers, ("log", len(found.states)))

    async def _ended(self, job: str, wait_s: float) -> Any:
        with trio.move_on_after(wait_s):
            async with self._changed:
                while self.jobs[job].state == "active":
                    await self._changed.wait()
        return self._view(job)

    async def _answers(self, job: str, units: list[int]) -> Any:
        return []  # nobody votes here, so there are no certificates

    def _located(self, job: str, units: list[int]) -> list[Answer]:
        found, answers = self.jobs[job], []
        for unit in units:
            state = found.states.get(unit, "open")
            if state != "settled":
                answers.append(Answer(unit, state, found.reasons.get(unit, "")))
                continue
            digest = found.digests[unit]
            place = self._packs.locate(cid_from_sha256(digest))  # type: ignore[arg-type]
            assert place is not None
            path, offset, length = place
            answers.append(Answer(unit, state, "", digest.hex(), str(path), offset, length))
        return answers

    async def _fetched(self, job: str) -> Any:
        self.jobs[job].fetched = True
        return {}

    async def _cancel(self, job: str, collect: bool = True) -> Any:
        if self.jobs[job].state == "active":
            self.jobs[job].state = "cancelled"
            await self._tell()
        return {}

    async def _remove(self, jobs: list[str], unfetched: bool) -> Any:
        for job in jobs:
            assert self.jobs[job].state != "active", "it goes on"
            assert not self.jobs[job].removed, "once is enough"
            self.jobs[job].removed = True
        return {"removed": jobs, "unfetched": [], "freed_bytes": 0}


def lone_link(folder: Path, opened: Callable[[LoneComputer], None]) -> Callable[[DataDir], Any]:
    """In place of ``open_link``; ``opened`` hears of the computer."""

    @asynccontextmanager
    async def open_link(place: DataDir) -> AsyncIterator[LoneComputer]:
        if place.network is not None:
            raise P2pfleetError("there is no network here.", "Leave it out.", ExitCode.USAGE)
        packs = FilePacks(Path(tempfile.mkdtemp(dir=folder)), 2**30)
        async with open_sandbox(CONFIG) as sandbox, trio.open_nursery() as nursery:
            computer = LoneComputer(packs, sandbox, nursery, folder)
            opened(computer)
            yield computer
            nursery.cancel_scope.cancel()
        packs.close()

    return open_link
