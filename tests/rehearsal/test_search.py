"""The search with which the rehearsal shows that no input remains."""

from __future__ import annotations

import random

from tests.rehearsal import search as module
from tests.rehearsal.search import PIECE, pieces, search


def test_a_piece_is_found_at_every_offset_and_across_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "BLOCK", 64)
    draw = random.Random(0)
    piece, absent = sorted(pieces(draw.randbytes(2 * PIECE)))
    (folder := tmp_path / ".hidden").mkdir()
    for before in range(140):
        for after in (0, 11):
            data = draw.randbytes(before) + piece + draw.randbytes(after)
            (folder / f"{before}-{after}").write_bytes(data)
    (tmp_path / "almost").write_bytes(absent[:-1])
    (tmp_path / "tiny").write_bytes(b"x")
    assert search(tmp_path, [piece, absent]) == {file: {piece} for file in folder.iterdir()}
