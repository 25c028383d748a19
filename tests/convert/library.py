"""Ask the models' own libraries, at their defaults. This runs in the converter's environment.

``python library.py FUNCTION MODEL`` reads ``rows.json`` and writes ``expected.json``.
"""

from __future__ import annotations

import json
import sys
from importlib import import_module
from pathlib import Path

import torch

try:
    import_module("torchvision")
except RuntimeError:  # see exporter.py
    for name in ("nms", "qnms"):
        torch.library.define(f"torchvision::{name}", "(Tensor a, Tensor b, float c) -> Tensor")
transformers, sentence = import_module("transformers"), import_module("sentence_transformers")


def sentences(model, rows):
    return sentence.SentenceTransformer(model).encode(rows).tolist()


def cross_encoder(model, rows):
    return sentence.CrossEncoder(model).predict([tuple(row) for row in rows]).tolist()


def zero_shot(model, rows):
    pipeline = transformers.pipeline("zero-shot-classification", model)
    found = pipeline(rows, ["sport", "politics", "science"])
    return [{"label": one["labels"][0], "score": one["scores"][0]} for one in found]


def text_labels(model, rows):
    return transformers.pipeline("text-classification", model)(rows, truncation=True)


def entities(model, rows):
    pipeline = transformers.pipeline("ner", model, aggregation_strategy="first", stride=128)
    keys = "start", "end", "entity_group"
    return [[[*map(one.get, keys), float(one["score"])] for one in row] for row in pipeline(rows)]


def build_and_tag(_, rows):
    """Save a tiny token classifier of each type, with a published tokenizer, and find entities."""
    found = {}
    for kind, (tokenizer, texts) in rows.items():
        torch.manual_seed(0)
        words = transformers.AutoTokenizer.from_pretrained(tokenizer)
        sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
        if kind == "deberta-v2":
            sizes |= {"relative_attention": True, "pos_att_type": ["p2c", "c2p"]}
            sizes |= {"position_buckets": 256, "position_biased_input": False}
        config = transformers.AutoConfig.for_model(
            kind, vocab_size=len(words), initializer_range=0.3, max_position_embeddings=514,
            id2label=dict(enumerate(["B-X", "I-X", "O", "Y"])), pad_token_id=words.pad_token_id,
            **sizes,
        )  # fmt: skip
        transformers.AutoModelForTokenClassification.from_config(config).save_pretrained(kind)
        words.save_pretrained(kind)
        found[kind] = entities(kind, texts)
    return found


def picture_labels(model, rows):
    """For a timm model, transformers calls timm and its preprocessing."""
    return [best for best, *_ in transformers.pipeline("image-classification", model)(rows)]


def picture_vectors(model, rows):
    pipeline = transformers.pipeline("image-feature-extraction", model, pool=True)
    return [one for (one,) in pipeline(rows)]


def greedy(model, rows):
    pipeline = transformers.pipeline("text-generation", model, dtype=torch.float32)
    if pipeline.tokenizer.chat_template:
        rows = [[{"role": "user", "content": row}] for row in rows]
    options = {"return_full_text": False, "clean_up_tokenization_spaces": False}
    found = [pipeline(row, do_sample=False, max_new_tokens=32, **options) for row in rows]
    return [one["generated_text"] for (one,) in found]


def translations(model, rows):
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    library = transformers.AutoModelForSeq2SeqLM.from_pretrained(model)
    limit = {} if (library.generation_config.max_length or 0) > 20 else {"max_new_tokens": 256}
    given = (tokenizer(row, return_tensors="pt") for row in rows)
    found = (library.generate(**one, num_beams=1, **limit)[0] for one in given)
    return [tokenizer.decode(one, skip_special_tokens=True) for one in found]


def build_and_embed(model, rows):
    """Save a tiny encoder with every setting that an export can lose, and embed with it."""
    torch.manual_seed(0)
    letters = [chr(code) for code in range(33, 127)]
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters, *(f"##{c}" for c in letters)]
    sizes = {"hidden_size": 16, "intermediate_size": 32, "initializer_range": 0.3}
    config = transformers.BertConfig(
        vocab_size=len(words), num_hidden_layers=1, num_attention_heads=2, **sizes
    )
    transformers.BertModel(config).save_pretrained("base")
    transformers.BertTokenizer({word: at for at, word in enumerate(words)}).save_pretrained("base")
    parts = import_module("sentence_transformers.sentence_transformer.modules")
    modules = [
        parts.Transformer("base", max_seq_length=40),
        parts.Pooling(16, ("max", "mean"), include_prompt=False),
        parts.Dense(32, 8),
    ]
    prompt = {"prompts": {"query": "query: "}, "default_prompt_name": "query"}
    sentence.SentenceTransformer(modules=modules, **prompt).save(model, create_model_card=False)
    return sentences(model, rows)


def build_and_answer(_, rows):
    """Give each folder's config.json random bfloat16 weights, and answer its prompts in float32."""
    answers, files = {}, import_module("safetensors.torch")
    for folder, (prompts, unused) in rows.items():
        torch.manual_seed(0)
        published = Path(folder, "config.json").read_bytes()
        config = transformers.AutoConfig.from_pretrained(folder)
        kind = getattr(transformers, config.architectures[0])
        model = kind._from_config(config)
        for name, weight in model.requires_grad_(False).named_parameters():
            # With the library's small weights, attention would ignore positions.
            spread = 1.5 / weight.shape[-1] ** 0.5 if weight.ndim > 1 else 0.2
            weight.add_(spread * torch.randn_like(weight))
            if "k_norm" in name and config.model_type in ("gemma3n", "gemma4"):
                weight.div_(8)  # nothing else scales their attention scores
            if "in_proj_qkv" in name:
                weight[:384].div_(10**4)  # queries and keys so small that an epsilon matters
        if text_tokens := getattr(config.get_text_config(), "vocab_size_per_layer_input", 0):
            model.lm_head.weight[text_tokens:] = 0  # those for pictures are never an answer
        model.bfloat16().save_pretrained(folder)
        Path(folder, "config.json").write_bytes(published)
        path = Path(folder, "model.safetensors")
        more = {name: torch.randn(shape).bfloat16() for name, shape in unused.items()}
        files.save_file(files.load(path.read_bytes()) | more, path, {"format": "pt"})
        model, answers[folder] = kind.from_pretrained(folder, dtype=torch.float32), []
        options = {"max_new_tokens": 12, "output_logits": True, "return_dict_in_generate": True}
        for prompt in prompts:
            ids = torch.tensor([prompt])
            found = model.generate(input_ids=ids, attention_mask=ids * 0 + 1, **options)
            tokens, logits = found.sequences[0, len(prompt) :], torch.cat(found.logits)
            answers[folder].append({"tokens": tokens.tolist(), "logits": logits.tolist()})
    return answers


if __name__ == "__main__":
    expected = globals()[sys.argv[1]](sys.argv[2], json.loads(Path("rows.json").read_bytes()))
    Path("expected.json").write_text(json.dumps(expected))
