"""Merge a LoRA adapter into its base model with peft, one layer at a time.

This script is run like ``exporter.py``, in the converter's environment::

    python -I merger.py ARCHITECTURE SOURCE UNMERGED PACKAGES

``UNMERGED`` has the weights of both and the adapter's options, and ``PACKAGES`` has peft. The
merged weights are written into ``SOURCE``, whose config.json is updated. Changed tensors are
stored in float32, because a small update is lost in 16 bits.
"""

from __future__ import annotations

import copy
import json
import re
import shutil
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

if __name__ == "__main__":  # transformers looks for accelerate when it is imported
    sys.path += [str(Path(__file__).parent), sys.argv.pop()]

import torch
import transformers
from safetensors import safe_open
from safetensors.torch import load_file, save_file

if TYPE_CHECKING:
    from p2pfleet.convert import exporter
else:
    import exporter

SHARD_BYTES = 2**29
TOLERANCE = 1e-4
"""The largest relative difference between a layer's outputs before and after the merge."""
_ADAPTER = "adapter_model.safetensors"


def _opened(path: Path) -> Any:
    return safe_open(path, "pt")


class Skeleton:
    """A model without weights, which tells where a stored tensor belongs."""

    def __init__(self, architecture: str, source: Path) -> None:
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.core_model_loading import WeightRenaming

        config = transformers.AutoConfig.from_pretrained(source, trust_remote_code=False)
        kind: Any = getattr(transformers, architecture, None)
        with torch.device("meta"):
            if isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel):
                self.model = kind(config)
            else:
                head = "".join(architecture.partition("For")[1:])
                auto = getattr(transformers, f"AutoModel{head}")
                self.model = auto.from_config(config, trust_remote_code=False)
        self.tensors = self.model.state_dict()
        conversions = get_model_conversion_mapping(self.model)
        self._renamings = [one for one in conversions if isinstance(one, WeightRenaming)]

    def place(self, stored: str) -> str:
        """Return the model's name for a tensor as transformers finds it, or an empty string."""
        from transformers.core_model_loading import rename_source_key

        prefix = self.model.base_model_prefix
        found = (
            rename_source_key(stored, renamings, [], prefix, self.tensors)[0]
            for renamings in (self._renamings, [])
        )
        return next((one for one in found if one in self.tensors), "")

    def place_of_adapter(self, stored: str) -> str:
        """Like :meth:`place`; the adapter may have seen only the text model of a multimodal one."""
        inner = stored.removeprefix("model.")
        names = stored, f"model.language_model.{inner}", f"language_model.{stored}"
        if place := next(filter(None, map(self.place, names)), ""):
            return place
        raise exporter.Refusal(
            f"its adapter changes {stored}, which fits no layer of its base model"
        )

    def tied(self, name: str) -> list[str]:
        """Return all names of the tensor ``name``, with the one that is usually stored first."""
        ties = self.model.all_tied_weights_keys
        first = ties.get(name, name)
        return [first, *(one for one, other in ties.items() if other == first)]


