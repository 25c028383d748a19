"""``--chunk``: a row for each part of a long text."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pytest
from tokenizers import ByteLevelBPETokenizer

from p2pfleet import P2pfleetError
from p2pfleet.tasks.embed import Embed
from tests.support.jobs.task_inputs import close
from tests.tasks.tiny import WORDS, _save, info, node, run, text_model, tokens_of, unit


def test_each_chunk_has_its_vector_its_offsets_and_the_other_columns(tmp_path: Path) -> None:
    long = "\n " + "  ".join(WORDS[5 + at % 6] for at in range(2701)) + " "
    texts = [" red ", long, None, "cat"]
    table = pa.table({"document": list("abcd"), "text": texts})
    found = run(Embed(column="text", prefix="dog ", chunk=True), text_model(tmp_path / "m"), table)
    assert [row["document"] for row in found.columns] == [0, *[1] * 301, 2, 3]
    assert found.rows.pop(-2) == "the value is missing"
    assert found.columns.pop(-2)["chunk_start"] is None
    (warning,) = found.files.warnings
    assert "row 3:" in warning
    assert found.columns[0] == {
        "input_document": "a", "document": 0, "chunk_start": 0, "chunk_end": 5, "chunk": " red ",
    }  # fmt: skip
    chunks = [
        texts[row["document"]][row["chunk_start"] : row["chunk_end"]] for row in found.columns
    ]
    assert chunks == [row["chunk"] for row in found.columns]
    assert " ".join(chunks[1:-1]).split() == long.split()
    close(found.rows, [unit(tokens_of(f"dog {chunk}").mean(0)) for chunk in chunks])


@pytest.mark.parametrize("limit", [4, 7, 12])
def test_no_character_is_lost_where_tokens_split_characters(tmp_path: Path, limit: int) -> None:
    model = text_model(tmp_path / "m")
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([" the cat sat"] * 3, 300, show_progress=False)
    tokenizer.save(str(model / "tokenizer.json"))
    nodes = [node("Cast", ["input_ids"], ["sentence_embedding"], to=1)]
    tensors = [info("input_ids", 7, ["b", "t"])], [info("sentence_embedding", 1, ["b", "t"])]
    _save(model, 17, nodes, *tensors)
    text = "the cat sat 你好世界🙂🙂 e\u0301" + " " * 30 + "x" * 40 + " the\n\ncat sat" * 9
    found = run(Embed(max_tokens=limit, chunk=True), model, [text])
    assert not found.files.warnings
    assert "".join("".join(row["chunk"] for row in found.columns).split()) == "".join(text.split())
    for row, ids in zip(found.columns, found.rows, strict=True):
        assert ids.tolist() == tokenizer.encode(text[row["chunk_start"] : row["chunk_end"]]).ids


def test_truncation_names_the_remedy_and_a_full_prefix_is_refused(tmp_path: Path) -> None:
    model = text_model(tmp_path / "m")
    assert "--chunk" in run(Embed(), model, ["red " * 11]).files.warnings[0]
    with pytest.raises(P2pfleetError, match="no room"):
        run(Embed(prefix="dog " * 10, chunk=True), model, ["red"])
