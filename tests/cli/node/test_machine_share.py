"""A new volunteer gets all cores but one and says so; one that was set up before gets no more."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfleet.config.machine_share import MachineShare, share_of
from p2pfleet.config.node_file import load_config
from p2pfleet.node.settings import Settings
from p2pfleet.service.systemd_unit import unit_text
from tests.cli.conftest import Invoke, document
from tests.support.cli.machine import NO_LIMITS, Started, earnest, machine, started, used

__all__ = ["earnest", "started"]

RELEASED_AGREEMENT = '{"version": 1, "agreed": true, "by": "terminal", "at_ms": 1, "told": true}'


@pytest.fixture(autouse=True)
def workstation(monkeypatch: pytest.MonkeyPatch) -> None:
    machine(monkeypatch, 16, 16)


@pytest.mark.parametrize(
    ("cores", "memory_mb", "share"),
    [
        (16, 16_384, (15, 8192, 8192)),
        (1, 16_384, (1, 8192, 8192)),
        (64, 16_384, (16, 8192, 8192)),
        (4, 3_790, (3, 2048, 2048)),
        (4, 1_024, (1, 768, 768)),
        (4, 50, (1, 64, 64)),
        (2048, 2**23, (1024, 2**20, 2**20)),
    ],
)
def test_the_share_suits_the_machine(cores: int, memory_mb: int, share: tuple[int, ...]) -> None:
    assert share_of(cores, memory_mb) == MachineShare(*share)


def test_init_writes_the_share_and_the_agreement_names_it(invoke: Invoke, home: Path) -> None:
    done = invoke("init", "--agree")
    assert done.exit_code == 0, done.output
    assert used(load_config(None)) == (15, 8192)
    assert "slots = 15\n" in (home / "node.toml").read_text()
    assert load_config(None).unit_limits.memory_bytes == 8 << 30
    for figure in ("15 of the 16", "8,192 of 16,384 MiB", "75 W"):
        assert figure in done.stderr
    assert "MemoryMax=10240M" in unit_text(load_config(None), Path("/python"), system=True)


@pytest.mark.parametrize(
    ("gib", "expected"),
    [(32, (10240, 6144)), (24, (6144, 6144)), (16, (5632, 2560)), (8, (2048, 2048))],
)
def test_a_new_volunteer_can_add_its_gpu(
    invoke: Invoke, home: Path, monkeypatch: pytest.MonkeyPatch, gib: int, expected: tuple[int, int]
) -> None:
    machine(monkeypatch, 8, gib)
    invoke("init")
    file = home / "node.toml"
    file.write_text(f"gpu = true\nbrowser = false\n{file.read_text()}")
    config = load_config(None)
    assert (config.memory_mb, config.browser_mb) == expected


def test_a_unit_keeps_the_limit_of_an_agreement_under_a_release(earnest: Path) -> None:
    share = '"share": {"slots": 15, "memory_mb": 2048, "total_memory_mb": 8192}'
    (earnest / "agreement.json").write_text(f"{RELEASED_AGREEMENT[:-1]}, {share}}}")
    assert load_config(None).memory_mb == 2048


def test_a_vehicle_keeps_one_slot(invoke: Invoke) -> None:
    invoke("init", "--profile", "vehicle")
    assert used(load_config(None)) == (1, 1024)


@pytest.mark.parametrize("profile", [(), ("--profile", "volunteer")])
def test_a_folder_without_a_file_keeps_the_share_that_it_agreed_to(
    invoke: Invoke,
    earnest: Path,
    started: Started,
    monkeypatch: pytest.MonkeyPatch,
    profile: tuple[str, ...],
) -> None:
    assert "15 of the 16" in invoke("run", "--agree", *profile).stderr
    machine(monkeypatch, 64, 256)
    invoke("run", *profile)
    invoke("agreement", "withdraw")
    invoke("agreement", "accept", "--yes")
    invoke("run", *profile)
    assert [used(config) for config in started] == [(15, 8192)] * 3


def test_saving_a_preference_keeps_the_share(invoke: Invoke, earnest: Path) -> None:
    invoke("agreement", "accept", "--yes")
    Settings(SimpleNamespace(config=load_config(None)))._save({"cpu_percent": 50})
    saved = load_config(None)
    assert (saved.file, used(saved)) == (earnest / "node.toml", (15, 8192))


def test_a_folder_that_agreed_under_a_release_keeps_one_slot(
    invoke: Invoke, earnest: Path, started: Started
) -> None:
    (earnest / "agreement.json").write_text(RELEASED_AGREEMENT)
    for command in (("run",), ("run", "--profile", "volunteer"), ("init",), ("run",)):
        assert invoke(*command).exit_code == 0
    assert [used(config) for config in started] == [(1, 2048)] * 3


@pytest.mark.parametrize(("text", "expected"), [("", (1, 2048)), ("slots = 8\n", (8, 16_384))])
def test_an_existing_file_keeps_its_meaning(
    invoke: Invoke, earnest: Path, started: Started, text: str, expected: tuple[int, int]
) -> None:
    (earnest / "node.toml").write_text(text + NO_LIMITS)
    invoke("run", "--agree")
    assert used(started[0]) == expected


def test_a_unit_may_not_get_more_than_all_units(invoke: Invoke, earnest: Path) -> None:
    (earnest / "node.toml").write_text(f"memory_mb = 3072\ntotal_memory_mb = 2048\n{NO_LIMITS}")
    error = document(invoke("config", "check", "--json"))["error"]
    assert "2048 MiB is less than memory_mb (3072 MiB)" in error["message"]


def test_doctor_judges_the_total(invoke: Invoke, monkeypatch: pytest.MonkeyPatch) -> None:
    from p2pfleet.doctor.machine import memory

    monkeypatch.setattr("p2pfleet.doctor.machine.memory_limits_ignored", lambda: False)
    invoke("init")
    context = SimpleNamespace(config=load_config(None), status=None)
    assert memory(context).level == "ok"
    machine(monkeypatch, 16, 5)
    assert "Set memory_mb and total_memory_mb in node.toml to 4096" in memory(context).advice
