"""A benchmark or an example must compute its rows, not reuse them."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

from tests.bench.embedders import sentences

CHECKOUT = Path(__file__).parents[2]
FOLDERS = "tests/bench", "testnet", "nodes", "p2pfleet/cli/dev"
TASKS = {"embed", "classify", "entities", "train", "transcribe", "rerank", "generate"}
EXEMPT = {
    "model.generate(**given, max_new_tokens=max_tokens)",  # of transformers
    "model.generate(**given, language=language, return_timestamps=True)",
    "model.embed(texts)",  # fastembed
    "model.generate(**given, do_sample=False, max_new_tokens=len(answer))",  # transformers
    "['embed', rows, expected]",  # plain onnxruntime
    "['classify', rows, expected, model]",
}
ON_PURPOSE = "# measures reuse"


def reusing(source: str) -> Iterator[str]:
    """Yield the calls and the command lines of tasks that may reuse rows."""
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.Call | ast.List | ast.Tuple):
            continue
        items = node.args if isinstance(node, ast.Call) else node.elts
        words = {one.value for one in items if isinstance(one, ast.Constant)}
        words.add(getattr(getattr(node, "func", None), "attr", None))
        if words & TASKS and ON_PURPOSE not in source.splitlines()[node.lineno - 1]:
            text = ast.unparse(node)
            if "--anew" not in words and "resume=False" not in text:
                yield text


def test_the_check_sees_calls_and_command_lines() -> None:
    lines = ["client.embed(m, x)", "[*P, 'generate', m]", "run('rerank', m)"]
    assert list(reusing("\n".join(lines))) == lines


def test_every_task_starts_anew() -> None:
    files = [file for folder in FOLDERS for file in (CHECKOUT / folder).rglob("*.py")]
    assert {text for file in files for text in reusing(file.read_text("utf-8"))} == EXEMPT


def test_the_sentences_are_distinct() -> None:
    assert len({text.lower() for text in sentences(20_000)}) == 20_000
