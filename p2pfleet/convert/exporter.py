"""Export a model to ONNX, and record what its own library computes for a few probes.

This script runs in the converter's environment and imports nothing of p2pfleet::

    python -I exporter.py KIND SOURCE TARGET PROBES

``SOURCE`` holds only configuration files and safetensors weights. ``PROBES`` is a JSON file from
``proof.py``. The script writes the model into ``TARGET`` and the answers beside ``PROBES``. With
``record_only`` in that file it writes no model. If it fails, its last line says why.
"""

from __future__ import annotations

import json
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import torch
import transformers

OPSET = 20
"""The first with Gelu, which onnxruntime does not recognise in its expanded form."""
ANY = torch.export.Dim.DYNAMIC
LOADING = {"dtype": torch.float32, "attn_implementation": "eager"}

Check = dict[str, Any]


class Refusal(Exception):
    """The model cannot be converted; the message says why."""


def export(
    model: Any, call: Callable[..., Any], inputs: Any, axes: Any, outputs: list[str], target: Path
) -> None:
    """Write ``call(**inputs)`` as model.onnx. ``axes`` are each input's axes of any length."""
    from transformers.exporters import OnnxConfig, OnnxExporter

    class Wrapper(torch.nn.Module):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model, self.config = model, getattr(model, "config", None)

        def forward(self, **given: Any) -> Any:
            found = call(**{names[key]: value for key, value in given.items()})
            return dict(zip(outputs, found, strict=True))

    names = {name.replace(".", "_"): name for name in inputs}
    shapes = {key: dict.fromkeys(axes(name), ANY) for key, name in names.items()}
    config = OnnxConfig(dynamic=True, dynamic_shapes=shapes, opset_version=OPSET)
    example = {key: inputs[name] for key, name in names.items()}
    program = OnnxExporter().export(Wrapper().eval(), example, config).program
    for value in program.graph.inputs:
        value.name = names[value.name]
    for node in program.graph.all_nodes():
        node.metadata_props.clear()  # stack traces, with the publisher's paths
        # With these shapes onnxruntime fuses SkipLayerNormalization, which is slower on a CPU.
        for value in node.outputs:
            value.shape = value.shape if value.is_graph_output() else None
    OnnxExporter.save_program(program, target / "model.onnx")


def load(auto: Any, source: Path, unused: tuple[str, ...] = ()) -> Any:
    """Load the model. The library fills missing weights with random numbers, so refuse those.

    ``unused`` are the ends of the names of weights that only training needs.
    """
    options = {"use_safetensors": True, "trust_remote_code": False, "output_loading_info": True}
    model, info = auto.from_pretrained(source, **options, **LOADING)
    check_own_code(model, info["unexpected_keys"])
    if not json.loads((source / "config.json").read_bytes()).get("id2label"):
        model.config.id2label = {n: str(n) for n in range(model.config.num_labels)}  # as the tasks
    missing = sorted(name for name in info["missing_keys"] if not name.endswith(unused))
    if missing and auto is transformers.AutoModel and all("pooler." in one for one in missing):
        model.pooler = None
    elif missing:
        raise Refusal(f"its weights lack {len(missing)} tensors, such as {missing[0]}")
    return model.eval()


def check_own_code(model: Any, unused: Iterable[str]) -> None:
    """Refuse a model with an ``auto_map`` if its code seems to differ from transformers' class."""
    config, base = model.config, model.base_model
    if not getattr(config, "auto_map", None):
        return
    is_whole = type(model).__name__ in (config.architectures or ())
    for name in sorted(unused):
        if (
            is_whole
            or name.removeprefix(f"{base.base_model_prefix}.").split(".")[0] in base._modules
        ):
            raise Refusal(f"only its own code (auto_map) uses the tensor {name}")
    # Such code usually removes the causal mask, which no weight or setting shows.
    is_causal = type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
    if model is base and is_causal and type(config) not in transformers.MODEL_FOR_MASKED_LM_MAPPING:
        raise Refusal("its own code (auto_map) makes an encoder of a language model")


