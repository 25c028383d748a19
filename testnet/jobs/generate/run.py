"""Have volunteers, one of them a liar, answer prompts with a small language model.

python run.py                                       three prompts, local volunteers
python run.py "Why is ice slippery?" --network NETWORK.toml
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import numpy as np
from platformdirs import user_cache_path

sys.path.append(str(Path(__file__).resolve().parents[1]))

from packages import fetch_from_hub, require
from shared import FAILED, OK, USAGE, Options, common_options, note, run, table

from p2pfleet import P2pfleetError

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
COMPANIONS = ("config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json")
PACKAGES = ("jinja2==3.1.6", "onnx==1.23.2", "pyarrow==26.0.1", "tokenizers==0.22.2")
PROMPTS = ("What is the capital of France?", "Name three fruits.", "Why is the sky blue?")


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("prompts", nargs=-1)
@click.option(
    "--model", type=click.Path(path_type=Path, file_okay=False, exists=True), metavar="DIR",
    help=f"A folder with model.onnx, its tokenizer and its configuration (default: {MODEL}).",
)  # fmt: skip
@click.option(
    "--max-tokens", default=24, show_default=True, type=click.IntRange(1, 1024),
    help="The longest answer.",
)  # fmt: skip
@common_options("answers")
def generate(prompts: Sequence[str], model: Path | None, max_tokens: int, options: Options) -> int:
    """Answer each of the PROMPTS on volunteers.

    Exits 0 only if the answers equal those of plain ONNX Runtime on this machine.
    """
    prompts = prompts or PROMPTS
    if options.network is None and options.nodes < 3:
        raise P2pfleetError(
            "a liar needs two honest volunteers beside it.", "Raise --nodes.", USAGE
        )
    for package in PACKAGES:
        require(package, needs=True)
    options.make_folder(empty=False)
    model = model or published_model()
    with options.client(liars=1) as client:
        note(f"publishing {len(prompts)} prompts")
        answers = client.generate(model, list(prompts), max_tokens=max_tokens, resume=False)
    note("generating the same answers with plain ONNX Runtime")
    wanted = plain_answers(model, prompts, max_tokens)
    rows = [
        {"prompt": prompt, "answer": one.text, "same": list(one.tokens) == tokens}
        for prompt, one, tokens in zip(prompts, answers, wanted, strict=True)
    ]
    right = all(row["same"] for row in rows)
    (options.folder / "answers.json").write_text(json.dumps(rows, indent=2))
    shown = [(row["prompt"], " ".join(str(row["answer"]).split())) for row in rows]
    verdict = f"the answers {'equal' if right else 'DIFFER from'} those of a plain local run"
    options.show({"ok": right, "answers": rows}, [*table(("prompt", "answer"), shown), "", verdict])
    return OK if right else FAILED


def published_model() -> Path:
    """Return a folder with the published ONNX file, or with one that is built from the weights."""
    folder = user_cache_path("p2pfleet") / MODEL.replace("/", "--")
    if (folder / "model.onnx").exists():
        return folder
    note(f"fetching {MODEL}")
    folder.mkdir(parents=True, exist_ok=True)
    for name in COMPANIONS:
        shutil.copyfile(fetch_from_hub(MODEL, name), folder / name)
    partial = folder / "model.partial"
    try:
        shutil.copyfile(fetch_from_hub(MODEL, "onnx/model.onnx"), partial)
    except P2pfleetError:
        from llama import decoder, read_weights

        note("its ONNX file is not available, so the graph is built from the weights")
        weights = read_weights(fetch_from_hub(MODEL, "model.safetensors"))
        partial.write_bytes(decoder(weights, json.loads((folder / "config.json").read_bytes())))
    partial.replace(folder / "model.onnx")
    return folder


def plain_answers(folder: Path, prompts: Sequence[str], max_tokens: int) -> list[list[int]]:
    """Generate greedily without p2pfleet, and return the tokens of each answer."""
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    import onnxruntime
    from jinja2.sandbox import ImmutableSandboxedEnvironment
    from tokenizers import Tokenizer

    settings = json.loads((folder / "tokenizer_config.json").read_bytes())
    file = folder / "chat_template.jinja"
    source = file.read_text("utf-8") if file.exists() else settings["chat_template"]
    template = ImmutableSandboxedEnvironment(trim_blocks=True).from_string(source)
    ends = np.ravel(json.loads((folder / "generation_config.json").read_bytes())["eos_token_id"])
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    session = onnxruntime.InferenceSession(folder / "model.onnx")
    answers = []
    for prompt in prompts:
        messages = [{"role": "user", "content": prompt}]
        text = template.render(settings, messages=messages, add_generation_prompt=True)
        tokens = tokenizer.encode(text, add_special_tokens=False).ids
        answers.append(greedy(session, tokens, max_tokens, ends.tolist()))
    return answers


def greedy(session: Any, prompt: list[int], max_tokens: int, ends: list[int]) -> list[int]:
    """Take the most probable token until one of ``ends`` or the limit."""
    shapes = {one.name: one.shape for one in session.get_inputs()}
    feeds = {
        name: np.zeros((1, shape[1], 0, shape[3]), np.float32)
        for name, shape in shapes.items()
        if name.startswith("past_key_values")
    }
    past = list(feeds)
    wanted = ["logits", *(name.replace("past_key_values", "present") for name in past)]
    answer: list[int] = []
    while len(answer) < max_tokens and not (answer and answer[-1] in ends):
        new, total = answer[-1:] or prompt, len(prompt) + len(answer)
        feeds["input_ids"] = np.array([new])
        feeds["attention_mask"] = np.ones((1, total), np.int64)
        feeds["position_ids"] = np.arange(total - len(new), total)[None]
        logits, *cache = session.run(wanted, {name: feeds[name] for name in shapes})
        feeds.update(zip(past, cache, strict=True))
        answer.append(int(logits[0, -1].argmax()))
    return answer


if __name__ == "__main__":
    run(generate)
