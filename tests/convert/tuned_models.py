"""Write tiny adapters, two-tower models and rerankers, and ask their own libraries.

``python tuned_models.py FUNCTION PEFT_FOLDER`` runs in the converter's environment. It reads
``rows.json`` and writes ``expected.json``.
"""

from __future__ import annotations

import json
import shutil
import sys
from importlib import import_module
from pathlib import Path

sys.path += [sys.argv[2], str(Path(__file__).parents[2] / "p2pfleet" / "convert")]
import_module("library")  # makes torchvision importable
torch, transformers, sentence, tokenizers, peft, storage, merger = map(import_module, (
    "torch", "transformers", "sentence_transformers", "tokenizers", "peft", "safetensors.torch",
    "merger",
))  # fmt: skip

SMALL = {
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}
TEXT = SMALL | {"vocab_size": 264, "pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 1}
DECODER = TEXT | {"num_key_value_heads": 1, "head_dim": 16, "tie_word_embeddings": True}
VISION = SMALL | {"image_size": 224, "patch_size": 56}
QWEN, BERT = ("Qwen3ForCausalLM", DECODER), ("BertForMaskedLM", TEXT)
GEMMA = (
    "Gemma3ForConditionalGeneration",
    {"text_config": DECODER, "vision_config": VISION, "mm_tokens_per_image": 4},
)
HYBRID = "Qwen3_5ForConditionalGeneration", {
    "text_config": DECODER | {"layer_types": ["linear_attention", "full_attention"]},
    "vision_config": {"depth": 1, "hidden_size": 32, "out_hidden_size": 32, "num_heads": 2},
    "tie_word_embeddings": True,
}  # fmt: skip
WHISPER = "WhisperForConditionalGeneration", {"d_model": 24, "max_source_positions": 8}
ENDS = ["embed_tokens", "lm_head"]
ADAPTERS = {
    "plain": (QWEN, {}),
    "small update": (QWEN, {"lora_alpha": 0.02}),
    "dora": (QWEN, {"use_dora": True}),
    "pissa": (QWEN, {"init_lora_weights": "pissa"}),
    "olora": (QWEN, {"init_lora_weights": "olora"}),
    "patterns": (QWEN, {"use_rslora": True, "rank_pattern": {"q_proj": 2},
                        "alpha_pattern": {"^model.layers.1.mlp.up_proj": 30}}),
    "tied head": (QWEN, {"target_modules": ["lm_head"]}),
    "tied embedding": (QWEN, {"target_modules": ["embed_tokens"]}),
    "kept tied": (QWEN, {"target_modules": ["embed_tokens"], "ensure_weight_tying": True}),
    "saved embedding": (QWEN, {"modules_to_save": ENDS[:1]}),
    "saved and tied": (QWEN, {"modules_to_save": ENDS[:1], "ensure_weight_tying": True}),
    "new tokens": (QWEN, {"modules_to_save": ENDS, "tokens": 272}),
    "resized, head saved": (QWEN, {"modules_to_save": ENDS[1:], "tokens": 272}),
    "resized only": (QWEN, {"tokens": 272}),
    "gpt2": (("GPT2LMHeadModel", TEXT), {"bias": "all", "lora_bias": True}),
    "multimodal": (GEMMA, {"target_modules": ["q_proj", "v_proj", "embed_tokens"]}),
    "earlier names": (GEMMA, {"renamed": ("model.language_model.", "language_model.model.")}),
    "text model": (HYBRID, {"as": "Qwen3_5ForCausalLM"}),
    "encoder": (BERT, {"as": "BertModel", "target_modules": ["query", "value"]}),
    "classifier": (("BertModel", TEXT),
                   {"as": "BertForSequenceClassification", "task_type": "SEQ_CLS"}),
    "decoder classifier": (QWEN, {"as": "Qwen3ForSequenceClassification", "task_type": "SEQ_CLS"}),
    "pictures": (("ViTModel", SMALL | {"image_size": 32}), {"as": "ViTForImageClassification",
                 "modules_to_save": ["classifier"], "target_modules": ["v_proj", "projection"]}),
    "whisper": (WHISPER, {"target_modules": ["q_proj", "v_proj"]}),
}  # fmt: skip
LAYER = "base_model.model.model.layers.0.mlp.up_proj"
DAMAGE = {
    "fits no layer": lambda all_: {k.replace("layers.1", "layers.7"): v for k, v in all_.items()},
    "does not use": lambda all_: all_ | {f"{LAYER}.lora_magnitude_vector": torch.ones(48)},
    "lacks": lambda all_: {k: v for k, v in all_.items() if k != f"{LAYER}.lora_B.weight"},
    "up_proj has another shape": lambda all_: all_ | {f"{LAYER}.lora_B.weight": torch.ones(9, 4)},
    "weight has another shape": lambda all_: all_ | {"model.norm.weight": torch.ones(9)},
    "not finite": lambda all_: {k: v * torch.nan for k, v in all_.items()},
    "no tensors": lambda _: {},
}
BYTES = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
# The roles and the layout are those of Qwen3-Reranker.
TEMPLATE = (
    "{% macro of(role) %}{{ messages | selectattr('role', 'eq', role) "
    "| map(attribute='content') | first }}{% endmacro %}"
    "<|im_start|>user\n<Instruct>: {{ of('system') }}\n<Query>: {{ of('query') }}\n"
    "<Document>: {{ of('document') }}<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n\n"
    "{% if add_generation_prompt %}a second turn{% endif %}"
)


def save(folder, architecture, settings):
    """Write a random model in bfloat16, with a tokenizer of bytes."""
    torch.manual_seed(0)
    kind = getattr(transformers, architecture)
    model = kind(kind.config_class(**settings))
    for weight in model.parameters():
        weight.add_(torch.randn_like(weight) * 0.15)
    model.to(torch.bfloat16).save_pretrained(folder, max_shard_size="1MB")
    pieces = ["<|endoftext|>", "<|im_end|>", "<|im_start|>", "yes", "no", *BYTES]
    vocabulary = {one: at for at, one in enumerate(pieces)}
    if "ViT" not in architecture:
        tokenizer = transformers.Qwen2Tokenizer(vocabulary, [], extra_special_tokens=pieces[1:3])
        tokenizer.save_pretrained(folder)


def outputs(model):
    torch.manual_seed(0)
    ids = torch.randint(2, 264, (1, 9))
    inputs = {
        "vit": {"pixel_values": torch.randn(1, 3, 32, 32)},
        "whisper": {"input_features": torch.randn(1, 80, 16), "decoder_input_ids": ids},
    }
    return model.eval()(**inputs.get(model.config.model_type, {"input_ids": ids}))[0]


def train(name, base, options):
    """Write an adapter with random values. Return its class, and the model in peft."""
    options = {"r": 4, "target_modules": "all-linear"} | options
    save(folder := Path(f"base of {name}").absolute(), *base)
    kind, renamed = getattr(transformers, options.pop("as", base[0])), options.pop("renamed", None)
    model = kind.from_pretrained(folder, dtype=torch.float32, num_labels=3)
    if tokens := options.pop("tokens", None):
        model.resize_token_embeddings(tokens)
    model = peft.get_peft_model(model, peft.LoraConfig(**options))
    for weight in model.parameters():
        weight.add_(torch.randn_like(weight) * 0.1 * weight.requires_grad)
    model.save_pretrained(name)
    if renamed:
        edit(name, lambda all_: {key.replace(*renamed): one for key, one in all_.items()})
    return kind, model.eval()


def edit(folder, change):
    path = Path(folder, "adapter_model.safetensors")
    path.write_bytes(storage.save(change(storage.load(path.read_bytes()))))


def merged(name, base, architecture):
    unmerged = shutil.copytree(base, Path(f"unmerged {name}"))
    shutil.copytree(name, unmerged, dirs_exist_ok=True)
    options = json.loads((file := unmerged / "adapter_config.json").read_bytes())
    file.write_text(json.dumps({key: options[key] for key in ROWS["options"] if options[key]}))
    (source := Path(f"merged {name}")).mkdir()
    shutil.copy(unmerged / "config.json", source)
    merger.main(architecture, source, unmerged)
    return source


def answer(model, folder):
    """Give the adapter a tokenizer and a chat template of its own, and answer with them."""
    pieces = ["<pad>", "<end>", *map(chr, [*range(32, 127), *range(0x400, 0x400 + 167)])]
    backend = tokenizers.Tokenizer(tokenizers.models.BPE({p: n for n, p in enumerate(pieces)}, []))
    backend.decoder = tokenizers.decoders.Fuse()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token=pieces[1])
    tokenizer.chat_template = "Asked: {{ messages[0].content }} Answer:"
    tokenizer.save_pretrained(folder)
    given = tokenizer(f"Asked: {ROWS['text']} Answer:", return_tensors="pt")
    ids = model.generate(**given, max_new_tokens=12, do_sample=False)[0]
    return tokenizer.decode(ids[given.input_ids.shape[1] :], skip_special_tokens=True).strip()


