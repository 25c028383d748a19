"""Turn the user's labels into a classifier's last layer, with the text encoder of CLIP or SigLIP.

The labels are embedded once, on the publisher, so volunteers run only the picture encoder.
"""

import json
import math
import struct
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from p2pfleet.convert.checkpoint import Checkpoint
from p2pfleet.convert.proof import run_task
from p2pfleet.core.errors import usage_error
from p2pfleet.models import ModelSource
from p2pfleet.tables.inputs import Array


def label_layer(
    checkpoint: Checkpoint, encoder: ModelSource, texts: Sequence[str]
) -> tuple[Array, float | None]:
    """Implement ``ModelSource.label_layer`` with the converted text ``encoder``. Blocks."""
    check = {"task": "embed", "probes": "texts", "options": {"normalize": True}}
    with tempfile.TemporaryDirectory() as folder:
        vectors = [found for *_, found in run_task(encoder, check, list(texts), Path(folder))]
    if (scale := _scalar(checkpoint, "logit_scale")) is None:
        raise usage_error(
            f"the weights of {checkpoint.repository.spec} have no logit_scale.",
            "Choose another model.",
        )
    return np.array(vectors).T * math.exp(scale), _scalar(checkpoint, "logit_bias")


def _scalar(checkpoint: Checkpoint, name: str) -> float | None:
    """Read one number from the safetensors files, which a conversion has shown to be valid."""
    for shard in (one for one in checkpoint.weights() if one.endswith(".safetensors")):
        with checkpoint.repository.fetch(shard).open("rb") as file:
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
            if entry := header.get(name):
                start, end = entry["data_offsets"]
                file.seek(start, 1)
                data = file.read(end - start)
                data = bytes(2) + data if entry["dtype"] == "BF16" else data
                return float(struct.unpack({2: "<e", 4: "<f", 8: "<d"}[len(data)], data)[0])
    return None
