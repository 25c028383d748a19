"""Serve the unit states and results of this node's jobs to a waiting client.

The client long-polls a string with one state letter per unit, then requests results only for the
units whose letter changed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import msgspec
import trio

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import Digest, JobId, cid_from_sha256
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.jobs.results.writer import UnitLine
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.store import Store
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.unit_keys import SecretOf, own_lock

LETTERS = {"open": "o", "certified": "c", "settled": "s", "contested": "x", "failed": "f"}
ANSWERS_MAX = 1_000
WAIT_MAX_S = 30.0
_PAUSE_S, _PAUSE_A_UNIT_S = 0.02, 2e-6
_JOBS_NAMED = 16


class Answer(msgspec.Struct, frozen=True):
    """What is known of a unit. The output bundle is the ``length`` bytes from ``offset`` of the
    file ``path`` in the node's data folder; ``path`` is empty while the bytes are not here.

    ``certificate`` is the unit's line of ``certificates.jsonl`` (``protocol/results.md``). Of a
    private job the bytes are encrypted; ``key`` and ``salt`` open them. ``name`` is the file or
    rows that the unit came from.
    """

    unit: int
    state: str
    reason: str = ""
    digest: str = ""
    path: str = ""
    offset: int = 0
    length: int = 0
    certificate: UnitLine | None = None
    key: str = ""
    salt: str = ""
    name: str = ""


class Outcomes:
    """Reports on the units of one node's jobs.

    ``view`` describes a job as a whole, and ``names_of`` reads the names of its units.
    """

    def __init__(
        self,
        driver: Driver,
        store: Store,
        packs: Packs,
        view: Callable[[JobId], dict[str, Any]],
        manifest_of: Callable[[JobId], Manifest],
        secret_of: SecretOf,
        names_of: Callable[[JobId], Sequence[str]] = lambda job: (),
    ) -> None:
        self._driver = driver
        self._store = store
        self._packs = packs
        self._view = view
        self._manifest_of = manifest_of
        self._secret_of = secret_of
        self._names_of = lru_cache(maxsize=_JOBS_NAMED)(names_of)

    def name_failures(self, job: JobId, view: dict[str, Any]) -> dict[str, Any]:
        """Return the job's ``view`` with the unit's ``name`` in each of its failures."""
        failures = [{**one, "name": self._name(job, one["unit"])} for one in view["failures"]]
        return {**view, "failures": failures}

    async def follow(self, job: JobId, seen: str | None, wait_s: float) -> dict[str, Any]:
        """The job, and as ``letters`` the states of its units, as soon as they are not ``seen`` any
        more, the job is over, or ``wait_s`` seconds have passed."""
        letters = ""
        with trio.move_on_after(min(max(0.0, wait_s), WAIT_MAX_S)):
            while (letters := self._open_letters(job)) == seen:
                await self._driver.changed()
                await trio.sleep(_PAUSE_S + _PAUSE_A_UNIT_S * len(letters))
        # What is said of a unit is on disk: a program may act on it, and the power may fail.
        await self._driver.durable()
        view = self._view(job)
        if not view["own"]:
            raise P2pfleetError(
                "This node did not publish that job, so it does not have its results.",
                "Run the command on the publisher's node.",
                ExitCode.USAGE,
            )
        if view["state"] != "active":
            rows = await trio.to_thread.run_sync(self._store.units, job)
            letters = _letters(view["units"], {unit: state for unit, state, _ in rows})
        return {"job": view, "letters": letters}

    async def answers(self, job: JobId, units: Sequence[int]) -> list[Answer]:
        """What is known of these units, at most ``ANSWERS_MAX`` of them."""
        open_job = self._driver.node.jobs.get(job)
        if open_job is not None:
            known = open_job.settlement.units
            found = [
                (unit, known[unit].state, known[unit].reason, known[unit].certificate)
                for unit in units
                if unit in known
            ]
        else:
            found = await trio.to_thread.run_sync(self._stored, job, set(units))
        manifest = self._manifest_of(job)

        def read() -> list[Answer]:
            lock = own_lock(self._packs, manifest, self._secret_of)
            answers = (self._answer(*each, lock, manifest.salt) for each in found)
            return [msgspec.structs.replace(one, name=self._name(job, one.unit)) for one in answers]

        return await trio.to_thread.run_sync(read)

    def _name(self, job: JobId, unit: int) -> str:
        names = self._names_of(job)
        return names[unit] if unit < len(names) else ""

    def _open_letters(self, job: JobId) -> str:
        """Empty for a job that the core does not work on any more."""
        found = self._driver.node.jobs.get(job)
        if found is None:
            return ""
        states = {number: unit.state for number, unit in found.settlement.units.items()}
        return _letters(found.manifest.units, states)

    def _stored(
        self, job: JobId, units: set[int]
    ) -> list[tuple[int, str, str, Certificate | None]]:
        found: list[tuple[int, str, str, Certificate | None]] = []
        for unit, state, detail in self._store.units(job):
            if unit not in units:
                continue
            if state == "failed":
                found.append((unit, state, detail.decode(errors="replace"), None))
            else:
                certificate = decode(detail, Certificate, MAX_FRAME_BYTES) if detail else None
                found.append((unit, state, "", certificate))
        return found

    def _answer(
        self,
        unit: int,
        state: str,
        reason: str,
        certificate: Certificate | None,
        lock: JobCipher | None,
        salt: bytes,
    ) -> Answer:
        if certificate is None or state == "failed":
            return Answer(unit, state, reason)
        digest: Digest = certificate.digest
        opener = None if lock is None else lock.unit(unit)
        told = opener is not None and state == "settled"
        line = UnitLine.of(state, certificate, opener.output_key.hex() if told and opener else None)
        found = Answer(unit, state, digest=digest.hex(), certificate=line)
        place = self._packs.locate(cid_from_sha256(digest))
        if place is None:
            return found
        path, offset, length = place
        found = msgspec.structs.replace(found, path=str(path), offset=offset, length=length)
        if opener is None:
            return found
        return msgspec.structs.replace(found, key=opener.key.hex(), salt=salt.hex())


def _letters(units: int, states: Mapping[int, str]) -> str:
    return "".join(LETTERS[states.get(unit, "open")] for unit in range(units))