def check_classes(source: Path) -> None:
    """Refuse a tokenizer or processor of the model's own. transformers would use a generic one."""
    known = {name.lower() for name in dir(transformers)}
    for file in (*source.glob("tokenizer_config.json"), *source.glob("*processor_config.json")):
        auto_map = json.dumps(json.loads(file.read_bytes()).get("auto_map"))
        for name in re.findall(r'\.(\w+?)(?:Fast)?"', auto_map):
            if name.lower() not in known:
                raise Refusal(f"{name} (auto_map in {file.name}) is its own code")


def tokenizer_of(source: Path, target: Path) -> Any:
    """Load the tokenizer and write it as the library has built it."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(source, trust_remote_code=False)
    if type(tokenizer).__name__ == "SiglipTokenizer" and (source / "tokenizer.json").exists():
        # The library has only a slow class, which removes three more signs than the published file.
        spec = json.loads((source / "tokenizer.json").read_bytes())
        signs = {"type": "Replace", "pattern": {"Regex": "[/<>]"}, "content": ""}
        spec["normalizer"] = {"type": "Sequence", "normalizers": [signs, spec["normalizer"]]}
        write(target / "tokenizer.json", spec)
        return tokenizer
    if not hasattr(tokenizer, "backend_tokenizer"):
        raise Refusal(f"its tokenizer {type(tokenizer).__name__} has no tokenizer.json form")
    tokenizer.backend_tokenizer.save(str(target / "tokenizer.json"))
    return tokenizer


def export_text(model: Any, tokenizer: Any, output: str, target: Path) -> None:
    """Export a model that takes tokens."""
    names = ["input_ids", "attention_mask"]
    names += ["token_type_ids"] if "token_type_ids" in tokenizer.model_input_names else []
    ids = torch.tensor([tokenizer("An example of some length.")["input_ids"]] * 2)
    inputs = dict(zip(names, (ids, torch.ones_like(ids), torch.zeros_like(ids)), strict=False))
    model.config.use_cache = False
    export(model, lambda **x: [model(**x)[output]], inputs, lambda _: (0, 1), [output], target)


def text_encoder(source: Path, target: Path, probes: Mapping[str, Any]) -> list[Check]:
    """Convert a model that sentence-transformers embeds texts with."""
    from sentence_transformers import SentenceTransformer

    config = transformers.AutoConfig.from_pretrained(source, trust_remote_code=False)
    if hasattr(config, "vision_config"):
        return text_tower(source, target, probes)
    auto = transformers.AutoModel
    model = load(
        transformers.AutoModelForTextEncoding if config.is_encoder_decoder else auto, source
    )
    if not probes.get("record_only"):
        export_text(model, tokenizer_of(source, target), "last_hidden_state", target)
    del model
    library = SentenceTransformer(str(source), device="cpu", model_kwargs={"dtype": torch.float32})
    check: Check = {"task": "embed", "probes": "texts"}
    if not (source / "modules.json").exists():
        # Its pooling is the library's assumption; the task warns about that.
        write(target / "1_Pooling/config.json", library[1].get_config_dict())
        kinds = (("", "Transformer"), ("1_Pooling", "Pooling"))
        modules = [{"path": path, "type": f"sentence_transformers.models.{k}"} for path, k in kinds]
        write(target / "modules.json", modules)
        # The tasks honour this limit, which the library reads only with modules.json.
        if (stated := source / "sentence_bert_config.json").exists():
            limit = json.loads(stated.read_bytes()).get("max_seq_length")
            library.max_seq_length = limit or library.max_seq_length
        if probes.get("record_only"):  # a published file has no such settings
            pooling = library[1].get_config_dict()["pooling_mode"].removesuffix("token")
            check["options"] = {"pooling": pooling, "normalize": False}
    library.max_seq_length = min(library.max_seq_length, probes["longest"])
    vectors = library.encode(list(probes["texts"].values()), batch_size=1)
    return [check | {"values": vectors.tolist()}]


def text_tower(source: Path, target: Path, probes: Mapping[str, Any]) -> list[Check]:
    """Convert the text encoder of CLIP or SigLIP.

    SigLIP was trained on lower case, padded to its full length, and reads the last position.
    """
    model = load(transformers.AutoModel, source)
    length = model.config.text_config.max_position_embeddings
    is_siglip = model.config.model_type == "siglip"
    tokenizer = tokenizer_of(source, target)
    lower = is_siglip and bool(tokenizer.init_kwargs.get("do_lower_case", True))
    masks = "attention_mask" in tokenizer.model_input_names
    options = {"padding": "max_length" if is_siglip else False, "padding_side": "right"}
    options |= {"truncation": True, "max_length": length, "return_tensors": "pt"}
    rows = [tokenizer(one.lower() if lower else one, **options) for one in probes["texts"].values()]
    values = [model.get_text_features(**row).pooler_output[0].tolist() for row in rows]

    def call(input_ids: Any, attention_mask: Any) -> list[Any]:
        ids = torch.where(attention_mask > 0, input_ids, tokenizer.pad_token_id)
        mask = attention_mask if masks else None
        return [model.get_text_features(input_ids=ids, attention_mask=mask).pooler_output]

    if not probes.get("record_only"):
        ids = rows[0]["input_ids"].repeat(2, 1)
        inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids)}
        export(
            model, call, inputs, lambda _: (0,) if is_siglip else (0, 1), ["text_embeds"], target
        )
        model.config.text_config.to_json_file(target / "config.json", use_diff=False)
        settings = {"max_seq_length": length, "do_lower_case": lower}
        write(target / "sentence_bert_config.json", settings)
    return [{"task": "embed", "probes": "texts", "values": values}]


def reranker(source: Path, target: Path, probes: Mapping[str, Any]) -> list[Check]:
    """Convert a language model that scores a pair by the logits of two answers, like yes and no."""
    checks = pair_scores(source, probes)
    if probes.get("record_only"):
        return checks
    folder = json.loads((source / "modules.json").read_bytes())[1]["path"]
    stated = json.loads((source / folder / "config.json").read_bytes())
    tokens = [n for n in (stated["true_token_id"], stated.get("false_token_id")) if n is not None]
    model = load(transformers.AutoModelForCausalLM, source)
    head = model.get_output_embeddings()
    for name, weight in list(head.named_parameters()):
        setattr(head, name, torch.nn.Parameter(weight[tokens]))

    def call(input_ids: Any, attention_mask: Any) -> list[Any]:
        logits = model(input_ids=input_ids, attention_mask=attention_mask, use_cache=False).logits
        scores = logits[..., 0] - logits[..., 1] if tokens[1:] else logits[..., 0]
        return [scores.gather(1, attention_mask.sum(1, keepdim=True) - 1)]

    ids = torch.tensor(
        [tokenizer_of(source, target)("An example of some length.")["input_ids"]] * 2
    )
    inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids)}
    export(model, call, inputs, lambda _: (0, 1), ["logit_score"], target)
    config = json.loads((source / "config.json").read_bytes())
    write(target / "config.json", config | {"id2label": {"0": "score"}})
    return checks


def pair_scores(source: Path, probes: Mapping[str, Any]) -> list[Check]:
    """Record the scores of sentence-transformers."""
    from sentence_transformers import CrossEncoder

    library = CrossEncoder(str(source), device="cpu", model_kwargs={"dtype": torch.float32})
    library.max_seq_length = min(library.max_seq_length, probes["longest"])
    scores = library.predict([tuple(one) for one in probes["pairs"].values()], batch_size=1)
    return [{"task": "rerank", "probes": "pairs", "values": scores[:, None].tolist()}]


def text_classifier(source: Path, target: Path, probes: Mapping[str, Any]) -> list[Check]:
    """Convert a model that labels a text or scores a pair."""
    state_padding(source, target)
    model = load(transformers.AutoModelForSequenceClassification, source)
    tokenizer = tokenizer_of(source, target)
    pairs = [tuple(one) for one in probes["pairs"].values()]
    if model.config.num_labels == 1:
        checks = pair_scores(source, probes)
    else:
        positions = getattr(model.config, "max_position_embeddings", probes["longest"])
        limit = min(tokenizer.model_max_length, positions, probes["longest"])
        pipeline = transformers.pipeline("text-classification", model, tokenizer=tokenizer)
        rows = {"pairs": [{"text": first, "text_pair": second} for first, second in pairs]}
        if not is_cross_encoder(source, model.config):
            rows["texts"] = list(probes["texts"].values())
        options = {"top_k": None, "truncation": True, "max_length": limit}
        checks = [
            {"task": "classify", "probes": name, "labels": labels(pipeline(given, **options))}
            for name, given in rows.items()
        ]
    if not probes.get("record_only"):
        export_text(model, tokenizer, "logits", target)
    return checks


def token_classifier(source: Path, target: Path, probes: Mapping[str, Any]) -> list[Check]:
    """Convert a model that labels each token. The logits of each probe's first window count."""
    model = load(transformers.AutoModelForTokenClassification, source)
    tokenizer = tokenizer_of(source, target)
    tokenizer.truncation_side = "right"
    # RoBERTa's first two positions are reserved.
    positions = getattr(model.config, "max_position_embeddings", probes["longest"]) - 2
    limit = min(tokenizer.model_max_length, positions, probes["longest"])
    options = {"truncation": True, "max_length": limit, "return_tensors": "pt"}
    rows = (tokenizer(text, **options) for text in probes["texts"].values())
    values = [model(**row).logits.flatten().tolist() for row in rows]
    if not probes.get("record_only"):
        export_text(model, tokenizer, "logits", target)
    check = {"task": "entities", "probes": "texts", "options": {"max_tokens": limit}}
    return [check | {"values": values}]


