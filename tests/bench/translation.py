"""Compare ``generate --local`` on T5 with transformers and CTranslate2, in processor time.

    python -m tests.bench.translation TABLE ROWS...

TABLE is a CSV file with English sentences in the column ``text``. Each library has one thread and
its best batch size, gets the rows sorted by length, and decodes greedily in float32. All times
include starting and loading. CTranslate2 must be in a folder that ``CTRANSLATE2`` names.
"""

import csv
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

MODEL, PROMPT, TOKENS = "google-t5/t5-small", "translate English to German: ", 256
BATCHES = 16, 32, 64, 128


def with_transformers():
    import torch
    import transformers

    torch.set_num_threads(1)
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained(MODEL)

    def translate(texts, size):
        order, found = sorted(range(len(texts)), key=lambda at: len(texts[at])), {}
        for some in (order[at : at + size] for at in range(0, len(order), size)):
            given = tokenizer([texts[at] for at in some], padding=True, return_tensors="pt")
            tokens = model.generate(**given, max_new_tokens=TOKENS)
            found |= zip(
                some, tokenizer.batch_decode(tokens, skip_special_tokens=True), strict=True
            )
        return [found[at] for at in range(len(texts))]

    return translate


def with_ctranslate2():
    sys.modules.update(torch=None, transformers=None)  # only its converter needs them
    import ctranslate2
    import tokenizers

    tokenizer = tokenizers.Tokenizer.from_pretrained(MODEL)
    model = ctranslate2.Translator("ct2", intra_threads=1, compute_type="float32")

    def translate(texts, size):
        pieces = [one.tokens for one in tokenizer.encode_batch(texts)]
        how = {"max_batch_size": size, "beam_size": 1, "max_decoding_length": TOKENS}
        found = (one.hypotheses[0] for one in model.translate_batch(pieces, **how))
        return [tokenizer.decode(list(map(tokenizer.token_to_id, one))) for one in found]

    return translate


def library(name, size):
    """Translate texts.json. With the size 0, find the best batch size on similar lengths."""
    os.environ["USE_HUB_KERNELS"] = "NO"
    sys.path.append(os.environ["CTRANSLATE2"])
    if name == "convert":
        from ctranslate2.converters import TransformersConverter

        return TransformersConverter(MODEL).convert("ct2")
    texts, translate = json.loads(Path("texts.json").read_bytes()), globals()[f"with_{name}"]()
    if size:
        return translate(texts, size)
    trials, middle = {}, sorted(texts, key=len)[len(texts) // 2 :][: max(BATCHES)]
    for one in BATCHES:
        began = time.process_time()
        translate(middle, one)
        trials[one] = round(time.process_time() - began, 2)
    return trials


def theirs(texts, sizes):
    from p2pfleet.convert import Converter

    Path("texts.json").write_text(json.dumps([PROMPT + one for one in texts]))
    python = Converter(lambda _: True).python("the benchmark")
    commands = ([python, "-I", __file__, "--library", name, str(n)] for name, n in sizes.items())
    with ThreadPoolExecutor() as pool:
        printed = pool.map(subprocess.check_output, commands)
        return dict(zip(sizes, map(json.loads, printed), strict=True))


def ours(texts):
    from p2pfleet.local.fork_server import PROGRAM
    from tests.bench.entities import processor_s

    Path("in.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    Path("out.jsonl").unlink(missing_ok=True)
    words = "generate", f"hf:{MODEL}", "in.jsonl", "--prompt", PROMPT + "{text}", "--anew"
    seconds = processor_s(*PROGRAM, *words, "--local", "--output", "out.jsonl")
    rows = map(json.loads, Path("out.jsonl").read_bytes().splitlines())
    return seconds, [row["answer"] for row in rows]


def main(table, *counts):
    import ctypes

    ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
    with Path(table).open(encoding="utf-8-sig", newline="") as file:
        texts = [row["text"] for row in csv.DictReader(file)]
    with TemporaryDirectory() as folder, chdir(folder):
        ours(texts[:1])  # converts the model
        theirs([], {"convert": 0})
        runs = theirs(texts, {"transformers": 0, "ctranslate2": 0})
        print("seconds by batch size:", {name: trials for name, (_, trials) in runs.items()})
        sizes = {name: min(trials, key=trials.get) for name, (_, trials) in runs.items()}
        for count in map(int, counts):
            own_s, own = ours(texts[:count])
            for name, (other_s, other) in theirs(texts[:count], sizes).items():
                equal = sum(a == b for a, b in zip(own, other, strict=True))
                print(
                    f"{count:,} rows: {own_s:.1f} s against {other_s:.1f} s of {name}, "
                    f"{other_s / own_s:.2f} times as fast; {equal:,} equal answers"
                )


if __name__ == "__main__":
    if sys.argv[1] == "--library":
        result = library(sys.argv[2], int(sys.argv[3]))
        print(json.dumps([sum(os.times()[:4]), result]))
    else:
        main(*sys.argv[1:])
