"""Input files and model settings for tasks."""

from __future__ import annotations

import io
import json
import os
import re
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

import p2pfleet
from p2pfleet.tables.inputs.formats import open_table
from tests.tasks.tiny import WORDS


def batch_file(*bodies, url="/v1/embeddings"):
    lines = (
        {"custom_id": f"red cat {number}", "method": "POST", "url": url, "body": body}
        for number, body in enumerate(bodies)
    )
    Path("batch.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    return Path("batch.jsonl")


def aged(path):
    os.utime(path, (10**9, 10**9))
    return path


def items(chunks):
    return [item for chunk in chunks for item in chunk.items]


def read(path, column="text", **how):
    with open_table(path, names=[column], **how) as table:
        cells = [one for batch in table.batches() for one in batch.rows[column].to_pylist()]
        return cells, " ".join(table.warnings)


def saved(image: Image.Image, form: str, **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, form, **options)
    return file.getvalue()


MODEL, SENTENCE = "config_sentence_transformers.json", "sentence_bert_config.json"
POOLING, DENSE = "1_Pooling/config.json", "2_Dense/config.json"

PACKAGE = Path(p2pfleet.__file__).parent


def tasks_of_the_package() -> dict[str, str]:
    """Return each task's kind and class name, from its source."""
    return {
        path.relative_to(PACKAGE / "tasks").parts[0].removesuffix(".py"): name
        for path in (PACKAGE / "tasks").rglob("*.py")
        for name in re.findall(r"(?m)^class (\w+)\(\w+, Task\):", path.read_text("utf-8"))
    }


TEXTS = [" ".join(WORDS[5 + (n + k) % 5] for k in range(1 + n * 3 % 7)) for n in range(27)]


def modules(*names: str) -> dict[str, Any]:
    return {
        "modules.json": [
            {"type": f"sentence_transformers.models.{name}", "path": f"{number}_{name}"}
            for number, name in enumerate(("Transformer", *names))
        ]
    }


def close(found: Any, expected: Any) -> None:
    np.testing.assert_allclose(np.stack(found), np.stack(expected), atol=1e-5)


MEAN = {**modules("Pooling"), POOLING: {"embedding_dimension": 4, "pooling_mode": "mean"}}