def state_padding(source: Path, target: Path) -> None:
    """Name the padding token of a classifier on a decoder, which reads the token before it.

    peft never saves it. Training scripts take the tokenizer's own, or else its end token.
    """
    config = transformers.AutoConfig.from_pretrained(source, trust_remote_code=False)
    if getattr(config.get_text_config(), "pad_token_id", None) is not None:
        return
    tokenizer = transformers.AutoTokenizer.from_pretrained(source, trust_remote_code=False)
    if (token := tokenizer.pad_token or tokenizer.eos_token) is None:
        return
    added = {"pad_token_id": tokenizer.convert_tokens_to_ids(token)}, {"pad_token": token}
    for folder in (source, target):
        for name, values in zip(("config.json", "tokenizer_config.json"), added, strict=True):
            stated = json.loads((folder / name).read_bytes()) if (folder / name).exists() else {}
            stated.get("text_config", stated).update(values)
            write(folder / name, stated)


def is_cross_encoder(source: Path, config: Any) -> bool:
    """Whether the model says that it takes only pairs."""
    marks = ("sentence_transformers", "sbert_ce_default_activation_function")
    return (source / "modules.json").exists() or any(hasattr(config, mark) for mark in marks)


def labels(found: Any) -> list[list[tuple[str, float]]]:
    """Return the labels of a pipeline's results, each with its probability."""
    return [[(one["label"], one["score"]) for one in row] for row in found]