class Merge:
    """The adapter and the base model in ``folder``. Each tensor is used, or the model refused.

    Attributes:
        config: The config.json of the merged model, once all ``tensors`` are taken.
    """

    def __init__(self, architecture: str, source: Path, folder: Path) -> None:
        self.config = json.loads((source / "config.json").read_bytes())
        self._options = json.loads((folder / "adapter_config.json").read_bytes())
        self._skeleton = Skeleton(architecture, source)
        shards = sorted(one for one in folder.glob("*.safetensors") if one.name != _ADAPTER)
        self._files = {name: one for one in shards for name in _opened(one).keys()}  # noqa: SIM118
        self._stored = {self._skeleton.place(name): name for name in self._files}
        self._replaced: dict[str, Any] = {}
        self._layers: dict[str, tuple[str, dict[str, Any]]] = {}
        self._sort(load_file(folder / _ADAPTER))
        self._resize()
        exporter.write(source / "config.json", self.config)
        self._skeleton = Skeleton(architecture, source)
        for name, tensor in self._replaced.items():
            if tensor.shape != self._skeleton.tensors[name].shape:
                raise exporter.Refusal(f"its adapter's {name} has another shape than the base's")

    def _sort(self, adapter: dict[str, Any]) -> None:
        """Tell the matrices of LoRA from the tensors that replace those of the base."""
        copies = tuple(self._options.pop("modules_to_save", ()))
        stay_tied, skeleton = self._options.pop("ensure_weight_tying", False), self._skeleton
        trained: dict[str, Any] = {}
        if not adapter:
            raise exporter.Refusal("its adapter has no tensors")
        for stored, tensor in adapter.items():
            key = stored.removeprefix("base_model.model.")
            if ".lora_" in key:
                path = key.partition(".lora_")[0]
                place = skeleton.place_of_adapter(f"{path}.weight")
                self._layers.setdefault(place, (path, {}))[1][key] = tensor.float()
                continue
            plain = re.sub(r"\.(base_layer|original_module|modules_to_save)\.", ".", key)
            place = skeleton.place_of_adapter(plain)
            # peft trains a copy of each module to save, so what was tied to it does not follow.
            if plain.rpartition(".")[0].endswith(copies) and ".original_module." not in key:
                trained |= dict.fromkeys(skeleton.tied(place) if stay_tied else [place], tensor)
            else:
                tied = dict.fromkeys(skeleton.tied(place), tensor)
                self._replaced = tied | self._replaced | {place: tensor}
        self._replaced |= trained

    def _resize(self) -> None:
        """State the head, the number of classes and the vocabulary that the adapter has."""
        model, config = self._skeleton.model, self.config
        classifies = type(model).__name__.endswith("Classification")
        if classifies:
            config["architectures"] = [type(model).__name__]
        for name, tensor in self._replaced.items():
            if tensor.shape == self._skeleton.tensors[name].shape:
                continue
            if classifies and re.match("classifi|score", name):
                config["id2label"] = {str(one): str(one) for one in range(len(tensor))}
                config["label2id"] = {str(one): one for one in range(len(tensor))}
            elif isinstance(model.get_submodule(name.rpartition(".")[0]), torch.nn.Embedding):
                config.get("text_config", config)["vocab_size"] = len(tensor)

    def size(self) -> int:
        """Estimate the bytes of all ``tensors``."""
        size = sum(one.stat().st_size for one in set(self._files.values()))
        changed = map(self._unmerged, self._layers)
        return size + sum(int(one.numel() * 4 - one.nbytes) for one in changed)

    def tensors(self) -> Iterator[tuple[str, Any]]:
        """Yield the tensors of the merged model, under the names that the base stores them by."""
        done = set()
        for name, tensor in self._changed():
            if (stored := self._stored.get(name, name)) not in done:
                done.add(stored)
                yield stored, tensor
        yield from ((name, self._read(name)) for name in self._files if name not in done)

    def _changed(self) -> Iterator[tuple[str, Any]]:
        for name in self._layers:
            yield from self._merged(name).items()
        for name in (*self._layers, *self._replaced):
            group = self._skeleton.tied(name)
            if group[1:]:
                for config in (self.config, self.config.get("text_config", {})):
                    config["tie_word_embeddings"] = False
                group = [
                    one for tie in self._skeleton.model.all_tied_weights_keys.items() for one in tie
                ]
            yield from ((n, self._unmerged(n).clone()) for n in group if n not in self._layers)

    def _read(self, stored: str) -> Any:
        return _opened(self._files[stored]).get_tensor(stored)

    def _unmerged(self, name: str) -> Any:
        if name in self._replaced:
            return self._replaced[name]
        for one in (name, *self._skeleton.tied(name)):
            if one in self._stored:
                return self._read(self._stored[one])
        raise exporter.Refusal(f"its adapter changes {name}, which its base model does not store")

    def _merged(self, name: str) -> dict[str, Any]:
        place = name.removesuffix(".weight")
        layer = copy.deepcopy(self._skeleton.model.get_submodule(place))
        if isinstance(layer, torch.nn.Embedding):  # a subclass may scale it, with the update
            layer = torch.nn.Embedding(*layer.weight.shape, device="meta")
        state = {key: self._unmerged(f"{place}.{key}") for key in layer.state_dict()}
        state = {key: one.to(torch.float32, copy=True) for key, one in state.items()}
        layer.load_state_dict(state, assign=True)
        merge_layer(layer, *self._layers[name], self._options)
        return {f"{place}.{key}": one for key, one in layer.state_dict().items()}


