"""``--visitors`` of ``project new`` and ``update``."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfleet.config.editing import set_keys
from p2pfleet.config.node_file import load_config
from tests.cli.conftest import Invoke, document
from tests.support.cli.projects import NEW, quick  # noqa: F401

UPDATE = ("project", "update", "--json")
COSTS = ("35 MB", "4 MB", "500 tabs", "32 MiB/s", "--no-visitors")


def takes_visitors(home: Path) -> bool:
    return load_config(None, data_dir=home).visitors


@pytest.mark.parametrize(
    ("args", "on"),
    [((), True), (("--profile", "bootstrap"), True), (("--no-visitors",), False),
     (("--closed",), False)],
)  # fmt: skip
def test_a_new_open_project_takes_visitors_and_states_the_cost(invoke: Invoke, home, args, on):
    made = invoke(*NEW, *args)
    assert (made.exit_code, takes_visitors(home)) == (0, on)
    assert [cost in made.stderr for cost in COSTS] == [on] * len(COSTS)


def test_update_changes_the_setting_only_when_asked(invoke: Invoke, home: Path) -> None:
    document(invoke(*NEW, "--no-visitors"))
    set_keys(home, {"visitors_max": 7})
    for flag, on in (("--visitors", True), ("--no-visitors", False)):
        document(invoke(*UPDATE, "--name", "Other"))
        assert takes_visitors(home) != on
        told = invoke(*UPDATE, flag).stderr
        assert (takes_visitors(home), "7 tabs" in told) == (on, on)


def test_only_an_owner_who_exports_the_page_hears_of_static_copies(invoke: Invoke) -> None:
    told = invoke(*NEW, "--page", "https://a.org").stderr + invoke(*UPDATE, "--visitors").stderr
    assert "as through a proxy" in told
    assert "static copy" not in told
    assert "export it again" not in told
    assert "no Start button" in invoke("project", "export", "site").stderr
    assert "export it again" in invoke(*UPDATE).stderr


def test_a_closed_project_refuses_visitors_and_nothing_changes(invoke: Invoke, home: Path) -> None:
    refused = invoke(*NEW, "--closed", "--visitors")
    assert (refused.exit_code, "devices pair" in refused.stderr) == (2, True)
    document(invoke(*NEW, "--closed"))
    before = (home / "project.json").read_bytes()
    refused = invoke(*UPDATE, "--visitors")
    assert (refused.exit_code, "devices pair" in refused.stderr) == (2, True)
    assert (home / "project.json").read_bytes() == before
