"""The programs that ``tasks.py`` times: a task through ``Client.local()``, or in its usual library.

    python -I task_programs.py python|library CASE MODEL INPUT OPTIONS

``OPTIONS`` has the task's keywords as JSON. The results go to ``results.pickle``, one for each row.
Each function imports only what it needs, because the start counts, and because the libraries run in
the converter's environment.
"""

import csv
import json
import pickle
import sys
import wave
from pathlib import Path

BATCH = 32


def column(source, name="text"):
    with source.open(encoding="utf-8", newline="") as file:
        return [row[name] for row in csv.DictReader(file)]


def by_length(compute, texts):
    """Call ``compute`` on texts sorted by length, which saves padding, and restore their order."""
    order = sorted(range(len(texts)), key=lambda at: len(texts[at]))
    found = dict(zip(order, compute([texts[at] for at in order]), strict=True))
    return [found[at] for at in range(len(texts))]


def with_client(case, model, source, **options):
    from p2pfleet import Client

    task = case.split()[0]
    with Client.local() as client:
        found = getattr(client, task)(f"hf:{model}", source, resume=False, **options)
    match task:
        case "classify":
            return [one.label for one in found]
        case "entities":
            return [[(one.start, one.end, one.label) for one in row] for row in found]
        case "generate":
            return [one.text for one in found]
        case "transcribe":
            return [(one.file, one.text) for one in found]
        case "train":
            return None
    return found.tolist()


def embed(model, source):
    from sentence_transformers import SentenceTransformer

    return SentenceTransformer(model).encode(column(source), batch_size=BATCH).tolist()


def rerank(model, source, query, passage):
    from sentence_transformers import CrossEncoder

    pairs = list(zip(column(source, query), column(source, passage), strict=True))
    return CrossEncoder(model).predict(pairs, batch_size=BATCH).tolist()


def classify_texts(model, source):
    from transformers import pipeline

    label = pipeline("text-classification", model, batch_size=BATCH, truncation=True)
    return [one["label"] for one in by_length(label, column(source))]


def classify_pictures(model, source):
    from transformers import pipeline

    label = pipeline("image-classification", model, batch_size=4, top_k=1)
    return [one[0]["label"] for one in label(sorted(map(str, source.iterdir())))]


def entities(model, source):
    from transformers import pipeline

    label = pipeline("ner", model, batch_size=BATCH, aggregation_strategy="first", stride=128)
    found = by_length(label, column(source))
    return [[(one["start"], one["end"], one["entity_group"]) for one in row] for row in found]


def train(model, source, label, **_):
    """Choose the penalty by cross-validation, as the task does."""
    from sentence_transformers import SentenceTransformer
    from sklearn.linear_model import LogisticRegressionCV

    vectors = SentenceTransformer(model).encode(column(source), batch_size=BATCH)
    head = LogisticRegressionCV(Cs=(1, 10, 100), cv=3, max_iter=1000)
    head.fit(vectors, column(source, label))
    return head.classes_.tolist(), head.coef_.tolist(), head.intercept_.tolist()


def _answers(model, tokenizer, texts, max_tokens):
    for at in range(0, len(texts), 2 * BATCH):
        given = tokenizer(texts[at : at + 2 * BATCH], padding=True, return_tensors="pt")
        tokens = model.generate(**given, max_new_tokens=max_tokens)
        start = 0 if model.config.is_encoder_decoder else given.input_ids.shape[1]
        yield from tokenizer.batch_decode(tokens[:, start:], skip_special_tokens=True)


def generate_answers(model, source, prompt, max_tokens):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model, padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(model, dtype="float32")
    chats = [[{"role": "user", "content": prompt.format(text=one)}] for one in column(source)]
    texts = tokenizer.apply_chat_template(chats, tokenize=False, add_generation_prompt=True)
    return by_length(lambda some: _answers(model, tokenizer, some, max_tokens), texts)


def generate_translations(model, source, prompt):
    from transformers import AutoModelForSeq2SeqLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    model = AutoModelForSeq2SeqLM.from_pretrained(model)
    texts = [prompt.format(text=one) for one in column(source)]
    return by_length(lambda some: _answers(model, tokenizer, some, 256), texts)


def transcribe(model, source, language):
    """Decode all recordings together, each window after window and greedily."""
    import numpy as np
    from transformers import AutoProcessor, WhisperForConditionalGeneration

    files, sounds = sorted(source.iterdir()), []
    for file in files:
        with wave.open(str(file)) as sound:
            sounds.append(np.frombuffer(sound.readframes(sound.getnframes()), "<i2") / 2**15)
    processor = AutoProcessor.from_pretrained(model)
    model = WhisperForConditionalGeneration.from_pretrained(model)
    whole = {"truncation": False, "padding": "longest", "return_attention_mask": True}
    given = processor(sounds, sampling_rate=16_000, return_tensors="pt", **whole)
    tokens = model.generate(**given, language=language, return_timestamps=True)
    texts = processor.batch_decode(tokens, skip_special_tokens=True)
    return [(file.name, text) for file, text in zip(files, texts, strict=True)]


def main(side, case, model, source, options):
    given, keywords = (model, Path(source)), json.loads(options)
    if side == "python":
        found = with_client(case, *given, **keywords)
    else:
        found = globals()[case.replace(" ", "_")](*given, **keywords)
    Path("results.pickle").write_bytes(pickle.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
