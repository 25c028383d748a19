"""``policy preview``: what a recorded day would have been like, told and drawn."""

from __future__ import annotations

import itertools
import json
import os
import runpy
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from p2pfleet.core.errors import ExitCode
from p2pfleet.energy.preview.picture_file import CONVERTERS
from p2pfleet.resources import resource_path
from tests.cli.conftest import Invoke, document

MADE_UP = resource_path("testnet", "days", "commuter.jsonl")
T0 = 1_773_100_800_000
MINUTE = 60_000

AS_A_CAR = ("policy", "preview", "--profile", "vehicle", "--set", "max_price_per_kwh=0.35")


@pytest.fixture(autouse=True)
def in_utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def recorded(path: Path, *lines: dict[str, Any]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path


def whole(day: str) -> list[tuple[str, str, str]]:
    return [tuple(line.split()) for line in day.split("\n") if line]  # type: ignore[misc]


def spans(view: dict[str, Any]) -> list[tuple[str, str, str]]:
    return [(one["from"][11:16], one["action"], one["code"]) for one in view["spans"]]


def test_the_made_up_day_of_a_car_is_told_reason_by_reason(invoke: Invoke) -> None:
    view = document(invoke(*AS_A_CAR, "--day", "commuter", "--json"))

    assert spans(view) == whole("""
00:00 pause battery
01:41 run free
03:59 pause asleep
05:40 pause updating
06:11 run free
06:25 pause asleep
07:00 pause climate
07:20 pause user_present
07:23 pause driving
07:58 pause user_present
08:00 pause unplugged
08:15 pause asleep
16:45 pause user_present
16:48 pause driving
17:25 pause user_present
17:28 pause price
17:43 pause asleep
20:46 pause stale
21:20 pause asleep
22:01 run free
22:31 throttle battery_warm
22:39 throttle battery_warm
23:01 throttle battery_warm
23:04 pause asleep
""")
    lengths = ("hours_run", "hours_throttled", "hours_paused", "hours_not_recorded")
    assert sum(view[each] for each in lengths) == pytest.approx(view["hours"]) == 24
    assert view["reasons"][0] == {"code": "asleep", "pauses": 6, "minutes": 926}
    assert view["spans"][0]["sentence"] == ("paused: battery 52 %, resumes at 65 %, about 01:44")
    assert view["warnings"] == []


def test_the_made_up_car_computes_as_long_as_the_manual_says(invoke: Invoke) -> None:
    view = document(
        invoke("policy", "preview", "--profile", "vehicle", "--day", "commuter", "--json")
    )
    assert 3 < view["hours_run"] + view["hours_throttled"] < 4


def test_the_made_up_day_is_what_its_script_makes(tmp_path: Path) -> None:
    script = tmp_path / "make.py"
    shutil.copy(MADE_UP.with_name("make.py"), script)
    runpy.run_path(str(script), run_name="__main__")
    assert (tmp_path / "commuter.jsonl").read_bytes() == MADE_UP.read_bytes()


def test_who_allows_more_sees_more_hours(invoke: Invoke) -> None:
    def hours(*changes: str) -> float:
        named = [part for change in changes for part in ("--set", change)]
        view = document(invoke(*AS_A_CAR, "--day", MADE_UP, *named, "--json"))
        return float(view["hours_run"] + view["hours_throttled"])

    usual, lower = hours(), hours("min_soc_pct=50")
    assert lower - usual == pytest.approx(1 + 41 / 60)
    assert hours("min_soc_pct=50", "power_source=any") - lower == pytest.approx(14 / 60)
    assert hours('windows=[{start="01:00", end="05:00"}]', "min_soc_pct=50") == pytest.approx(
        3 - 1 / 60
    )


def test_figures_come_from_the_watts_that_the_owner_measured(home: Path, invoke: Invoke) -> None:
    home.mkdir()
    threads = os.cpu_count() or 1
    (home / "node.toml").write_text(
        f'[meter]\nidle_w = 10\nfull_w = {10 + 40 * threads}\ncurrency = "EUR"\n'
        "[energy]\ndaily_kwh_cap = 0.5\n"
    )
    view = document(invoke("policy", "preview", "--day", "commuter", "--json"))

    # 40 W reach half a kilowatt-hour after 12 and a half hours; what was really used is not asked.
    assert spans(view) == [("00:00", "run", "free"), ("12:30", "pause", "daily_kwh")]
    assert view["kwh"] == pytest.approx(0.5, abs=0.001)
    assert view["cost"] == pytest.approx(0.04 * (6 * 0.22 + 3 * 0.31 + 3.5 * 0.27), rel=0.01)
    assert view["units"] == 75
    text = invoke("policy", "preview", "--day", "commuter").stdout
    assert "12 h 30 min of 24 h computing: 0.5 kWh, cost 0.13 EUR" in text
    assert "A running unit draws 40 W, based on idle_w and full_w." in text


def test_the_past_week_is_looked_at_unless_a_day_is_named(home: Path, invoke: Invoke) -> None:
    nothing = invoke("policy", "preview", "--json")
    assert nothing.exit_code == ExitCode.USAGE
    assert "--day commuter" in document(nothing)["error"]["advice"]

    for day in (10, 11):
        begin = T0 + (day - 10) * 86_400_000
        recorded(
            home / "heard" / f"2026-03-{day}.jsonl",
            *({"utc_ms": begin + part * MINUTE, "others_cpu_pct": part % 2} for part in range(60)),
        )
    view = document(invoke("policy", "preview", "--json"))
    assert spans(view) == [
        ("00:00", "run", "free"), ("00:59", "off", "off"), ("00:00", "run", "free"),
    ]  # fmt: skip
    assert "try --profile vehicle" in view["warnings"][0]


def test_who_was_off_knows_nothing_of_before(tmp_path: Path, invoke: Invoke) -> None:
    parked = {"is_in_park": True, "alive": ["car"]}
    day = recorded(
        tmp_path / "day.jsonl",
        {"utc_ms": T0, **parked},
        {"utc_ms": T0 + MINUTE, "alive": ["car"]},
        {"utc_ms": T0 + 60 * MINUTE, "alive": ["car"]},
        {"utc_ms": T0 + 61 * MINUTE, "alive": ["car"]},
        {"utc_ms": T0 + 62 * MINUTE, **parked},
        {"utc_ms": T0 + 64 * MINUTE, "alive": ["car"]},
    )
    view = document(
        invoke("policy", "preview", "--day", day, "--set", "only_parked=true", "--json")
    )
    assert spans(view) == [
        ("00:00", "run", "free"), ("00:01", "off", "off"), ("01:00", "pause", "unheard"),
        ("01:03", "run", "free"),
    ]  # fmt: skip


def test_a_preference_that_the_recording_cannot_serve_is_named(invoke: Invoke) -> None:
    view = document(
        invoke(
            "policy", "preview", "--day", "commuter", "--set", "run_if_user_active=false",
            "--set", "power_source=solar", "--json",
        )
    )  # fmt: skip
    assert [warning.split()[0] for warning in view["warnings"][:-1]] == [
        "energy.power_source", "energy.run_if_user_active",
    ]  # fmt: skip
    assert "--set power_source=any" in view["warnings"][0]


@pytest.mark.parametrize(
    ("arguments", "mistake"),
    [
        (("--set", "min_soc_pct"), "min_soc_pct: write it like min_soc_pct=50"),
        (("--set", "min_soc_pct=120"), "energy.min_soc_pct"),
        (("--set", "min_sock=1"), "there is no such key here"),
        (("--set", "min_soc_pct=1\nmax = 2"), "energy.min_soc_pct"),
        (("--output", "day.jpg"), "neither in .svg nor in .png"),
        (("--day", "nowhere.jsonl"), "There is no file nowhere.jsonl"),
    ],
)
def test_what_cannot_be_meant_is_refused(
    invoke: Invoke, arguments: tuple[str, ...], mistake: str
) -> None:
    result = invoke("policy", "preview", "--day", "commuter", *arguments)
    assert result.exit_code in (ExitCode.USAGE, ExitCode.FAILED)
    assert mistake in result.stderr


# ---- the picture ---------------------------------------------------------------------------------

SVG = "{http://www.w3.org/2000/svg}"


def test_a_day_is_drawn_with_every_pause_named(tmp_path: Path, invoke: Invoke) -> None:
    file = tmp_path / "day.svg"
    assert invoke(*AS_A_CAR, "--day", "commuter", "--output", file).exit_code == 0
    drawn = ElementTree.parse(file).getroot()
    texts = [text.text for text in drawn.iter(f"{SVG}text")]

    for word in (
        "battery low", "update", "climate control", "driving", "not plugged in", "car asleep",
        "car occupied", "price too high", "no recent data", "battery warm",
    ):  # fmt: skip
        assert word in texts
    assert texts.count("driving") == 2
    blocks = [rect for rect in drawn.iter(f"{SVG}rect") if rect.find(f"{SVG}title") is not None]
    assert len(blocks) == 24
    # They lie side by side, over all of the day.
    edges = [(float(each.attrib["x"]), float(each.attrib["width"])) for each in blocks]
    for (x, width), (after, _) in itertools.pairwise(edges):
        assert x + width == pytest.approx(after, abs=0.2)
    assert edges[0][0] == 64
    assert sum(edges[-1]) == pytest.approx(1136, abs=0.2)


def test_a_week_has_a_panel_a_day_by_local_time(
    home: Path, tmp_path: Path, invoke: Invoke, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    time.tzset()
    file = tmp_path / "day.svg"
    assert invoke(*AS_A_CAR, "--day", "commuter", "--output", file).exit_code == 0
    text = file.read_text()
    assert "Tuesday, 10 March 2026" in text
    assert "Wednesday, 11 March 2026" in text
    assert "local time (JST)" in text


def test_a_png_needs_a_program_that_draws(
    tmp_path: Path, invoke: Invoke, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "day.png"
    installed = [name for name in CONVERTERS if shutil.which(name)]
    with monkeypatch.context() as context:
        context.setenv("PATH", str(tmp_path))
        refused = invoke(*AS_A_CAR, "--day", "commuter", "--output", file)
    assert refused.exit_code == ExitCode.USAGE
    assert "day.svg: every browser shows it" in refused.stderr
    assert not file.exists()
    if not installed:
        pytest.skip("a PNG needs rsvg-convert (librsvg2-bin), resvg or inkscape")
    assert invoke(*AS_A_CAR, "--day", "commuter", "--output", file).exit_code == 0
    assert file.read_bytes().startswith(b"\x89PNG\r\n")