def adapters():
    """Compare each merge with the unmerged model, and record answers for the tasks."""
    found, merger.SHARD_BYTES = {"distances": {}, "refusals": {}}, 20_000
    for name, (base, options) in ADAPTERS.items():
        kind, model = train(name, base, options)
        source = merged(name, f"base of {name}", base[0] if base == HYBRID else kind.__name__)
        ours, theirs = outputs(kind.from_pretrained(source, dtype=torch.float32)), outputs(model)
        found["distances"][name] = float((ours - theirs).norm() / theirs.norm())
        if name == "decoder classifier":
            tokenizer = transformers.AutoTokenizer.from_pretrained(f"base of {name}")
            given = tokenizer(ROWS["text"], return_tensors="pt")
            found[name] = model(**given).logits.softmax(1).tolist()
        elif name == "multimodal":
            found[name] = answer(model, name)
            with model.disable_adapter():
                found["its base"] = answer(model, name)
    for name, change in DAMAGE.items():
        edit(shutil.copytree("plain", name), change)
        try:
            found["refusals"][name] = str(merged(name, "base of plain", QWEN[0]).exists())
        except merger.exporter.Refusal as refusal:
            found["refusals"][name] = str(refusal)
    return found


def sentence_adapter():
    torch.manual_seed(0)
    model = sentence.SentenceTransformer(ROWS["model"])
    base = model.encode(ROWS["texts"]).tolist()
    model.add_adapter(peft.LoraConfig(task_type="FEATURE_EXTRACTION", init_lora_weights=False))
    model.save("tuned", create_model_card=False)
    return base, model.encode(ROWS["texts"]).tolist()


