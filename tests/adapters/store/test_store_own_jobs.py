"""The quota limits what other publishers store, and never the user's own job."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import DiskTrouble, QuotaFull
from p2pfleet.core.model.ids import Cid, cid_of, sha256
from p2pfleet.core.model.job import BlobRef


def opened(folder: Path) -> FilePacks:
    return FilePacks(folder, 1_000, 0, lambda owner: owner.startswith(b"own"))


@pytest.fixture
def packs(tmp_path: Path) -> Iterator[FilePacks]:
    with closing(opened(tmp_path)) as found:
        yield found


def add(packs: FilePacks, size: int, owner: bytes | None) -> Cid:
    return packs.add(os.urandom(size), None, owner)


def save(packs: FilePacks, owner: bytes, at_s: int, *inputs: Cid) -> None:
    with patch("time.time", return_value=at_s):
        packs.spare(owner, (), inputs)


def here(packs: FilePacks, *cids: Cid) -> list[bool]:
    """Look without counting as a use."""
    return [packs._files.path_of(cid).exists() for cid in cids]


def test_an_own_job_neither_needs_nor_takes_the_quota(packs: FilePacks) -> None:
    add(packs, 2_000, b"own")
    add(packs, 500, b"other")
    packs.add_pack([os.urandom(2_000), b"salt"], b"own")
    given, fetched = os.urandom(2_000), os.urandom(2_000)
    packs.pin(b"own", [cid_of(given), cid_of(fetched)])
    packs.add(given)
    arriving = packs.partial(BlobRef(cid_of(fetched), 0, 2_000, sha256(fetched)))
    arriving.write(fetched)
    arriving.finish()
    add(packs, 500, b"other")
    with pytest.raises(QuotaFull):
        add(packs, 1, b"other")
    packs.check_room()
    assert packs.pinned_bytes() == {b"other": 1_000}


def test_saved_outputs_go_last_and_the_oldest_first(packs: FilePacks) -> None:
    old, newer, given = add(packs, 250, b"own1"), add(packs, 250, b"own2"), add(packs, 250, b"own2")
    cached, last = add(packs, 250, None), add(packs, 250, b"own3")
    save(packs, b"own1", 1_000)
    save(packs, b"own2", 2_000, given)
    save(packs, b"own3", 3_000)
    for gone in range(1, 5):
        add(packs, 250, b"other")
        assert here(packs, given, cached, old, newer, last) == [at >= gone for at in range(5)]


def test_the_last_saved_task_stays_whatever_its_size(packs: FilePacks, tmp_path: Path) -> None:
    parts = [add(packs, 2_000, owner) for owner in (b"own1", b"own2")]
    save(packs, b"own1", 1_000)
    save(packs, b"own2", 1_001)
    packs.close()
    with closing(opened(tmp_path)) as again:
        add(again, 1_000, b"other")
        add(again, 2_000, b"own3")
        with pytest.raises(QuotaFull):
            add(again, 1, b"other")
        assert here(again, *parts) == [True, True]
        save(again, b"own3", 2_000)
        add(again, 1, b"own4")
        assert here(again, *parts) == [False, False]


def test_a_short_disk_evicts_saved_outputs_and_never_unsaved_ones(packs: FilePacks) -> None:
    unsaved, saved = add(packs, 100, b"own1"), add(packs, 100, b"own2")
    save(packs, b"own2", 1_000)
    with patch("shutil.disk_usage", return_value=SimpleNamespace(free=20 * 2**20)):
        add(packs, 20 * 2**20 + 50, b"own1")
        with pytest.raises(DiskTrouble):
            add(packs, 20 * 2**20 + 50, b"own1")
    assert here(packs, unsaved, saved) == [True, False]
