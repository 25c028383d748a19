"""Entities on real nodes: the client, every format, reuse, near ties and a liar."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from p2pfleet import Client, Entity, JobWarning
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.tables.inputs import arrays_from_bundle
from p2pfleet.tasks.entities import FindEntities
from p2pfleet.tasks.entities.label_codes import read_codes
from p2pfleet.tasks.task import prepare_task
from tests.e2e import local
from tests.entities.tiny import LABELS, TIED, among_liars, tagger, write_table
from tests.masked_cpus.package import build
from tests.sound.tiny import computed
from tests.support.e2e.liars import outputs_on, table
from tests.support.models.processors import here, older_cpu

__all__ = ["older_cpu"]

pytestmark = pytest.mark.e2e

TEXTS = [" é\r\nAnn Lee 🙂 in Paris", "met and saw", "", "in New York . " * 40]


def test_the_client_gives_a_list_for_each_text_or_a_frame(tmp_path):
    model, frame = tagger(tmp_path / "m"), pd.DataFrame({"body": TEXTS}, index=[*"abcd"])
    (file := tmp_path / "a.txt").write_text("Ann")
    with Client.local() as client:
        with pytest.warns(JobWarning, match="item 2: the text is empty"):
            found = client.entities(model, TEXTS)
        with pytest.warns(JobWarning):
            rows = client.entities(model, frame, as_frame=True)
        (of_file,) = client.entities(model, [file])
    assert found[0][0] == Entity("Ann Lee", "PER", pytest.approx(0.99, abs=1e-3), 4, 11)
    assert [(len(one), one.error) for one in found] == [
        (2, None), (0, None), (0, "the text is empty"), (40, None),
    ]  # fmt: skip
    assert "".join(rows.index) == "aabc" + "d" * 40
    assert rows["start"].dropna().tolist() == [one.start for text in found for one in text]
    assert (Path(of_file.file).name, len(of_file)) == ("a.txt", 1)


def test_every_format_verifies_and_a_repeat_reuses_the_rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = "entities", tagger(tmp_path / "m"), write_table("in.csv", TEXTS), "--column", "text"
    local.document(*command, "--local", "--dry-run")
    for number, form in enumerate(("csv", "jsonl", "parquet", "npz", "safetensors")):
        done = local.p2pfleet(*command, "--local", "--output", f"out.{form}", cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        assert ("reused: 6 rows" in done.stderr) == bool(number), done.stderr
        assert local.document("verify", f"out.{form}", cwd=tmp_path)["problems"] == []
    rows = list(map(json.loads, Path("out.jsonl").read_text("utf-8").splitlines()))
    named = [row for row in rows if row["label"]]
    assert (len(rows), len(named)) == (44, 42)
    assert all(TEXTS[row["document"]][row["start"] : row["end"]] == row["text"] for row in named)
    texts = [row["text"] or "" for row in rows]
    assert [row["text"] for row in table(Path("out.csv"))] == texts
    assert np.load("out.npz")["text"].tolist() == texts


@here
def test_two_classes_agree_at_near_ties_and_a_liar_is_caught(tmp_path, older_cpu):
    texts = [f"Ann Lee met {' '.join(TIED[at::20])} in Paris" for at in range(20)]
    model, source = tagger(tmp_path / "m"), write_table(tmp_path / "in.csv", texts)
    packages = {"native": build("native", tmp_path / "native"), "avx": older_cpu}
    files = prepare_task(FindEntities(column="text"), model, source, tmp_path)
    pairs = list(zip(*(outputs_on(one, files) for one in packages.values()), strict=True))

    def labels(bundle):
        codes = arrays_from_bundle(bundle, 2**20)["labels"].astype(np.float32)
        return read_codes(codes.reshape(-1, 3), len(LABELS))[0]

    assert all(labels(one) != labels(other) for one, other in pairs), "they break ties differently"
    assert {verdict(*pair, Tolerance()) for pair in pairs} == {"same"}

    rows = among_liars(tmp_path, packages, model, source, "--private")

    own = computed(FindEntities(column="text"), model, source)
    assert [row["text"] for row in rows] == [row["text"] for row in own]
    assert {row["label"] for row in rows if row["text"] in TIED} == {"PER", "LOC"}
