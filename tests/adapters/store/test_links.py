"""A volunteer of ``--local`` links the publisher's model instead of downloading it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.model.job import BlobRef

MODEL = b"model"


@pytest.mark.parametrize("stored", [MODEL, b"longer", None])
def test_a_blob_is_linked_only_if_it_has_the_right_length(
    tmp_path: Path, stored: bytes | None
) -> None:
    with (
        closing(FilePacks(tmp_path / "theirs", 2**20)) as theirs,
        closing(FilePacks(tmp_path / "ours", 2**20)) as ours,
    ):
        file, _, _ = theirs.locate(theirs.add(MODEL))
        file.unlink()
        if stored is not None:
            file.write_bytes(stored)
        ours.link_from(tmp_path / "theirs", BlobRef(cid_of(MODEL), 0, len(MODEL), sha256(MODEL)))
        found = ours.locate(cid_of(MODEL))
        assert (found is not None and found[0].samefile(file)) == (stored == MODEL)
        assert ours.used_bytes == len(MODEL) * (stored == MODEL)
        assert list((tmp_path / "ours" / "partial").iterdir()) == []