def whisper_adapter():
    """Return the unmerged model's transcripts without and with an adapter."""
    torch.manual_seed(0)
    model = transformers.WhisperForConditionalGeneration.from_pretrained(ROWS["model"])
    processor = transformers.AutoProcessor.from_pretrained(ROWS["model"])
    given = processor(ROWS["samples"], sampling_rate=16_000, return_tensors="pt")
    options = {"target_modules": ["q_proj", "v_proj"], "lora_alpha": 2, "init_lora_weights": False}

    def text():
        ids = model.generate(**given, language="en", return_timestamps=True)[0]
        return processor.decode(ids, skip_special_tokens=True)

    base = text()
    peft.get_peft_model(model, peft.LoraConfig(**options)).eval().save_pretrained("tuned")
    return base, text()


def clip():
    """Write CLIP as sentence-transformers publishes it, with OpenAI's wrong eos_token_id."""
    pieces = [*BYTES, *(f"{one}</w>" for one in BYTES), "<|startoftext|>", "<|endoftext|>"]
    text = SMALL | {"vocab_size": len(pieces), "eos_token_id": 2, "pad_token_id": 1}
    save(folder := "clip/0_CLIPModel", "CLIPModel", {"text_config": text, "vision_config": VISION})
    vocabulary = {one: at for at, one in enumerate(pieces)}
    tokenizer = transformers.CLIPTokenizer(vocabulary, [], model_max_length=77)
    transformers.CLIPProcessor(transformers.CLIPImageProcessor(), tokenizer).save_pretrained(folder)
    module = {"name": "0", "path": "0_CLIPModel", "type": "sentence_transformers.models.CLIPModel"}
    Path("clip/modules.json").write_text(json.dumps([module]))
    model = sentence.SentenceTransformer("clip").float()
    pictures = list(map(import_module("PIL.Image").open, ROWS["pictures"]))
    return model.encode(ROWS["texts"]).tolist(), model.encode(pictures).tolist()


def siglip():
    """Follow the instructions in transformers' manual."""
    model = transformers.AutoModel.from_pretrained(ROWS["model"])
    pictures = list(map(import_module("PIL.Image").open, ROWS["pictures"]))
    options = {
        "padding": "max_length",
        "max_length": 64,
        "truncation": True,
        "return_tensors": "pt",
    }
    processor = transformers.AutoProcessor.from_pretrained(ROWS["model"])
    found = model(**processor(pictures, [one.lower() for one in ROWS["texts"]], **options))
    return [
        one.pooler_output.tolist() for one in (found.text_model_output, found.vision_model_output)
    ]


def picture_labels():
    """Return the probabilities of the labels for each picture, and the sigmoids of their logits."""
    if ROWS["model"] == "clip":
        clip()
    name = "clip/0_CLIPModel" if ROWS["model"] == "clip" else ROWS["model"]
    model = transformers.AutoModel.from_pretrained(name, dtype=torch.float32)
    pictures = list(map(import_module("PIL.Image").open, ROWS["pictures"]))
    texts = [f"this is a photo of {one}." for one in ROWS["texts"]]
    padding = {"padding": True} if "clip" in name else {"padding": "max_length", "max_length": 64}
    processor = transformers.AutoProcessor.from_pretrained(name)
    logits = model(**processor(pictures, texts, return_tensors="pt", **padding)).logits_per_image
    return logits.softmax(1).tolist(), logits.sigmoid().tolist()


