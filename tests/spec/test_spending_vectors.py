"""Check energy reports against their vectors, and that the checker detects corruption."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.core.model.ids import PeerId, cid_of, sha256
from p2pfleet.core.model.job import Exact, FixedQuorum, Limits
from p2pfleet.core.rules.spending import energy_uj, judge_spent, told_step
from p2pfleet.core.wire.messages import Manifest

PROTOCOL = Path(__file__).parents[2] / "protocol"
CASES = json.loads((PROTOCOL / "vectors" / "spending.json").read_text("utf-8"))["cases"]
STEPS = [one for one in CASES if one["judged"] == "step"]
TOLD = [one for one in CASES if one["judged"] == "spent"]


def by_name(case: dict[str, Any]) -> str:
    return str(case["about"])


@pytest.mark.parametrize("case", STEPS, ids=by_name)
def test_energy_is_rounded_as_the_chapter_says(case: dict[str, Any]) -> None:
    assert told_step(case["spent_uj"], case["most_uj"]) == case["step"]


@pytest.mark.parametrize("case", TOLD, ids=by_name)
def test_what_a_job_took_is_judged_as_the_chapter_says(case: dict[str, Any]) -> None:
    manifest = None
    if case["job"] is not None:
        cid = cid_of(b"")
        limits = Limits(2**20, case["job"]["cpu_ms"], 1)
        manifest = Manifest(
            sha256(b""), PeerId(bytes(32)), "a job", cid, 0, cid, 0, case["job"]["units"], 0,
            limits, Exact(), FixedQuorum(2, 5), 1, 60_000, 0, 1, bytes(16),
        )  # fmt: skip
    verdict = judge_spent(case["step"], manifest, case["own"], case["over"])
    assert type(verdict).__name__.lower() == case["verdict"].split()[0]
    assert energy_uj(case["step"]) == case["energy_uj"]


@pytest.mark.parametrize(
    ("field", "change"),
    [
        ("step", lambda value: 1 if value is None else value - 1),
        ("energy_uj", lambda value: value + 1),
        ("verdict", lambda value: value + "!"),
    ],
)
def test_the_independent_checker_would_notice(
    monkeypatch: pytest.MonkeyPatch, field: str, change: Callable[[Any], Any]
) -> None:
    monkeypatch.syspath_prepend(str(PROTOCOL))
    from check_vectors import check_file  # type: ignore[import-not-found]

    assert check_file("spending", {"cases": CASES}) == []
    changed = [case | {field: change(case[field])} for case in CASES if field in case]
    assert changed
    for case in changed:
        assert check_file("spending", {"cases": [case]}), case["about"]


def test_a_told_step_is_off_by_a_fifth_at_the_most() -> None:
    for spent_uj in (10, 12, 99, 12_345, 2_700_000, 3_600_000_000_000, 5 * 10**16):
        step = told_step(spent_uj, 10**18)
        assert step is not None
        assert 0.8 < energy_uj(step) / spent_uj < 1.25
