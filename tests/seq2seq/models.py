"""Tiny converted models of each family, with transformers' answers.

``python -m tests.seq2seq.models`` writes them again, with the converter.
"""

from __future__ import annotations

import json
import shutil
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfleet.convert import Converter, find_model
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.support.models.converter import in_converter

ARCHIVE = Path(__file__).with_name("models.tar.xz")
FAMILIES = "t5", "mt5", "bart", "marian", "nllb"


def convert_all(folder):
    with TemporaryDirectory() as source:
        in_converter(Path(__file__).with_name("library.py"), source)
        shutil.copy(Path(source, "answers.json"), folder)
        for name in FAMILIES:
            found = find_model(Path(source, name), Generate(), Converter(lambda _: True))
            shutil.copytree(found.onnx.parent, folder / name)
    return folder


def unpack(folder):
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(folder, filter="data")
    return folder


def expected(folder, name):
    return json.loads((folder / "answers.json").read_text())[name]


def prepared(folder, name, scratch, texts=None, **options):
    """Return the files of a task, and its units."""
    known = expected(folder, name)
    texts = texts or [row["text"] for row in known["rows"]]
    files = prepare_task(Generate(**known["options"] | options), folder / name, texts, scratch)
    return files, [bundle for _, bundle in read_bundles(files.inputs)]


if __name__ == "__main__":
    with TemporaryDirectory() as temporary, tarfile.open(ARCHIVE, "w:xz") as written:
        for path in sorted(convert_all(Path(temporary)).iterdir()):
            written.add(path, path.name)