def new_head():
    """Adapt a classifier on a decoder, without a padding token, and return its logits."""
    labels = {"id2label": {0: "negative", 1: "neutral", 2: "positive"}, "pad_token_id": None}
    save("base", "Qwen3ForSequenceClassification", DECODER | labels)
    base = transformers.AutoModelForSequenceClassification.from_pretrained("base").float()
    config = peft.LoraConfig(task_type="SEQ_CLS", init_lora_weights=False)
    (model := peft.get_peft_model(base, config).eval()).save_pretrained("stance")
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    return [
        model(**tokenizer(one, return_tensors="pt")).logits[0].tolist() for one in ROWS["texts"]
    ]


def seeing():
    """Write a Qwen3.5 that sees, and return its greedy answer to each list of pictures."""
    names = ["<|vision_start|>", "<|image_pad|>", "<|vision_end|>", "<|video_pad|>"]
    text = DECODER | {
        "layer_types": ["linear_attention", "full_attention"], "head_dim": 256, "hidden_size": 64,
        "tie_word_embeddings": False, "vocab_size": 272, "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
    }  # fmt: skip
    vision = {"depth": 2, "hidden_size": 32, "intermediate_size": 48, "num_heads": 2}
    keys = "vision_start_token_id", "image_token_id", "vision_end_token_id", "video_token_id"
    save("base", *QWEN)
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    tokenizer.add_tokens(names, special_tokens=True)
    settings = dict(zip(keys, tokenizer.convert_tokens_to_ids(names), strict=True))
    text["vocab_size"] = len(tokenizer)
    settings |= {"text_config": text, "vision_config": vision | {"out_hidden_size": 64}}
    save("qwen", HYBRID[0], settings)
    tokenizer.chat_template = (
        "{% for m in messages %}{{ m.role }}:{% if m.content is string %}{{ m.content }}{% else %}"
        "{% for p in m.content %}{{ p.text or '<|vision_start|><|image_pad|><|vision_end|>' }}"
        "{% endfor %}{% endif %}{% endfor %}answer:"
    )
    tokenizer.save_pretrained("qwen")
    images = {"image_processor_type": "Qwen2VLImageProcessorFast", "patch_size": 16}
    images |= {"size": {"shortest_edge": 65536, "longest_edge": 2**24}, "merge_size": 2}
    images |= {"processor_class": "Qwen3VLProcessor", "image_mean": [0.5] * 3}
    Path("qwen/preprocessor_config.json").write_text(json.dumps(images))
    processor = transformers.AutoProcessor.from_pretrained("qwen")
    processor.image_processor = transformers.AutoImageProcessor.from_pretrained(
        "qwen", backend="pil"
    )
    model, found = getattr(transformers, HYBRID[0]).from_pretrained("qwen", dtype=torch.float32), []
    for first, second in ROWS["pictures"]:
        parts = [{"type": "image"}, {"type": "text", "text": "or"}, {"type": "image"}]
        chat = tokenizer.apply_chat_template([{"role": "user", "content": parts}], tokenize=False)
        pictures = list(map(import_module("PIL.Image").open, (first, second)))
        given = processor(text=chat, images=pictures, return_tensors="pt")
        tokens = model.generate(**given, max_new_tokens=24, do_sample=False)
        found.append(tokens[0, given["input_ids"].shape[1] :].tolist())
    return found


def reranker():
    save("qwen", *QWEN)
    Path("qwen/chat_template.jinja").write_text(TEMPLATE)
    prompts = {"query": "Find answers", "code": "Find programs"}
    options = {"default_prompt_name": "query", "activation_fn": torch.nn.Identity()}
    sentence.CrossEncoder("qwen", prompts=prompts, **options).save(
        "reranker", create_model_card=False
    )
    settings = json.loads((file := Path("reranker/sentence_bert_config.json")).read_bytes())
    settings["modality_config"]["message"]["format"] = "flat"
    file.write_text(json.dumps(settings))
    model = sentence.CrossEncoder(
        "reranker", max_length=ROWS["limit"], model_kwargs={"dtype": torch.float32}
    )
    return [model.predict(ROWS["pairs"], prompt_name=name).tolist() for name in (None, "code")]


if __name__ == "__main__":
    torch.set_grad_enabled(False)
    ROWS = json.loads(Path("rows.json").read_bytes())
    Path("expected.json").write_text(json.dumps(globals()[sys.argv[1]]()))