def merge_layer(layer: Any, path: str, tensors: dict[str, Any], options: dict[str, Any]) -> None:
    """Let peft merge ``tensors`` into ``layer``, and compare that with its unmerged layer.

    The layer gets the ``path`` that it had in training, by which ``options`` may scale it.
    """
    import peft

    model = layer
    for part in reversed(path.split(".")):
        model = torch.nn.ModuleDict({part: model})
    if options.get("init_lora_weights") not in ("pissa", "olora"):  # these change the base
        options = options | {"init_lora_weights": True}
    peft.inject_adapter_in_model(peft.LoraConfig(target_modules=[path], **options), model)
    try:
        missing, unused = peft.set_peft_model_state_dict(model, tensors)
    except RuntimeError:
        raise exporter.Refusal(f"its adapter's {path} has another shape than the base's") from None
    if unused:
        raise exporter.Refusal(f"its adapter has {unused[0]}, which peft does not use")
    if missing := [one for one in missing if ".lora_" in one]:
        raise exporter.Refusal(f"its adapter lacks {missing[0].replace('.default', '')}")
    adapted = model.eval().get_submodule(path)
    if isinstance(layer, torch.nn.Embedding):
        given = torch.randint(adapted.in_features, (8,))
    else:
        given = torch.randn(8, adapted.in_features, *getattr(layer, "kernel_size", ()))
    expected = adapted(given)
    adapted.merge()
    if not (layer(given) - expected).norm() <= TOLERANCE * expected.norm():
        fault = "gives other results when merged" if expected.isfinite().all() else "is not finite"
        raise exporter.Refusal(f"its adapter's {path} {fault}")


def write_shards(tensors: Iterable[tuple[str, Any]], folder: Path) -> dict[str, str]:
    """Write ``tensors`` a few at a time, and return the file of each."""
    files: dict[str, str] = {}
    shard: dict[str, Any] = {}

    def flush() -> None:
        file = f"merged-{len(files)}.safetensors"
        save_file(shard, folder / file, {"format": "pt"})
        files.update(dict.fromkeys(shard, file))
        shard.clear()

    for name, tensor in tensors:
        shard[name] = tensor.contiguous()
        if sum(one.nbytes for one in shard.values()) >= SHARD_BYTES:
            flush()
    if shard:
        flush()
    return files


def main(architecture: str, source: Path, unmerged: Path) -> None:
    """Write the merged model into ``source``."""
    torch.manual_seed(0)
    merge = Merge(architecture, source, unmerged)
    if (size := merge.size()) > (free := shutil.disk_usage(source).free):
        raise exporter.Refusal(
            f"merging its adapter needs {size / 1e9:.1f} GB of disk, and {free / 1e9:.1f} GB are "
            "free; free some, or set XDG_CACHE_HOME to a folder on another disk"
        )
    files = write_shards(merge.tensors(), source)
    exporter.write(source / "config.json", merge.config)
    exporter.write(source / "model.safetensors.index.json", {"metadata": {}, "weight_map": files})


if __name__ == "__main__":
    exporter.run(main)
