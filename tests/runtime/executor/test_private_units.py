"""Units of private jobs in the executor: they wait for their keys, and leave nothing readable."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import trio.testing

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.effects import Compare, Execute, OpenJob, Unlock, Withdraw
from p2pfleet.core.events import (
    Compared,
    JobUnavailable,
    UnitExecuted,
    UnitFaulted,
    UnitUnavailable,
)
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Digest, cid_from_sha256, sha256
from p2pfleet.core.model.job import Limits
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.crypto.private_jobs import JobCipher, encrypted_length
from tests.runtime.workbench import JOB, ME, PUBLISHER, Bench, bench, job_of, ref_to
from tests.sandbox.guarded import guarded

SALT = b"\3" * 16
LOCK = JobCipher(SALT + SALT, SALT)  # the secret that the bench makes for its own jobs
SECRETS = (b"what nobody may read", b"nor this")
ENCRYPTED = tuple(LOCK.unit(number).encrypt("input", data) for number, data in enumerate(SECRETS))


def unlock(there: Bench, *units: int, lock: JobCipher = LOCK) -> None:
    there.act(Unlock(JOB, units, lock.boxed(units, there.executor.key_box.public)))


def seen(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())


@guarded()
async def test_a_unit_runs_when_its_key_comes_and_its_output_is_encrypted_before_it_is_kept(
    packs: FilePacks, tmp_path: Path
) -> None:
    async with bench(packs) as there:
        await there.open(job_of(packs, *ENCRYPTED, chosen=(ME,)))
        there.act(Execute(JOB, 1, ()))
        there.act(Execute(JOB, 0, ()))
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert there.sandbox.started == [], "no child stands ready for what cannot be read"
        unlock(there, 0)
        executed = await there.next(UnitExecuted)
        unlock(there, 1)
        assert (await there.next(UnitExecuted)).unit == 1
    answer = LOCK.unit(0).encrypt("output", SECRETS[0])
    assert (executed.unit, executed.digest, executed.length) == (0, sha256(answer), len(answer))
    assert packs.read(cid_from_sha256(executed.digest)) == answer
    assert not any(data in seen(tmp_path) for data in SECRETS)
    assert ENCRYPTED[0] in seen(tmp_path)


@guarded()
async def test_a_unit_that_was_given_back_needs_its_key_anew(packs: FilePacks) -> None:
    async with bench(packs) as there:
        await there.open(job_of(packs, *ENCRYPTED, chosen=()))
        there.act(Execute(JOB, 0, ()))
        there.act(Withdraw(JOB, (0,), kill=True))
        unlock(there, 0)
        await trio.testing.wait_all_tasks_blocked(0.05)
        there.act(Execute(JOB, 0, ()))
        unlock(there, 1)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert there.quiet()
        unlock(there, 0)
        await there.next(UnitExecuted)


@guarded()
async def test_keys_that_open_nothing_give_the_unit_back(packs: FilePacks) -> None:
    async with bench(packs) as there:
        await there.open(job_of(packs, *ENCRYPTED, chosen=()))
        there.act(Execute(JOB, 0, ()))
        there.act(Unlock(JOB, (0,), bytes(80)))
        assert "no key" in (await there.next(UnitUnavailable)).reason
        there.act(Execute(JOB, 0, ()))
        unlock(there, 0, lock=JobCipher(bytes(32), SALT))
        assert "not encrypted with this unit's key" in (await there.next(UnitUnavailable)).reason


@guarded()
async def test_an_output_that_encryption_makes_too_large_fails_the_unit(packs: FilePacks) -> None:
    limits = Limits(2**26, 1000, encrypted_length(len(SECRETS[0])) - 1)
    async with bench(packs) as there:
        await there.open(job_of(packs, *ENCRYPTED, chosen=(), limits=limits))
        there.act(Execute(JOB, 0, ()))
        unlock(there, 0)
        assert (await there.next(UnitFaulted)).kind == "output"


@pytest.mark.parametrize("kind", ["model", "input", "crash", "wall", "memory", "unexpected"])
@pytest.mark.parametrize("own", [False, True])
@guarded()
async def test_only_the_publisher_learns_more_than_the_kind_of_a_failure(packs, caplog, kind, own):
    caplog.set_level("DEBUG")
    quoted = SECRETS[0].decode()
    async with bench(packs) as there:
        fault = ValueError(quoted) if kind == "unexpected" else ExecutionFault(kind, quoted)
        there.sandbox.unit_fault = there.own.unit_fault = fault
        await there.open(job_of(packs, *ENCRYPTED, chosen=(), publisher=ME if own else PUBLISHER))
        there.act(Execute(JOB, 0, ()))
        unlock(there, 0)
        event = await there.next(UnitUnavailable if kind == "unexpected" else UnitFaulted)
    assert (quoted in event.reason) == (quoted in caplog.text) == (own and kind != "memory")
    assert ("--memory-mb" in event.reason) == (kind == "memory")
    assert "ValueError" in caplog.text if kind == "unexpected" else event.kind == kind


@guarded()
async def test_who_was_not_chosen_leaves_the_job_before_it_fetches_the_model(
    packs: FilePacks,
) -> None:
    async with bench(packs) as there:
        there.act(OpenJob(JOB, job_of(packs, *ENCRYPTED, chosen=(PUBLISHER,)), ()))
        refused = await there.next(JobUnavailable)
        assert (refused.final, "chose other volunteers" in refused.reason) == (True, True)


@guarded()
async def test_a_publisher_runs_its_own_private_units_without_asking(packs: FilePacks) -> None:
    async with bench(packs, slots=0) as there:
        await there.open(job_of(packs, *ENCRYPTED, chosen=(PUBLISHER,), publisher=ME))
        there.act(Execute(JOB, 1, ()))
        executed = await there.next(UnitExecuted)
        assert executed.digest == sha256(LOCK.unit(1).encrypt("output", SECRETS[1]))


@pytest.mark.parametrize("own", [True, False])
@guarded()
async def test_answers_within_a_tolerance_are_compared_by_what_they_hold(
    packs: FilePacks, own: bool
) -> None:
    """By the publisher, and by a volunteer that ran the unit: it has the key until the end."""
    near, far = (
        encode_bundle((Tensor("y", "float32", (1,), np.float32(value).tobytes()),))
        for value in (1.0000001, 1.5)
    )
    given = encode_bundle((Tensor("y", "float32", (1,), np.float32(1).tobytes()),))
    inputs = [LOCK.unit(number).encrypt("input", given) for number in (0, 1)]
    terms = {"comparison": Tolerance(), "publisher": ME if own else PUBLISHER}
    async with bench(packs) as there:
        await there.open(job_of(packs, *inputs, chosen=(), **terms))
        there.act(Execute(JOB, 0, ()))
        if not own:
            unlock(there, 0)
        mine = (await there.next(UnitExecuted)).digest
        for answer, verdict in (
            (LOCK.unit(0).encrypt("output", near), "same"),
            (LOCK.unit(0).encrypt("output", far), "different"),
            (LOCK.unit(1).encrypt("output", near), "different"),
            (near, "different"),
        ):
            there.peers.shelf[sha256(answer)] = answer
            there.act(Compare(JOB, 0, ref_to(answer), Digest(mine), (PUBLISHER,)))
            assert (await there.next(Compared)).verdict == verdict
        if not own:
            there.act(Compare(JOB, 1, ref_to(near), Digest(mine), (PUBLISHER,)))
            assert (await there.next(Compared)).verdict == "unavailable", "it has no key of that"
