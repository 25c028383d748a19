"""``manual``, and the pages that messages and settings name."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.cli.manual import find, pages_in
from p2pfleet.core.errors import P2pfleetError

CHECKOUT = Path(__file__).parents[2]
POLICY = (CHECKOUT / "docs/volunteering/policy.md").read_text("utf-8")


def manual(*words):
    return CliRunner().invoke(cli, ["manual", *words])


@pytest.mark.parametrize(
    "name",
    [
        "volunteering/policy",
        "policy",
        "docs/volunteering/policy.md#departures",
        r"..\volunteering\policy.md",
    ],
)
def test_a_page_is_found_by_its_name_or_a_link(name):
    assert manual(name).stdout == POLICY
    assert json.loads(manual(name, "--json").stdout)["text"] == POLICY


def test_the_list_has_each_page_with_its_title():
    assert re.search(r"(?m)^install +Install$", manual().stdout)
    assert json.loads(manual("--json").stdout)["pages"]["nodes/vehicle"]


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("instal", "Did you mean install"),
        ("../pyproject.toml", "lists the pages"),
    ],
)
def test_another_name_is_refused_with_the_remedy(name, advice):
    done = manual(name)
    assert (done.exit_code, advice in done.stderr) == (2, True)


def test_a_name_that_ends_several_pages_is_refused_with_each():
    with pytest.raises(P2pfleetError) as refused:
        find("energy", ["install", "reference/energy", "volunteering/energy"])
    assert "reference/energy or volunteering/energy" in str(refused.value.advice)


def test_every_page_that_the_program_names_is_installed_with_it():
    listed = (CHECKOUT / "p2pfleet/ui/public/archive.txt").read_text().split()
    pages = pages_in(CHECKOUT)
    pattern = r"docs/[a-z/-]+\.md|p2pfleet manual [a-z][a-z/-]+"
    command = ["git", "grep", "-ohE", pattern, "--", "p2pfleet", "nodes"]
    named = set(subprocess.check_output(command, cwd=CHECKOUT, text=True).splitlines())
    assert len(named) > 10
    for one in named:
        file = pages[find(one.removeprefix("p2pfleet manual "), list(pages))]
        assert file.relative_to(CHECKOUT).as_posix() in listed
