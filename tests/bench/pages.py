"""Compare the reading of pages with transformers: ``python -m tests.bench.pages FILE...``.

The first page of each file is read with ``--local``, and transformers checks the tokens in one
pass. With ``--time``, each side then reads the page alone on one thread, at the same time.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

MODEL, PROMPT = "ibm-granite/granite-docling-258M", "Convert this page to docling."


def library(picture, answer, timed):
    """Run in the converter's environment."""
    sys.path.append(str(Path(__file__).parents[1] / "convert"))
    from library import torch, transformers
    from PIL import Image

    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    processor = transformers.AutoProcessor.from_pretrained(MODEL)
    processor.image_processor = transformers.AutoImageProcessor.from_pretrained(
        MODEL, backend="pil"
    )
    model = transformers.AutoModelForImageTextToText.from_pretrained(MODEL, dtype=torch.float32)
    chat = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": PROMPT}]}]
    text = processor.apply_chat_template(chat, add_generation_prompt=True)
    given = dict(processor(text=text, images=[Image.open(picture)], return_tensors="pt"))
    began, ours, length = time.process_time(), torch.tensor(answer), given["input_ids"].shape[1]
    if timed:
        given |= {"use_cache": True}  # the model's settings turn it off
        best = model.generate(**given, do_sample=False, max_new_tokens=len(answer))[0, length:]
        return {"equal": best.tolist() == answer, "their_s": time.process_time() - began}
    ids = torch.cat([given["input_ids"][0], ours[:-1]])[None]
    given |= {"input_ids": ids, "attention_mask": ids * 0 + 1, "logits_to_keep": len(answer)}
    logits = model(**given).logits[0]
    behind = logits.max(1).values - logits[range(len(answer)), ours]
    return {"prompt": length, "others": int((behind > 0).sum()), "gap": float(behind.max())}


def own_time(file, folder):
    from p2pfleet.convert import Converter, find_model
    from p2pfleet.convert.loading import UNLIMITED, LoadedModel
    from p2pfleet.tables.inputs.bundle_file import read_bundles
    from p2pfleet.tasks.generate import Generate
    from p2pfleet.tasks.medium import PICTURE_ENCODER
    from p2pfleet.tasks.task import prepare_task

    task = Generate(prompt=PROMPT)
    model = find_model(f"hf:{MODEL}", task, Converter(), tower=lambda: PICTURE_ENCODER)
    prepared = prepare_task(task, model, [file], folder, limit=1)
    child, ((_, unit),) = LoadedModel(model.onnx, prepared.decoding), read_bundles(prepared.inputs)
    began = time.process_time()
    child.model.run(memoryview(unit), UNLIMITED)
    return {"our_s": time.process_time() - began, "kB": len(unit) // 1000}


def main():
    from PIL import Image

    from p2pfleet import Client
    from p2pfleet.convert import Converter
    from p2pfleet.tasks.pages.pdf import PdfReader

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+", type=Path)
    parser.add_argument("--time", action="store_true")
    options, python, pdf = parser.parse_args(), Converter().python("a benchmark"), PdfReader()
    for file in options.files:
        with Client.local() as client, tempfile.TemporaryDirectory() as name:
            (found,) = client.generate(f"hf:{MODEL}", [file], prompt=PROMPT, limit=1, resume=False)
            page = pdf.render(file, 1, 2048) if file.suffix == ".pdf" else Image.open(file)
            page.save(picture := f"{name}/page.png")
            command = [python, "-I", __file__, json.dumps([picture, found.tokens, options.time])]
            variables = os.environ | {"USE_HUB_KERNELS": "NO"}
            with subprocess.Popen(command, stdout=subprocess.PIPE, env=variables) as theirs:
                ours = own_time(file, Path(name)) if options.time else {}
                ours |= {"tokens": len(found.tokens), "our_prompt": found.prompt_tokens}
                print(file.name, ours | json.load(theirs.stdout), flush=True)
    pdf.close()


if __name__ == "__main__":
    print(json.dumps(library(*json.loads(sys.argv[1])))) if sys.flags.isolated else main()
