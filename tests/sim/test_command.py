"""``p2pfleet sim``, and its reports of invalid scenarios and failing seeds."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.sim.scenario import MAX_FILE_BYTES, ScenarioError, load_scenario, parse_scenario
from tests.sim.worlds import table
from tests.support.sim import run

ALONE = """
about = "Nobody comes."
[[machines]]
name = "paula"
slots = 0
[[jobs]]
publisher = "paula-0"
units = 3
[expect]
within_ms = 20_000
"""


def test_every_mistake_in_a_scenario_is_reported_at_once() -> None:
    wrong = table(
        network={"loss": 2, "speed": 3, "latency_ms": [9, 1]},
        machines=[{"name": "V"}, {"count": 5}],
        more=1,
    )
    with pytest.raises(ScenarioError) as caught:
        parse_scenario(wrong, "wrong")
    places = [mistake.split(":")[0] for mistake in caught.value.mistakes]
    assert places == [
        "more", "network.loss", "network.speed", "network.latency_ms", "machines[0].name",
        "machines[1].name",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("changes", "part"),
    [
        ({"jobs": []}, "at least one is required"),
        ({"jobs": [{"publisher": "nobody", "units": 1}]}, "no machine is called 'nobody'"),
        (
            {"jobs": [{"publisher": "paula-0", "units": 1, "quorum": 9, "replicas_max": 8}]},
            "less than the quorum",
        ),
        ({"expect": {"wrong_share_max": 1.5}}, "expect.wrong_share_max"),
        ({"expect": {"seeds_min": 0}}, "expect.seeds_min"),
        ({"machines": [{"name": "paula"}, {"name": "paula"}]}, "the same name"),
        ({"machines": [{"name": "paula"}, {"name": "v", "count": 512}]}, "more than 512"),
        ({"faults": [{"kind": "crash", "machines": "w"}]}, "no kind is called 'w'"),
        ({"faults": [{"kind": "flood"}]}, "faults[0].kind"),
        ({"machines": {"name": "v"}}, "[[machines]]"),
        ({"network": 7}, "must be a table"),
    ],
)
def test_a_scenario_that_contradicts_itself_is_refused(
    changes: dict[str, object], part: str
) -> None:
    with pytest.raises(ScenarioError) as caught:
        parse_scenario(table(**changes), "wrong")
    assert part in str(caught.value)


def test_a_missing_invalid_or_oversized_scenario_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "s.toml"
    with pytest.raises(P2pfleetError, match="cannot be read"):
        load_scenario(path)
    path.write_bytes(b"\xff")
    with pytest.raises(ScenarioError, match="not valid TOML"):
        load_scenario(path)
    path.write_bytes(b"#" * (MAX_FILE_BYTES + 1))
    with pytest.raises(ScenarioError, match="longer than"):
        load_scenario(path)


def test_a_passing_run_exits_with_0_and_reports_its_speed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run("sim", "honest", "--json") == 0
    document = json.loads(capsys.readouterr().out)
    assert document["held"]
    assert document["events_a_second"] > 0
    assert document["runs"][0]["settled"] == document["runs"][0]["units"]


def test_a_failing_seed_prints_the_command_to_reproduce_it_and_the_story(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "alone.toml"
    path.write_text(ALONE)
    assert run("sim", str(path), "--seed", "5") == 1
    said = capsys.readouterr().out
    assert "3 units are undecided at the end; this one is open" in said
    assert f"reproduce with: p2pfleet sim {path} --seed 5 --story 0" in said
    assert "events of unit 0 of job 0, seed 5:" in said
    assert "Some checks FAILED" in said


def test_a_story_needs_a_single_seed_and_an_existing_unit() -> None:
    assert run("sim", "honest", "--seeds", "2", "--story", "1") == 2
    assert run("sim", "honest", "--story", "99999") == 2
    assert run("sim", "nowhere") != 0
