"""The rule that says which work a machine can do."""

import pytest

from p2pfleet.runtime.abilities import Setup, abilities


@pytest.mark.parametrize(
    ("setup", "can", "remedies"),
    [
        (Setup("native"), "yes", []),
        (Setup("browser", "all"), "yes", []),
        (Setup("browser", "none"), "no", ["gpu", "trust"]),
        (Setup("browser", "some"), "no", ["gpu", "trust"]),
        (Setup("browser"), "no", ["gpu"]),
        (Setup("browser", "none", "passed"), "partly", ["trust"]),
        (Setup("browser", "none", "failed"), "no", ["trust"]),
        (Setup("nowhere", "none"), "no", ["trust"]),
        (Setup("tabs"), "no", []),
    ],
)
def test_who_generates_text(setup: Setup, can: str, remedies: list[str]) -> None:
    *_, last = (one for one in abilities(setup) if one["work"] in ("all", "generation"))
    assert (last["can"], last["remedies"]) == (can, remedies)


@pytest.mark.parametrize(
    ("setup", "download_mb", "remedies"),
    [
        (Setup("native", unit_mb=3000), 2000, []),
        (Setup("native", unit_mb=2999), 2000, [["memory"]]),
        (Setup("browser", "none", "off", 3000, 4512), 2000, []),
        (Setup("browser", "none", "off", 3000, 4511), 2000, [["memory"]]),
        (Setup("browser", "all", "off", 3000, 4511), 2000, []),
        (Setup("browser", "none", "off", 3000, 99_000), 3585, [["trust"]]),
    ],
)
def test_the_largest_jobs_need_memory(setup: Setup, download_mb: int, remedies: list) -> None:
    found = abilities(setup, download_mb, 3000)
    assert [one["remedies"] for one in found if one["work"] == "largest"] == remedies
