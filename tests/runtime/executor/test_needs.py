"""A volunteer skips a job whose needs it does not accept, before it fetches the model."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.effects import OpenJob
from p2pfleet.core.events import InputsKnown, JobOpened, JobUnavailable
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.memory import ONE_COPY, stating_packed
from p2pfleet.core.model.needs import accepted_needs
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table, with_needs
from p2pfleet.runtime.executor.unit_keys import own_lock
from tests.runtime.workbench import JOB, ME, bench, job_of
from tests.sandbox.guarded import guarded


def needing(packs: FilePacks, *needs: str, **how: Any) -> Manifest:
    manifest = job_of(packs, b"an input", **how)
    table = encode(with_needs(decode_table(packs.read(manifest.table)), needs))
    return msgspec.structs.replace(manifest, table=packs.add(table), table_bytes=len(table))


@pytest.mark.parametrize("chosen", [None, ()])
@pytest.mark.parametrize(
    ("setting", "needs", "words"),
    [
        (False, ("contrib_ops",), "contrib_ops = false"),
        (None, ("all_contrib_ops", "contrib_ops"), "contrib_ops = true"),
        (True, ("a later need",), "newer version"),
    ],
)
@guarded()
async def test_a_job_with_an_unaccepted_need_is_refused_without_its_model(
    packs: FilePacks, setting: bool | None, needs: tuple[str, ...], words: str, chosen: Any
) -> None:
    manifest = needing(packs, *needs, chosen=chosen, model=cid_of(b"nobody has it"))
    async with bench(packs, accepts=accepted_needs(setting)) as there:
        there.act(OpenJob(JOB, manifest, ()))
        refused = await there.next(JobUnavailable)
        assert refused.final
        assert words in refused.reason


@pytest.mark.parametrize(("setting", "how"), [(None, {}), (False, {"publisher": ME})])
@guarded()
async def test_accepted_needs_and_own_jobs_are_opened(
    packs: FilePacks, setting: bool | None, how: dict[str, Any]
) -> None:
    async with bench(packs, accepts=accepted_needs(setting)) as there:
        there.act(OpenJob(JOB, needing(packs, "many_tensors", "contrib_ops", **how), ()))
        assert (await there.next(InputsKnown)).needs == ("contrib_ops", "many_tensors")
        await there.next(JobOpened)


@pytest.mark.parametrize(("model_mb", "words"), [(0, "held twice"), (61, "no room")])
@guarded()
async def test_a_false_size_of_packed_weights_gains_no_memory(packs, model_mb, words):
    limits, manifest = stating_packed(Limits(100 << 20, 1000, 1000), 40 << 20), job_of(packs, b"x")
    size = manifest.model_bytes + (model_mb << 20)
    async with bench(packs, accepts=(ONE_COPY,)) as there:
        there.workers.resize(1, None, 64 << 20)
        there.act(
            OpenJob(JOB, msgspec.structs.replace(manifest, limits=limits, model_bytes=size), ())
        )
        assert words in (await there.next(JobUnavailable)).reason


def test_needs_do_not_change_whether_a_job_is_private(packs: FilePacks) -> None:
    def secret_of(salt: bytes) -> bytes:
        return bytes(32)

    assert own_lock(packs, needing(packs, "contrib_ops", chosen=()), secret_of) is not None
    assert own_lock(packs, needing(packs, "contrib_ops"), secret_of) is None


def test_a_job_without_needs_has_the_plain_table(packs: FilePacks) -> None:
    assert needing(packs) == job_of(packs, b"an input")
