"""A task is one module: the toy task of docs/reference/extending.md, and a guard against more."""

from __future__ import annotations

import ast
import csv
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from onnx import TensorProto

from p2pfleet import P2pfleetError
from p2pfleet.tasks.task import task_results
from tests.support.jobs.task_inputs import PACKAGE, tasks_of_the_package
from tests.tasks.tiny import TABLE, _save, info, node, text_model, tokens_of

TOY = Path(__file__).with_name("toy_task.py")
PAGE = Path(__file__).parents[2] / "docs" / "reference" / "extending.md"
# A task has a command, and a method in each client, whose return value api/tasks.py builds.
FRONT_ENDS = {
    "cli/main.py",
    "api/completions.py",
    "api/task_methods.py",
    "cli/tasks/commands.py",
    "api/trio_client.py",
    "api/tasks.py",
}


def bag_of_words(folder: Path) -> Path:
    """Write a classifier whose logits are the sum of its tokens' vectors."""
    text_model(folder, mask=False)
    nodes = [
        node("Gather", ["table", "input_ids"], ["vectors"]),
        node("ReduceSum", ["vectors", "axes"], ["logits"], keepdims=0),
    ]
    inputs = [info("input_ids", TensorProto.INT64, ["batch", "tokens"])]
    outputs = [info("logits", TensorProto.FLOAT, ["batch", 4])]
    _save(folder, 17, nodes, inputs, outputs, table=TABLE, axes=np.array([1]))
    return folder


@pytest.mark.e2e
def test_the_documented_command_runs_the_toy_task_from_a_table_to_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setenv("PYTHONPATH", str(TOY.parents[2]))
    bag_of_words(tmp_path / "classifier")
    Path("pairs.csv").write_text(
        "id,answer,question\n1,cat,red\n2,dog blue,red\n3,dog,green green\n4,too,many,cells\n"
    )
    (command,) = re.findall(r"(?m)^    python (-m tests\..*)$", PAGE.read_text("utf-8"))

    done = subprocess.run(
        [sys.executable, *shlex.split(command)], capture_output=True, text=True, check=False
    )

    assert done.returncode == 0, done.stderr
    *rows, bad = csv.DictReader(Path("pairs-matches.csv").read_text("utf-8-sig").splitlines())
    assert list(bad) == ["id", "answer", "question", "match", "verdict", "error"]
    assert (bad["match"], bad["verdict"], "has 4 cells" in bad["error"]) == ("", "", True)
    logits = [tokens_of(f"{row['question']} {row['answer']}").sum(0)[0] for row in rows]
    scores = 1 / (1 + np.exp(-np.array(logits)))
    np.testing.assert_allclose([float(row["match"]) for row in rows], scores, atol=1e-5)
    assert [(row["id"], row["verdict"]) for row in rows] == [("1", "no"), ("2", "yes"), ("3", "no")]


def test_the_page_shows_the_toy_task_as_it_is() -> None:
    blocks = re.findall(r"(?s)```python\n(.*?)```", PAGE.read_text("utf-8"))
    assert blocks
    assert [block for block in blocks if block not in TOY.read_text("utf-8")] == []


def mentions(tree: ast.AST, kind: str, name: str) -> Iterator[ast.expr | ast.stmt]:
    """Yield the nodes that use a task's class or kind, or import from its module."""
    in_tensor_names = []
    for one in ast.walk(tree):
        match one:
            case ast.Compare(
                ops=[ast.In() | ast.NotIn()], comparators=[ast.Attribute(attr="name")]
            ):
                in_tensor_names.append(one.left)  # as in: "embed" in output.name
            case ast.Name(id=word) | ast.Attribute(attr=word) if word == name:
                yield one
            case ast.Constant(value=word) if word == kind and one not in in_tensor_names:
                yield one
            case ast.ImportFrom(module=module, names=names) if any(
                f"{module}.{alias.name}.".startswith(f"p2pfleet.tasks.{kind}.") for alias in names
            ):
                yield one


def test_only_its_module_its_command_and_its_client_methods_name_a_task() -> None:
    tasks = tasks_of_the_package()
    assert tasks.keys() >= {"embed", "classify", "generate"}
    found = []
    for path in sorted(PACKAGE.rglob("*.py")):
        where, text = path.relative_to(PACKAGE).as_posix(), path.read_text("utf-8")
        for kind, name in tasks.items():
            is_own = where.startswith((f"tasks/{kind}.py", f"tasks/{kind}/"))
            # The converter says which task takes a model, and what that task must give for it.
            is_own |= where.startswith("convert/")
            # Training builds on embed, and has an extra of its name.
            is_own |= (kind, where[:12]) in {("embed", "tasks/train/"), ("train", "extras.py")}
            if is_own or not re.search(rf"\b({kind}|{name})\b", text):
                continue
            tree = ast.parse(text)
            allowed = set(own_parts(tree, kind)) if where in FRONT_ENDS else set()
            found += [
                f"{where}:{one.lineno} names {kind}"
                for one in mentions(tree, kind, name)
                if one not in allowed
            ]
    assert not found, found


def own_parts(tree: ast.AST, kind: str) -> Iterator[ast.AST]:
    """Yield imports, the method or command called ``kind``, and its entries in the help."""
    for one in ast.walk(tree):
        match one:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) if name == kind:
                yield from ast.walk(one)
            case ast.Assign(targets=[ast.Name(id=name)]) if name == kind:
                yield from ast.walk(one)
            case ast.Assign(targets=[ast.Name(id="_GROUPS")], value=ast.Dict(values=groups)):
                yield from (key for group in groups for key in group.keys)
            case ast.Assign(targets=[ast.Name(id="_COMMON")], value=ast.Set(elts=listed)):
                yield from listed
            case ast.ImportFrom():
                yield one


def test_results_are_read_by_kind_without_importing_what_prepares_a_job() -> None:
    program = (
        "import sys; from p2pfleet.tasks.task import task_results as results\n"
        "assert results({'kind': 'embed'}).output == 'embedding'\n"
        "assert results({'kind': 'classify', 'labels': ['a', 'b']}).width == 2\n"
        "import p2pfleet.tasks.generate\n"
        "assert not {'onnx', 'pyarrow', 'tokenizers', 'PIL', 'jinja2'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("kind", ["rerank2", "graph", "..submit"])
def test_an_unknown_kind_is_refused_by_name(kind: str) -> None:
    with pytest.raises(P2pfleetError, match=f"the task '{kind}'"):
        task_results({"kind": kind})
