"""Choosing between texts and pictures for a model that takes both."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image

from p2pfleet import P2pfleetError
from p2pfleet.publishing.command.task_request import TaskSource
from p2pfleet.tasks.embed import Embed

PICTURE = Image.new("RGB", (4, 4))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {
        "photos/README.txt": "My photos", "texts/a.txt": "A cat", "photos/list.txt": "a.png\n",
        "photos/both.csv": "file,caption\na.png,A red cat\n", "labels.csv": "label\ncat\nphotos\n",
        "photos/one.csv": "file,label\na.png,cat\n",
    }.items():  # fmt: skip
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    for name in ("photos/a.png", "0123"):
        PICTURE.save(name, "PNG")


def source(items):
    return TaskSource("model", items, None, False)


@pytest.mark.parametrize(
    ("items", "column", "medium"),
    [
        ("photos", None, "picture"), ("photos/*.png", None, "picture"), (["0123"], None, "picture"),
        ("photos/list.txt", None, "picture"), ("photos/one.csv", None, "picture"),
        ("photos/both.csv", "file", "picture"), ([None] * 300 + [PICTURE], None, "picture"),
        (PICTURE, None, "picture"), (np.zeros((2, 4, 4, 3), np.uint8), None, "picture"),
        (pd.Series(["photos/a.png"]), None, "picture"), (["lost.JPG"], None, "picture"),
        (pa.table({"image": [{"bytes": b"x"}]}), None, "picture"),
        (pa.table({"url": ["https://example.org/1?size=2"]}), None, "picture"),
        (["a cat", "a dog", "photos/a.png"], None, "text"),
        ("texts", None, "text"), ("texts/a.txt", None, "text"), ("texts/*.txt", None, "text"),
        ("photos/both.csv", "caption", "text"), ("labels.csv", None, "text"),
        (["a cat", "a dog", "File: dog.jpg", 3], None, "text"),
        (pa.table({"text": ["long " * 2000, "a\0b", "~nobody\0"]}), None, "text"),
    ],
)  # fmt: skip
def test_the_encoder_follows_the_input(items, column, medium):
    assert source(items).encoder(Embed(column=column)) == f"{medium} encoder"


@pytest.mark.parametrize(("item", "medium"), [("a cat", "text"), (PICTURE, "picture")])
def test_an_iterator_loses_no_item(item, medium):
    given = source(iter([None, item, item]))
    assert given.encoder(Embed()) == f"{medium} encoder"
    assert list(given.items) == [None, item, item]


@pytest.mark.parametrize(
    ("items", "column", "words"),
    [
        ("photos/both.csv", None, "'file' and the texts in 'caption'.*--column"),
        ("photos/both.csv", "nothing", "nothing"),
        (pa.table({"text": ["a cat"]}).to_reader(), None, "only once"),
    ],
)
def test_an_unclear_input_is_refused(items, column, words):
    with pytest.raises(P2pfleetError, match=words):
        source(items).encoder(Embed(column=column))
