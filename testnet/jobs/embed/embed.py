"""Search Python's standard library by meaning, with embeddings computed by volunteers.

python embed.py                                  ten questions, local volunteers
python embed.py "delete a folder" --network NETWORK.toml
"""

from __future__ import annotations

import hashlib
import importlib
import inspect
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import numpy as np
from numpy.typing import NDArray

sys.path.append(str(Path(__file__).resolve().parents[1]))

from packages import fetch, fetch_from_hub, require
from shared import DAMAGED, FAILED, OK, Options, common_options, compute, note, run, table

from p2pfleet import Job, P2pfleetError

TOKENIZER = "tokenizers==0.22.2"
ONNX, SAFETENSORS = "onnx==1.23.2", "safetensors==0.8.0"
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
SHA256 = {
    "model.safetensors": "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db",
    "tokenizer.json": "be50c3628f2bf5bb5e3a7f17b1f74611b2561a3a27eeab05e5aa30f411572037",
}
"""The expected results are for these files; the hub serves the newest version."""
HEADS = 12
TEXTS, TOKENS = 16, 48
"""Texts per work unit, and the maximum number of tokens per text."""

PUBLISHED = ("The weather is lovely today.", "It's so sunny outside!", "He drove to the stadium.")
SIMILARITIES = (0.6660, 0.1046, 0.1411)
"""Cosine similarities of the pairs (0, 1), (0, 2) and (1, 2), from the model's authors."""

MODULES = (
    "builtins", "bisect", "copy", "getpass", "glob", "gzip", "heapq", "itertools", "json", "math",
    "os", "os.path", "random", "shutil", "statistics", "subprocess", "tempfile", "textwrap", "time",
    "webbrowser",
)  # fmt: skip
QUESTIONS = (
    "the greatest common divisor of two numbers",
    "the average of some numbers",
    "delete a folder and everything in it",
    "copy a file",
    "how many items are in a list",
    "break a long text into lines",
    "pick something at random",
    "ask for a password without showing it",
    "wait for a few seconds",
    "open a page in the browser",
)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("questions", nargs=-1)
@common_options("embeddings")
def embed(questions: tuple[str, ...], options: Options) -> int:
    """Find the Python functions that best match each of the QUESTIONS.

    Exits 0 only if the embeddings reproduce the similarities that the model's authors published.
    """
    questions = questions or QUESTIONS
    functions = described_functions()
    texts = [*PUBLISHED, *questions, *functions.values()]
    files = model_files()
    tokens = tokenize(files["tokenizer.json"], texts)
    units = [{"tokens": tokens[start : start + TEXTS]} for start in range(0, len(tokens), TEXTS)]
    model = build_model(files["model.safetensors"])
    options.make_folder()
    (options.folder / "encoder.onnx").write_bytes(model)
    note(f"{len(texts)} texts in {len(units)} units")
    job = Job(
        options.folder / "encoder.onnx", units, name="embed", subject="machine-learning",
        purpose="finds functions by what they do", licence="Apache-2.0", tolerance=True,
        lease_s=120,
    )  # fmt: skip
    job_id, outputs = compute(options, job)
    found = np.concatenate([unit["embedding"] for unit in outputs])
    known, asked, described = np.split(
        found[: len(texts)], [len(PUBLISHED), len(PUBLISHED) + len(questions)]
    )
    right = all(
        abs(known[one] @ known[other] - similarity) < 1e-3
        for (one, other), similarity in zip(((0, 1), (0, 2), (1, 2)), SIMILARITIES, strict=True)
    )
    answers = {
        question: nearest(row, described, list(functions))
        for question, row in zip(questions, asked, strict=True)
    }
    document = {
        "ok": right, "job": job_id, "units": len(units), "texts": len(texts), "answers": answers,
        "folder": str(options.folder),
    }  # fmt: skip
    options.show(document, report(answers, right))
    return OK if right else FAILED


def model_files() -> dict[str, Path]:
    """Fetch the weights and the vocabulary, and check their hashes."""
    found = {}
    for name, sha256 in SHA256.items():
        file = fetch_from_hub(MODEL, name)
        if hashlib.sha256(file.read_bytes()).hexdigest() != sha256:
            raise P2pfleetError(
                f"{file} differs from the file that {MODEL} had in 2025.",
                "Delete it and retry. If the model was updated, update SHA256 and SIMILARITIES.",
                DAMAGED,
            )
        found[name] = file
    return found


def build_model(weights: Path) -> bytes:
    """Build the ONNX model from a safetensors file."""
    require(ONNX, needs=True)
    require(SAFETENSORS)
    from encoder import encoder
    from safetensors.numpy import load_file

    return encoder(load_file(weights), HEADS, TEXTS, TOKENS)


def described_functions() -> dict[str, str]:
    """Map standard library functions to the first paragraph of their docstring."""
    found = {}
    for name in MODULES:
        module = importlib.import_module(name)
        for key, value in sorted(vars(module).items()):
            is_own = getattr(value, "__module__", None) in (name, None, "posix", f"_{name}")
            is_function = inspect.isroutine(value) or name == "itertools"
            if key.startswith("_") or not callable(value) or not is_function or not is_own:
                continue
            text = (inspect.getdoc(value) or "").partition("\n\n")[0]
            if text:
                found[f"{name}.{key}".removeprefix("builtins.")] = " ".join(text.split())
    return found


def load_tokenizer(vocabulary: Path) -> Any:
    """Load a ``tokenizer.json`` with the pinned library; an installed 1.0 has another API."""
    sys.path.insert(0, str(fetch(TOKENIZER)))
    from tokenizers import Tokenizer

    return Tokenizer.from_file(str(vocabulary))


def tokenize(vocabulary: Path, texts: Sequence[str]) -> NDArray[np.int32]:
    """Return int32 [texts, TOKENS], padded with empty texts to a whole number of units."""
    tokenizer = load_tokenizer(vocabulary)
    tokenizer.enable_truncation(TOKENS)
    tokenizer.enable_padding(length=TOKENS)
    tokens = np.zeros((-(-len(texts) // TEXTS) * TEXTS, TOKENS), np.int32)
    tokens[: len(texts)] = [one.ids for one in tokenizer.encode_batch(list(texts))]
    return tokens


def nearest(
    question: NDArray[np.float32], described: NDArray[np.float32], names: Sequence[str]
) -> list[dict[str, Any]]:
    """Return the three functions with the most similar description, best first."""
    similar = described @ question
    return [
        {"function": names[index], "similarity": round(float(similar[index]), 3)}
        for index in np.argsort(-similar, kind="stable")[:3]
    ]


def report(answers: dict[str, list[dict[str, Any]]], right: bool) -> list[str]:
    """Format the answers as a table."""
    rows = [(question, *(one["function"] for one in found)) for question, found in answers.items()]
    same = "match" if right else "DO NOT match"
    return [
        *table(("question", "best", "second", "third"), rows),
        "",
        f"embeddings {same} the published similarities",
    ]


if __name__ == "__main__":
    run(embed)