def picture_model(source: Path, target: Path, probes: Mapping[str, Any], head: bool) -> list[Check]:
    """Convert a picture classifier, or without ``head`` the encoder below it."""
    from PIL import Image

    pictures = [Image.open(path).convert("RGB") for path in probes["pictures"].values()]
    config = json.loads((source / "config.json").read_bytes())
    if "architecture" in config:
        model, call, steps, names = timm_model(source, target, head)
        if probes.get("record_only") and not config.get("label_names"):
            names = list(map(str, range(len(names))))  # only a conversion gets ImageNet's names
    else:
        auto = transformers.AutoModelForImageClassification if head else transformers.AutoModel
        model = load(auto, source)
        processor = transformers.AutoImageProcessor.from_pretrained(
            source, backend="pil", trust_remote_code=False
        )
        names = [model.config.id2label[number] for number in range(model.config.num_labels)]

        def steps(picture: Any) -> Any:
            return processor(picture, return_tensors="pt")["pixel_values"][0]

        def call(pixel_values: Any) -> Any:
            found = getattr(model, "get_image_features", model)(pixel_values=pixel_values)
            if head:
                return found.logits
            if getattr(found, "pooler_output", None) is not None:
                return found.pooler_output.flatten(1)
            if not hasattr(getattr(model, "embeddings", None), "cls_token"):
                raise Refusal("it has neither a pooled output nor a class token")
            return found.last_hidden_state[:, 0]

    pixels = [steps(picture) for picture in pictures]
    values = torch.cat([call(pixel_values=one[None]) for one in pixels])
    freeze_positions(model, lambda: call(pixel_values=pixels[0][None]))
    output, inputs = "logits" if head else "image_embeds", {"pixel_values": torch.stack(pixels[:2])}
    if not probes.get("record_only"):
        export(model, lambda **x: [call(**x)], inputs, lambda _: (0,), [output], target)
    if not head:
        return [{"task": "embed", "probes": "pictures", "values": values.tolist()}]
    independent = len(names) == 1 or config.get("problem_type") == "multi_label_classification"
    scores = (values.sigmoid() if independent else values.softmax(1)).tolist()
    found = [list(zip(names, row, strict=True)) for row in scores]
    return [{"task": "classify", "probes": "pictures", "labels": found}]


