"""Save tiny encoder-decoder models with random weights, and record transformers' answers.

``python library.py FOLDER`` runs in the converter's environment.
"""

import io
import json
import sys
from pathlib import Path

import sentencepiece
import torch
import transformers
from tokenizers import ByteLevelBPETokenizer

TEXTS = [
    "the river rose",
    "a",
    "Größe café 今天 near  the old mill.",
    "the mill froze on day 7 " * 3,
]
TEXTS += ["the river rose near the mill", "the river froze"]
ENGLISH = ["On day 7 the river rose, froze and dried up near the old mill."]
GERMAN = ["Am Tag 7 stieg der Fluß an der alten Mühle, fror und trocknete aus."]
T5 = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 2, "num_decoder_layers": 2}
T5 |= {"num_heads": 2, "relative_attention_num_buckets": 8, "relative_attention_max_distance": 12}
T5 |= {"decoder_start_token_id": 0}
BART = {"d_model": 16, "encoder_layers": 2, "decoder_layers": 2, "max_position_embeddings": 96}
BART |= {"encoder_attention_heads": 4, "decoder_attention_heads": 2}
BART |= {"encoder_ffn_dim": 16, "decoder_ffn_dim": 16, "scale_embedding": True}


def pieces(text):
    written = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(text * 9), model_writer=written, vocab_size=60, minloglevel=2,
        hard_vocab_limit=False, normalization_rule_name="identity",
    )  # fmt: skip
    model = sentencepiece.SentencePieceProcessor(model_proto=written.getvalue())
    scores = [(model.id_to_piece(n), model.get_score(n)) for n in range(3, len(model))]
    return written.getvalue(), scores


def t5_tokenizer():
    vocabulary = [("<pad>", 0), ("</s>", 0), ("<unk>", 0), *pieces(ENGLISH)[1]]
    return transformers.T5Tokenizer(vocabulary, extra_ids=0, model_max_length=96)


def bart_tokenizer():
    trained, special = ByteLevelBPETokenizer(), ["<s>", "<pad>", "</s>", "<unk>", "<mask>"]
    trained.train_from_iterator(ENGLISH * 3, 300, special_tokens=special, show_progress=False)
    model = json.loads(trained.to_str())["model"]
    return transformers.BartTokenizer(model["vocab"], list(map(tuple, model["merges"])))


def nllb_tokenizer():
    names = ["<s>", "<pad>", "</s>", "<unk>", "▁", *sorted({*ENGLISH[0]} - {" "})]
    codes = ["deu_Latn", "eng_Latn", "fra_Latn"]
    vocabulary = {name: number for number, name in enumerate(names + codes)}
    return transformers.NllbTokenizer(vocabulary, [], extra_special_tokens=codes)


def marian_tokenizer(folder):
    names = ["</s>", "<unk>", ">>deu<<", ">>nld<<"]
    for name, text in ("source", ENGLISH), ("target", GERMAN):
        model, scores = pieces(text)
        (folder / f"{name}.spm").write_bytes(model)
        names += [piece for piece, _ in scores if piece not in names]
    numbers = {name: number for number, name in enumerate([*names, "<pad>"])}
    (folder / "vocab.json").write_text(json.dumps(numbers))
    files = (str(folder / name) for name in ("source.spm", "target.spm", "vocab.json"))
    return transformers.MarianTokenizer(*files, model_max_length=96)


def family(name, folder):
    """Return a tokenizer, a type of model, its sizes, and its generation settings."""
    if name == "bart":
        rules = {"forced_bos_token_id": 0, "forced_eos_token_id": 2, "no_repeat_ngram_size": 2}
        return bart_tokenizer(), name, BART, rules | {"min_length": 7, "num_beams": 4}
    if name == "nllb":
        return nllb_tokenizer(), "m2m_100", BART, {}
    if name == "marian":
        tokenizer = marian_tokenizer(folder)
        pad = tokenizer.pad_token_id
        ids = {"pad_token_id": pad, "decoder_start_token_id": pad, "activation_function": "swish"}
        return tokenizer, name, BART | ids, {"bad_words_ids": [[pad]], "forced_eos_token_id": 0}
    return t5_tokenizer(), name, T5, {}


def save(name, folder):
    folder.mkdir()
    tokenizer, kind, sizes, rules = family(name, folder)
    config = transformers.AutoConfig.for_model(kind, vocab_size=len(tokenizer), **sizes)
    model = transformers.AutoModelForSeq2SeqLM.from_config(config).eval().requires_grad_(False)
    for key, weight in model.named_parameters():
        if name != "marian" or "embed_positions" not in key:
            # With small layers, a model would repeat its last token whatever the source is.
            spread = 0.2 if "shared" in key else 0.5 if "positions" in key else 0.45
            spread *= 4 if key.endswith((".o.weight", ".wo.weight")) else 1
            weight.add_(torch.randn_like(weight) * (spread if weight.ndim > 1 else 0.05))
    if name in ("bart", "marian"):  # so that each rule matters
        model.final_logits_bias[0, [config.eos_token_id, config.pad_token_id]] = 1.0
    model.generation_config.update(max_length=24, **rules)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def answers(name, folder):
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained(folder)
    tokenizer, options, more = transformers.AutoTokenizer.from_pretrained(folder), {}, {}
    if name == "marian":
        options = {"target_language": "nld"}
    if name == "nllb":
        options = {"source_language": "deu_Latn", "target_language": "fra_Latn"}
        tokenizer.src_lang = "deu_Latn"
        more = {"forced_bos_token_id": tokenizer.convert_tokens_to_ids("fra_Latn")}
    rows = []
    for text in TEXTS:
        given = tokenizer((">>nld<< " if name == "marian" else "") + text, return_tensors="pt")
        found = model.generate(
            **given, num_beams=1, output_logits=True, return_dict_in_generate=True, **more
        )
        tokens, logits = found.sequences[0].tolist(), torch.cat(found.logits)
        second = logits[:, logits.shape[1] // 4 : logits.shape[1] // 2].amax(1)
        sketch = (second - logits[range(len(logits)), tokens[1:]]).tolist()
        answer = tokenizer.decode(tokens, skip_special_tokens=True)
        rows.append({"text": text, "tokens": tokens, "answer": answer, "sketch": sketch})
    return {"options": options, "rows": rows}


if __name__ == "__main__":
    found = {}
    for name in ("t5", "mt5", "bart", "marian", "nllb"):
        torch.manual_seed(1)
        save(name, Path(sys.argv[1], name))
        found[name] = answers(name, Path(sys.argv[1], name))
    Path(sys.argv[1], "answers.json").write_text(json.dumps(found))
