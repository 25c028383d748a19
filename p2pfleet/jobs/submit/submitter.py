"""Publish jobs from the running node, and store the details that only the publisher knows."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.adapters.store.durable_file import replace_file
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import Cid, JobId, sha256
from p2pfleet.core.wire.codec import encode
from p2pfleet.jobs.submit.fingerprint import SameJob
from p2pfleet.jobs.submit.prepare import Draft, SubmitRequest
from p2pfleet.jobs.submit.sizing import measures
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.inputs import packs_known

SUBMITTED = "submitted"


class Retried(NamedTuple):
    """Which ``units`` of ``job`` are published again, and what it was ``asked`` for: the mark of
    its inputs, and its model."""

    job: JobId
    units: tuple[int, ...]
    asked: tuple[str, Cid]

    def told(self) -> dict[str, Any]:
        """For the notes, and for the report of the results."""
        return {"job": self.job.hex(), "units": list(self.units)}


class Submitter:
    """Publishes the jobs of one node, and remembers where each came from.

    ``prepare`` makes a draft of a request: :func:`p2pfleet.jobs.submit.prepare.prepare`.
    """

    def __init__(
        self,
        config: NodeConfig,
        driver: Driver,
        packs: FilePacks,
        clock: SystemClock,
        prepare: Callable[..., Any],
    ) -> None:
        self.prepare = prepare
        self._network = config.network.id
        self._notes = config.data_dir / SUBMITTED
        self._driver = driver
        self._packs = packs
        self._clock = clock

    async def submit(
        self,
        request: SubmitRequest,
        drafted: Callable[[Draft], None] | None = None,
        retried: Retried | None = None,
    ) -> JobId:
        """Read, check and publish a job; when this returns the job is durable.

        ``drafted`` hears what the checks found, before the job is published. It hears nothing where
        ``request.resume`` found the same job unfinished. Raises :class:`P2pfleetError` for whatever
        is wrong with it.
        """
        holder = secrets.token_bytes(16)
        node = self._driver.node
        own = [job.id for job in node.jobs.values() if job.own] if request.resume else []
        notes = await trio.to_thread.run_sync(lambda: {job: self._read(job) for job in own})
        try:
            draft = await self._draft(_sized_before(request, notes.values()), holder, notes)
            if retried is not None and (draft.inputs, draft.manifest.model) != retried.asked:
                raise P2pfleetError(
                    "The model or the inputs have changed since the job was published.",
                    "Restore them, or publish a new job with 'p2pfleet submit'.",
                    ExitCode.USAGE,
                )
            if drafted is not None:
                drafted(draft)
            sealed_id = JobId(sha256(encode(draft.manifest)))
            await trio.to_thread.run_sync(self._packs.pin, sealed_id, list(draft.blobs))
            await trio.to_thread.run_sync(self._note, sealed_id, request, draft, retried)
            await self._driver.publish(draft.manifest)
            if not node.book.knows(sealed_id):
                raise P2pfleetError(
                    "The job was not published: its terms are outside what the network allows.",
                    "Check --quorum, --confidence, --replicas-max and --expires-h (30 days at "
                    "most).",
                    ExitCode.USAGE,
                )
            if draft.table is not None:
                await self._driver.submit(
                    await trio.to_thread.run_sync(
                        packs_known, sealed_id, draft.manifest, draft.table
                    )
                )
            if draft.ringers:
                await self._driver.submit(
                    ev.RingersKnown(sealed_id, draft.ringers_secret, draft.ringers)
                )
            return sealed_id
        except SameJob as same:
            return same.job
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._packs.unpin, holder)

    async def draft(self, request: SubmitRequest) -> Draft:
        """Read and check a job as :meth:`submit` does, and publish nothing. What was written down
        for it may go whenever room is needed."""
        holder = secrets.token_bytes(16)
        try:
            return await self._draft(request, holder, {})
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._packs.unpin, holder)

    async def _draft(
        self, request: SubmitRequest, holder: bytes, notes: Mapping[JobId, Mapping[str, Any]]
    ) -> Draft:
        """``holder`` holds the blobs; ``notes`` are those of unfinished jobs, which it may be."""
        node = self._driver.node
        snapshot = node.snapshot_for(request.model_class)
        draft: Draft = await self.prepare(
            request,
            network=self._network,
            publisher=node.me,
            wall_ms=self._clock.wall_ms(),
            pin=partial(self._packs.pin, holder),
            crowd=lambda: len(node.membership.volunteers()),
            snapshot=None if snapshot is None else snapshot.hash,
            unfinished={note.get("fingerprint", ""): job for job, note in notes.items()},
        )
        return draft

    async def retry(
        self,
        job: JobId,
        model: Cid,
        units: Sequence[int],
        changes: Mapping[str, Any],
        drafted: Callable[[Draft], None],
    ) -> JobId:
        """Publish a job of these ``units`` of an own ``job`` that is over, with some terms changed.

        Raises :class:`P2pfleetError` also if it was retried before, or its files have changed.
        """
        note = await trio.to_thread.run_sync(self._read, job)
        try:
            # The time may be over, and the budget was for all units.
            over = {"resume": False, "shards": None, "deadline": None, "budget": None}
            asked = {**note["request"], **over, **changes}
            known = asked["units"] or range(max(units) + 1)
            asked["units"] = [known[unit] for unit in units]
            retried = Retried(job, tuple(units), (note["inputs"], model))
        except (KeyError, IndexError, TypeError) as error:
            raise P2pfleetError(
                "This node no longer has the job's original request.",
                "Publish the failed units with 'p2pfleet submit'.",
            ) from error
        _, before = await trio.to_thread.run_sync(self.retries, job)
        if before is not None:
            raise P2pfleetError(
                f"That job was retried before, as job {before.hex()[:12]}.",
                f"When that job has ended: p2pfleet job retry {before.hex()[:12]}",
                ExitCode.USAGE,
            )
        made = await self.submit(request_of(asked), drafted, retried)
        note["retry"] = made.hex()
        await trio.to_thread.run_sync(replace_file, self._place(job), msgspec.json.encode(note))
        return made

    def _note(
        self, job: JobId, request: SubmitRequest, draft: Draft, retried: Retried | None
    ) -> None:
        """What only the publisher knows of a job, durable before anybody else hears of it: where it
        came from, what its units are called, and its ringers until it opens them."""
        self._notes.mkdir(mode=0o700, exist_ok=True)
        note = {
            "request": {**msgspec.to_builtins(request), "split": draft.split},
            "fingerprint": draft.fingerprint,
            "inputs": draft.inputs,
            "retry_of": None if retried is None else retried.told(),
            "unit_names": list(draft.names),
            "ringers": [[ringer.unit, ringer.digest.hex()] for ringer in draft.ringers],
            "ringers_secret": draft.ringers_secret.hex(),
        }
        replace_file(self._place(job), msgspec.json.encode(note))

    def unit_names(self, job: JobId) -> tuple[str, ...]:
        """What the units of an own job are called; empty if that is not known any more."""
        # Names are for people; a job without them is whole.
        return tuple(self._read(job).get("unit_names", ()))

    def retries(self, job: JobId) -> tuple[dict[str, Any] | None, JobId | None]:
        """What an own job is a retry of (``job``, and which of its ``units``, in order), if it is
        one; and the job that retries it, if there is one."""
        note = self._read(job)
        again = None if note.get("retry") is None else JobId(bytes.fromhex(note["retry"]))
        if again is not None and not self._place(again).exists():  # it was removed
            again = None
        return note.get("retry_of"), again

    def _read(self, job: JobId) -> dict[str, Any]:
        """What was noted of an own job; empty if that is gone."""
        try:
            return msgspec.json.decode(self._place(job).read_bytes(), type=dict[str, Any])
        except (OSError, msgspec.MsgspecError):
            return {}

    def _place(self, job: JobId) -> Path:
        return self._notes / f"{job.hex()}.json"


def _sized_before(request: SubmitRequest, notes: Iterable[Mapping[str, Any]]) -> SubmitRequest:
    """The request with the split that was found for the same one before: a unit never takes
    exactly as long again, and the job would be another."""
    if not measures(request):
        return request
    for note in notes:
        found = note.get("request", {}).get("split") or ""
        if found.partition(":")[0] != (request.split or "0"):
            continue
        again = msgspec.structs.replace(request, split=found)
        # The comparison does not affect a unit's duration, and older notes write it differently.
        stored = {**note["request"], "resume": True, "tolerance": request.tolerance}
        if msgspec.json.decode(msgspec.json.encode(again)) == stored:
            return again
    return request


def request_of(params: Mapping[str, Any]) -> SubmitRequest:
    """A request that came over the control socket."""
    try:
        return msgspec.convert(params, SubmitRequest)
    except msgspec.ValidationError as error:
        raise P2pfleetError(
            f"The job cannot be published: {error}.",
            "See p2pfleet submit --help.",
            ExitCode.USAGE,
        ) from error


def answer(job: JobId, drafts: list[Draft]) -> dict[str, Any]:
    """What whoever asked for a job over the control socket hears of it; without a draft it was
    under way already."""
    return {
        "job": job.hex(),
        "resumed": not drafts,
        **told_of(drafts),
    }


def told_of(drafts: Sequence[Draft]) -> dict[str, Any]:
    """What the checks of a job found, and its terms; of one or none."""
    return {
        "warnings": [text for draft in drafts for text in draft.warnings],
        "notes": [text for draft in drafts for text in draft.notes],
        "terms": drafts[0].terms() if drafts else {},
    }
