"""A table comes back as it went in, with each result on its row."""

from __future__ import annotations

import random
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pandas.testing import assert_frame_equal

from p2pfleet.tables.inputs.apostrophes import guarded, unguarded
from p2pfleet.tables.inputs.formats import write_table_input
from p2pfleet.tasks.medium import TEXTS
from tests.properties.frames import random_frame
from tests.tasks.echo import echo, score


@pytest.mark.parametrize("seed", range(22))
def test_a_frame_keeps_its_index_and_types(tmp_path, seed):
    frame, to = random_frame(seed), tmp_path / "out.parquet"
    frame.to_parquet(file := tmp_path / "in.parquet", row_group_size=4)
    (shards := tmp_path / "shards").mkdir()
    for start in range(0, len(frame), 5):
        frame.iloc[start : start + 5].to_parquet(shards / f"{start}.parquet")
    limit = 3 if seed % 5 == 0 else None
    sent = write_table_input(frame, tmp_path)
    for source in frame, file, shards, sent, pa.table(frame), frame["text"]:
        is_series = isinstance(source, pd.Series)
        echo(source, to, None if is_series else "text", limit=limit, medium=replace(TEXTS, chunk=3))
        found, given = pd.read_parquet(to), (frame[["text"]] if is_series else frame).iloc[:limit]
        assert_frame_equal(found.drop(columns=["file", "score", "error"], errors="ignore"), given)
        np.testing.assert_array_equal(found["score"], list(map(score, given["text"])))


def test_the_protective_apostrophe_can_be_removed_from_any_text():
    draw = random.Random(0)
    texts = ["".join(draw.choices("''=+-@ \t\r1aé", k=draw.randrange(5))) for _ in range(5000)]
    written = guarded(pa.array(texts))
    assert unguarded(written).to_pylist() == texts
    assert not any(one.lstrip(" ").startswith(("=", "@", "-a")) for one in written.to_pylist())
