"""Export an encoder-decoder model to ONNX, and record transformers' greedy answers to the probes.

This script is run like ``exporter.py``, in the converter's environment.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import tokenizers
import torch
import transformers
from tokenizers import normalizers

if TYPE_CHECKING:
    from p2pfleet.convert import exporter
    from p2pfleet.convert.language import seq2seq_graph
else:
    sys.path.append(str(Path(__file__).parents[1]))
    import exporter
    from language import seq2seq_graph

ANSWER_TOKENS, SKETCH_COLUMNS = 12, 4
SOURCE_TOKENIZER = "source_tokenizer.json"
_UNUSED_SCORE = -100.0


def write_marian_tokenizers(library: Any, target: Path) -> None:
    """Write Marian's two SentencePiece models, for which transformers has no tokenizer.json.

    Both languages' pieces are numbered by one vocabulary, which the target's tokenizer gets.
    """
    from sentencepiece.sentencepiece_model_pb2 import ModelProto

    if library.separate_vocabs:
        raise exporter.Refusal("it has separate vocabularies for its two languages")
    for name, file in zip((SOURCE_TOKENIZER, "tokenizer.json"), library.spm_files, strict=True):
        spm = ModelProto.FromString(Path(file).read_bytes())
        scores = {one.piece: one.score for one in spm.pieces if one.type == one.NORMAL}
        pieces = [library.unk_token, *scores]
        if name != SOURCE_TOKENIZER:
            pieces = [library.decoder[number] for number in range(len(library.decoder))]
        vocabulary = [(one, scores.get(one, _UNUSED_SCORE)) for one in pieces]
        made = tokenizers.Tokenizer(
            tokenizers.models.Unigram(vocabulary, pieces.index(library.unk_token))
        )
        table = spm.normalizer_spec.precompiled_charsmap
        steps: list[Any] = [normalizers.Precompiled(table)] if table else []
        steps += [normalizers.Replace(tokenizers.Regex(" {2,}"), " "), normalizers.Strip()]
        made.normalizer = normalizers.Sequence(steps)
        made.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace()
        made.decoder = tokenizers.decoders.Metaspace()
        made.add_special_tokens(library.all_special_tokens)
        codes = library.supported_language_codes
        made.add_tokens([tokenizers.AddedToken(one, normalized=False) for one in codes])
        end = library.eos_token, made.token_to_id(library.eos_token)
        made.post_processor = tokenizers.processors.TemplateProcessing(f"$A {end[0]}", None, [end])
        made.save(str(target / name))


def greedy(model: Any, source: list[int], forced: int | None) -> dict[str, Any]:
    """Return the answer to ``source`` with the model's supported rules, and its sketches."""
    stated = model.generation_config
    kept = ["decoder_start_token_id", "bos_token_id", "eos_token_id", "pad_token_id", "min_length"]
    kept += "min_new_tokens", "no_repeat_ngram_size"
    rules = {name: getattr(stated, name) for name in kept}
    rules["bad_words_ids"] = [one for one in stated.bad_words_ids or () if len(one) == 1] or None
    starts = 1 + (forced is not None)
    model.generation_config = transformers.GenerationConfig(**rules, forced_bos_token_id=forced)
    found = model.generate(
        torch.tensor([source]), max_length=starts + ANSWER_TOKENS, output_logits=True,
        return_dict_in_generate=True, use_cache=False,
    )  # fmt: skip
    model.generation_config = stated
    text, logits = found.sequences[0].tolist(), torch.cat(found.logits[starts - 1 :]).numpy()
    edges = np.arange(SKETCH_COLUMNS) * logits.shape[1] // SKETCH_COLUMNS
    chosen = logits[np.arange(len(logits)), text[starts:], None]
    sketch = np.maximum.reduceat(logits, edges, axis=1) - chosen
    answer = {"source": source, "prompt": text[:starts], "tokens": text[starts:]}
    return answer | {"sketch": sketch.tolist()}


def main(_kind: str, source: Path, target: Path, probes_file: Path) -> None:
    """Convert the model in ``source``."""
    probes = json.loads(probes_file.read_bytes())
    model = exporter.load(transformers.AutoModelForSeq2SeqLM, source, ("embed_positions.weight",))
    options: dict[str, Any] = {"max_tokens": ANSWER_TOKENS}
    forced, prefix = model.generation_config.forced_bos_token_id, ""
    if model.config.model_type == "marian":
        tokenizer = transformers.MarianTokenizer.from_pretrained(source)
        write_marian_tokenizers(tokenizer, target)
        if codes := tokenizer.supported_language_codes:
            options["target_language"], prefix = codes[0][2:-2], f"{codes[0]} "
    else:
        tokenizer = exporter.tokenizer_of(source, target)
    if type(tokenizer).__name__ == "NllbTokenizer":
        tokenizer.src_lang = options["source_language"] = "fra_Latn"
        options["target_language"] = "deu_Latn"
        forced = tokenizer.convert_tokens_to_ids("deu_Latn")
    elif hasattr(tokenizer, "src_lang"):  # it would translate from and into any language
        raise exporter.Refusal(f"the languages of its {type(tokenizer).__name__} are not supported")
    if not (source / "generation_config.json").exists():  # the library reads config.json instead
        exporter.write(target / "generation_config.json", model.generation_config.to_diff_dict())
    seq2seq_graph.write(model, target)
    stated = getattr(model.config, "max_position_embeddings", probes["longest"])
    texts = (tokenizer(prefix + text)["input_ids"] for text in probes["prompts"].values())
    most = min(stated, tokenizer.model_max_length)
    answers = [greedy(model, one, forced) if len(one) <= most else None for one in texts]
    check = {"task": "generate", "probes": "prompts", "options": options, "answers": answers}
    exporter.write(probes_file.with_name("checks.json"), [check])


if __name__ == "__main__":
    exporter.run(main)
