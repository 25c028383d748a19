"""Give a folder's config.json random weights. This runs in the converter's environment."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch
from safetensors.torch import save_file

from tests.convert.library import transformers


def write(folder):
    """Write one shard for each layer, so that the model is never in memory."""
    config, shards, index = transformers.AutoConfig.from_pretrained(folder), {}, {}
    with torch.device("meta"):
        model = getattr(transformers, config.architectures[0])(config)
    for name, weight in model.named_parameters():
        layer = next(filter(str.isdigit, name.split(".")), name)
        index[name] = f"model-{layer}.safetensors"
        shards.setdefault(index[name], {})[name] = weight.shape
    torch.manual_seed(0)
    for file, shapes in shards.items():
        tensors = {name: random(name, shape).to(config.dtype) for name, shape in shapes.items()}
        save_file(tensors, folder / file, {"format": "pt"})
    content = json.dumps({"metadata": {}, "weight_map": index})
    (folder / "model.safetensors.index.json").write_text(content)


def random(name, shape):
    if name.endswith("dt_bias"):  # trained states forget slowly, so that rounding errors add up
        return torch.empty(shape).uniform_(-7, -2)
    if len(shape) > 1:
        return torch.empty(shape).normal_(0, shape[1:].numel() ** -0.5)
    return torch.empty(shape).normal_(name.endswith("weight"), 0.1)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
