"""The consent text names the limits that are in force, and those limits hold."""

from __future__ import annotations

import logging
import re
from contextlib import closing
from pathlib import Path

import pytest

from p2pfleet.adapters.store import FilePacks
from p2pfleet.adapters.telemetry.sensors.heat import Heat
from p2pfleet.cli.node import agreement
from p2pfleet.cli.node.config_text import config_lines
from p2pfleet.config.editing import edited
from p2pfleet.config.network_file import save_network
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node import logs
from p2pfleet.node.agreement import agreement_text as terms
from p2pfleet.node.disk_use import reserve_for_records
from p2pfleet.resources import resource_path

MIB = 2**20
PROFILE = (resource_path("nodes") / "volunteer/node.toml").read_text()
STORED = (Path(__file__).parents[2] / "compat/data/0.2.0/volunteer.toml").read_text()


def configured(folder: Path, text: str | None) -> NodeConfig:
    save_network(folder / "network.toml", NetworkFile(NetworkParameters("lab")))
    if text is not None:
        (folder / "node.toml").write_text(text)
    return load_config(None, data_dir=folder)


@pytest.mark.parametrize(
    ("text", "heat", "said"),
    [
        (PROFILE, Heat(50, 100), "pauses at 85 °C"),
        (None, Heat(50, None), "pauses at 85 °C"),
        (PROFILE, Heat(50, 80), "pauses at 75 °C"),
        (PROFILE, None, "no temperature sensor, so no heat limit applies"),
        (STORED, Heat(50, 100), "No limit is set"),
        (STORED.replace("# max_cpu_c", "max_cpu_c"), None, "stays paused"),
    ],
    ids=["profile", "no file", "critical", "virtual", "stored", "stored limit"],
)
def test_the_heat_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str | None, heat: Heat | None, said: str
) -> None:
    monkeypatch.setattr(terms, "cpu_heat", lambda: heat)
    lines = agreement.agreement_text(configured(tmp_path, text))
    assert said in " ".join(" ".join(lines).split())


@pytest.mark.parametrize(
    ("heat", "limits"), [(Heat(50, 100), ["85"]), (Heat(50, 80), ["75"]), (None, [])]
)
def test_config_check_names_the_heat_limit_that_applies(tmp_path, monkeypatch, heat, limits):
    monkeypatch.setattr(terms, "cpu_heat", lambda: heat)
    text = "\n".join(config_lines(configured(tmp_path, PROFILE), [], agreed=True))
    assert re.findall(r"(\d+) °C in the processor", text) == limits


def test_a_heat_limit_from_the_dashboard_needs_no_sensor(tmp_path: Path) -> None:
    changed = edited(STORED, {"max_cpu_celsius": 80}, configured(tmp_path, STORED))
    assert configured(tmp_path, changed).energy.run_without_cpu_sensor


def test_records_and_blobs_together_stay_within_the_quota(tmp_path: Path) -> None:
    def used() -> int:
        return sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file())

    with closing(FilePacks(tmp_path / "packs", 8 * MIB, 0)) as packs:
        for number in range(8):
            packs.add(bytes([number]) * MIB)
        (tmp_path / "node.sqlite").write_bytes(bytes(3 * MIB))
        reserve_for_records(tmp_path, packs, 8 * MIB)
        assert used() <= 8 * MIB
        with pytest.raises(P2pfleetError, match="quota"):
            packs.add(bytes(5 * MIB))


def test_a_log_file_does_not_grow_without_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "FILE_BYTES", 1000)
    with logs.logged_aside(tmp_path / "client.log", "info"):
        for _ in range(100):
            logging.getLogger("p2pfleet").info("x" * 100)
    assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= 2000
