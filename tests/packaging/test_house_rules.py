"""Layout and import rules. Each import rule is broken in a copy of the package and must fail."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[2]


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """A copy of the package with the settings of its tools."""
    ignore = shutil.ignore_patterns("__pycache__")
    shutil.copytree(CHECKOUT / "p2pfleet", tmp_path / "p2pfleet", ignore=ignore)
    shutil.copy(CHECKOUT / "pyproject.toml", tmp_path)
    return tmp_path


def _complaints(folder: Path, *command: str) -> str:
    done = subprocess.run(
        [Path(sys.executable).parent / command[0], *command[1:]],
        cwd=folder,
        env=os.environ | {"NO_COLOR": "1", "COLUMNS": "200"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


# Where a module is planted, what it does there, and the contract that forbids it. Some imports
# stand inside a function: a lazy import is an import.
PLANTED = {
    "runtime/planted.py": ("import p2pfleet.adapters.store", "Package layers"),
    "publishing/node/planted.py": ("import p2pfleet.publishing.command", "Package layers"),
    "node/assembly/planted.py": ("import p2pfleet.publishing.command", "Package layers"),
    "tables/planted.py": ("import p2pfleet.config", "Models, tables and the sandbox"),
    "ports_planted.py": ("", "Package layers"),
    "core/wire/planted.py": ("import p2pfleet.core.state", "Core layers"),
    "core/rules/planted.py": ("import p2pfleet.core.rules.planted_too", "Rules stand alone"),
    "core/rules/planted_too.py": ("", None),
    "adapters/planted.py": ("import p2pfleet.adapters.store", "Adapters do not know each other"),
    "adapters/network/planted.py": (
        "def f() -> None:\n    import p2pfleet.resources",
        "Adapters are told what to do",
    ),
    "node/planted.py": (
        "def f() -> None:\n    import p2pfleet.node.planted_too",
        "No import cycles",
    ),
    "node/planted_too.py": ("import p2pfleet.node.planted", None),
    "core/model/planted.py": ("def f() -> None:\n    import time", "The core is pure"),
    "core/state/voting/planted.py": ("import random", "The core is pure"),
    "sandbox/planted.py": ("import nacl.signing", "The sandbox knows neither"),
    "sandbox/inside/planted.py": ("import p2pfleet.core.model", "What runs inside"),
}


def test_an_import_that_runs_the_wrong_way_breaks_its_contract(copy: Path) -> None:
    for name, (source, _) in PLANTED.items():
        (copy / "p2pfleet" / name).write_text(f'"""Planted."""\n\n{source}\n')

    said = _complaints(copy, "lint-imports", "--no-cache")
    summary, _, details = said.partition("Broken contracts")

    for name, (_, contract) in PLANTED.items():
        if contract is None:
            continue
        module = name.removesuffix(".py").replace("/", ".").removeprefix("core.")
        module = module.removeprefix("node")  # a cycle is reported relative to its package
        assert re.search(rf"^{contract}.* BROKEN( \(.*\))?$", summary, re.MULTILINE), contract
        start = details.index(f"\n{contract}")
        assert module in details[start:].split("\n\n\n\n")[0], f"{contract} does not name {name}"


def test_the_architecture_lists_the_packages_in_the_order_of_their_layers() -> None:
    settings = tomllib.loads((CHECKOUT / "pyproject.toml").read_text("utf-8"))
    layers = settings["tool"]["importlinter"]["contracts"][0]["layers"]
    depth = {
        name: at for at, row in enumerate(layers) for name in re.findall(r"\b[a-z][\w.]+", row)
    }
    page = (CHECKOUT / "docs/architecture.md").read_text("utf-8")
    names = "".join(re.findall(r"^\|.*?\|", page, re.MULTILINE))
    listed = re.findall(r"`([\w.]+)`", names.replace("publishing/", "publishing."))

    assert sorted(listed) == sorted(depth)
    assert listed == sorted(listed, key=depth.get)


def test_only_the_readers_of_stored_formats_and_the_installer_name_a_release() -> None:
    """Let the reader return today's type, so that nothing behind it needs a release's number."""
    package, release = CHECKOUT / "p2pfleet", re.compile(r"(?<![\d./])0\.[1-9]\.0(?!\.?\d)")
    files = (path for kind in ("py", "js") for path in package.rglob(f"*.{kind}"))
    naming = (path for path in files if release.search(path.read_text("utf-8")))

    assert {path.relative_to(package).as_posix() for path in naming} == {
        "__init__.py",
        "api/terms.py",  # pickles
        "core/rules/required.py",  # the first release whose nodes take part
        "evidence/reader.py",
        "evidence/report/format_1.py",
        "installation/environment.py",
        "installation/installer.py",
        "installation/layout.py",
        "publishing/node/results/items.py",
        "publishing/records/job_note.py",
        "publishing/records/stored_terms.py",
        "publishing/records/task_record.py",
        "runtime/basis.py",  # a sentence of stored reports
        "runtime/recording.py",
        "tables/inputs/column_metadata.py",
    }


def test_no_folder_of_the_package_is_crowded() -> None:
    package = CHECKOUT / "p2pfleet"
    modules = Counter(path.parent for path in package.rglob("*.py"))

    assert 0 < modules[package] <= 6
    assert {folder: count for folder, count in modules.items() if count > 25} == {}


def test_nothing_imports_a_test_module() -> None:
    """Put what several files need into ``tests/support``."""
    imports = re.compile(r"^ *(from|import) (tests|\.).*[. ]test_\w+", re.MULTILINE)
    files = (CHECKOUT / "tests").rglob("*.py")
    assert [path for path in files if imports.search(path.read_text("utf-8"))] == []


def test_no_module_docstring_begins_with_a_question_word() -> None:
    """Begin with a verb or with the name of the mechanism."""
    opening = re.compile(r'(#.*\n|\n)*r?"""\s*(What|How|Whether|Who(m|se)?|Which|Where|When|Why)\b')
    folders = ("nodes", "p2pfleet", "protocol", "testnet", "tests")
    found = [
        path.relative_to(CHECKOUT).as_posix()
        for folder in folders
        for path in (CHECKOUT / folder).rglob("*.py")
        if opening.match(path.read_text("utf-8"))
    ]

    # The files of earlier releases are frozen.
    assert [path for path in found if not path.startswith("tests/compat/data/")] == []


def test_the_core_may_not_open_print_or_ask_for_the_time(copy: Path) -> None:
    source = (
        '"""Planted."""\n\nimport datetime\n\n\ndef broken() -> None:\n'
        '    with open("x") as file:\n'
        "        print(file.read())\n"
        "    datetime.datetime.now(tz=datetime.UTC)\n"
    )
    (copy / "p2pfleet" / "core" / "rules" / "planted.py").write_text(source)
    (copy / "p2pfleet" / "runtime" / "planted.py").write_text(source)
    said = _complaints(
        copy, "ruff", "check", "--no-cache", "--output-format", "concise", "p2pfleet"
    )

    found = set(
        re.findall(r"^p2pfleet/(\w+)/(?:\w+/)?planted\.py:(\d+):\d+: (\w+)", said, re.MULTILINE)
    )

    assert {("core", "7", "PTH123"), ("core", "8", "T201"), ("core", "9", "TID251")} <= found
    assert {rule for layer, _, rule in found if layer == "runtime"} == {"T201"}
