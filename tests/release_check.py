"""Run the long tests that every release must pass: ``make release-check``."""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from _pytest.skipping import evaluate_skip_marks

from p2pfleet import __version__
from tests.compat.releases import PREVIOUS, RELEASES
from tests.durations import ROOT
from tests.long import LongRun, git

CHOSEN = (
    "tests/compat/test_json_fields.py",
    "tests/e2e/test_tutorial.py",
    # A host
    "tests/e2e/test_hosted_job.py::test_two_nodes_and_a_tab",
    "tests/e2e/jobs/test_through_a_host.py::test_a_detached_job_is_collected",
    "tests/packaging/test_host_service.py",
    # The installation
    "tests/packaging/test_from_a_link.py",
    "tests/packaging/test_release.py",
    "tests/packaging/test_upgrade.py::test_a_node_in_a_terminal",
    "tests/packaging/test_upgrade.py::test_a_running_installation",
    "tests/packaging/test_upkeep.py",
)
"""Beginnings of test ids. Each long test with the previous release as a parameter runs too."""


def version_problems(root: Path, version: str) -> Iterator[str]:
    packaged = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    if packaged != version:
        yield f"pyproject.toml has version {packaged}, but p2pfleet/__init__.py has {version}."
    top = re.search(r"(?m)^## \[?([^]\s]+)|\Z", (root / "CHANGELOG.md").read_text("utf-8"))[1]
    if top != (wanted := "Unreleased" if ".dev" in version else version):
        yield f"Version {version} needs [{wanted}] as the top heading of CHANGELOG.md, not [{top}]."


def missing_downloads() -> Iterator[str]:
    """Name what the tests look for only once they run."""
    from tests.adapters.browser import real_tab
    from tests.packaging import wheels

    if not git("rev-parse", "--verify", "--quiet", f"{RELEASES[PREVIOUS]}^{{commit}}"):
        yield f"the commit of release {PREVIOUS} is missing: run `git fetch --unshallow`"
    if not wheels.folder().is_dir():
        yield "the pinned packages are missing: run `make fetch`"
    try:
        real_tab.needs_tabs()
    except pytest.skip.Exception as skip:
        yield str(skip)


def refusal(problems: Iterable[str]) -> str:
    lines = "".join(f"\n- {problem}" for problem in sorted(set(problems)))
    return lines and f"The release check cannot start:{lines}"


class Selection:
    """The plugin that picks the tests, and refuses to start if one is gone or would skip."""

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]):
        long = [item for item in items if item.get_closest_marker("long")]
        chosen = [one for one in long if one.nodeid.startswith(CHOSEN) or PREVIOUS in one.name]
        config.hook.pytest_deselected(items=list(set(items) - set(chosen)))
        items[:] = chosen
        problems = list(missing_downloads())
        if not config.option.file_or_dir:
            ids = "\n".join(item.nodeid for item in items)
            problems += [f"no long test has {x}" for x in (*CHOSEN, PREVIOUS) if x not in ids]
        yield  # applies -k
        skips = ((item.path.name, evaluate_skip_marks(item)) for item in items)
        problems += [f"{file}: {skip.reason}" for file, skip in skips if skip]
        if problems:
            raise pytest.UsageError(refusal(problems))


def main(*arguments: str) -> int | str:
    if refused := refusal(version_problems(ROOT, __version__)):
        return refused
    print(f"Checking version {__version__} against release {PREVIOUS}.")
    return pytest.main(["--forbid-skips", *arguments], [Selection(), LongRun()])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