def freeze_positions(model: Any, run: Callable[[], object]) -> None:
    """Scale the position embeddings once: all pictures have one size, and onnxruntime cannot."""
    embeddings = getattr(model, "base_model", model)._modules.get("embeddings")
    if scale := getattr(embeddings, "interpolate_pos_encoding", None):

        def once(*arguments: Any) -> Any:
            scaled = scale(*arguments)
            embeddings.interpolate_pos_encoding = lambda *_: scaled
            return scaled

        embeddings.interpolate_pos_encoding = once
        run()


def timm_model(source: Path, target: Path, head: bool) -> tuple[Any, Any, Any, list[str]]:
    """Return a timm model, its call, its preprocessing and its labels, and write those."""
    import timm

    model = timm.create_model(f"local-dir:{source}", pretrained=True, exportable=True).eval()
    settings = timm.data.resolve_model_data_config(model)
    names = model.pretrained_cfg.get("label_names")
    if isinstance(names, dict):
        names = [names[str(number)] for number in range(len(names))]
    if not names and (subset := timm.data.infer_imagenet_subset(model)):
        info = timm.data.ImageNetInfo(subset)
        names = [info.index_to_description(number) for number in range(info.num_classes())]
    config = json.loads((source / "config.json").read_bytes())
    write(target / "config.json", config | {"pretrained_cfg": settings, "label_names": names})

    def call(pixel_values: Any) -> Any:
        return model.forward_head(model.forward_features(pixel_values), pre_logits=not head)

    names = names or [str(number) for number in range(model.num_classes)]
    return model, call, timm.data.create_transform(**settings), names


def write(path: Path, content: object) -> None:
    """Write a JSON file."""
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(content, indent=2), "utf-8")


def main(kind: str, source: Path, target: Path, probes: Path) -> None:
    """Convert the model in ``source``, which is of the given ``kind``."""
    given = json.loads(probes.read_bytes())
    if kind.startswith("picture"):
        checks = picture_model(source, target, given, head=kind == "picture classifier")
    else:
        convert = {
            "text encoder": text_encoder,
            "text classifier": text_classifier,
            "token classifier": token_classifier,
            "reranker": reranker,
        }
        checks = convert[kind](source, target, given)
    write(probes.with_name("checks.json"), checks)


def run(script: Callable[..., None]) -> None:
    """Call ``script`` with the command line's arguments, and end with its error in one line."""

    def refuse(*_: object, **__: object) -> None:
        raise Refusal("it needs a pickle, and loading one can run any code")

    torch.load = refuse
    torch.set_grad_enabled(False)
    try:
        import torchvision  # noqa: F401
    except RuntimeError:
        # PyPI's torchvision has operators only for the CUDA build of torch. None is used here.
        for name in ("nms", "qnms"):
            schema = "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor"
            torch.library.define(f"torchvision::{name}", schema)
    try:
        check_classes(Path(sys.argv[2]))
        script(sys.argv[1], *map(Path, sys.argv[2:]))
    except Exception as error:
        traceback.print_exc()
        name = "" if isinstance(error, Refusal) else f"{type(error).__name__}: "
        sys.exit(name + " ".join(str(error).split())[:300])


if __name__ == "__main__":
    run(main)
