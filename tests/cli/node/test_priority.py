"""A node that cannot yield to other programs pauses for them, unless its owner chose otherwise."""

from types import SimpleNamespace

import pytest

from p2pfleet.cli.node import run
from p2pfleet.config.node_file import load_config
from p2pfleet.doctor import machine
from p2pfleet.doctor.finding import CheckContext
from p2pfleet.node.settings import Settings
from p2pfleet.runtime.power import priority
from tests.support.cli.machine import earnest, sandbox, started  # noqa: F401


@pytest.mark.parametrize(
    ("standing", "worker", "energy", "most", "dwell_s"),
    [
        ("competes", True, 'based_on = "none"\ndwell_s = 0', 25, 0),  # as 0.6.0 wrote it
        ("competes", True, 'based_on = "none"\nmax_others_cpu_pct = false', None, 60),
        ("competes", True, 'based_on = "none"\nmax_others_cpu_pct = 60', 60, 60),
        ("allotted", True, 'based_on = "none"', None, 60),
        ("yields", True, 'based_on = "none"', None, 60),
        ("competes", False, 'based_on = "none"', None, 60),
        ("competes", False, 'based_on = "vehicle"', 25, 60),
        ("competes", False, 'based_on = "home"', 25, 10),
        ("competes", False, 'based_on = "home"\nmax_price_per_kwh = 0.2', 25, 60),
        ("yields", False, 'based_on = "home"', 25, 60),
    ],
)
def test_the_pause_for_load_is_a_default_that_doctor_reports(
    invoke, earnest, started, monkeypatch, standing, worker, energy, most, dwell_s  # noqa: F811
):  # fmt: skip
    sandbox(monkeypatch, "A")
    for module in (run, priority):
        monkeypatch.setattr(module, "cpu_standing", lambda: standing)
    (earnest / "node.toml").write_text(f"worker = {str(worker).lower()}\n[energy]\n{energy}\n")
    assert invoke("run", "--agree").exit_code == 0
    (config,) = started
    assert (config.energy.max_others_cpu_pct, config.energy.dwell_s) == (most, dwell_s)
    status = {"priority": priority.priority_view(config.energy)}
    (found,) = machine.priority(CheckContext(earnest, config, status))
    competes = standing == "competes"
    assert ("cannot yield" in found.seen, f"over {most} %" in found.seen) == (
        competes,
        competes and bool(most),
    )
    assert found.level == ("warning" if competes and not most else "ok")


def test_a_change_of_another_setting_keeps_that_pause(earnest):  # noqa: F811
    (earnest / "node.toml").write_text('[energy]\nbased_on = "vehicle"\n')
    settings = Settings(SimpleNamespace(config=load_config(None, data_dir=earnest, competes=True)))
    assert settings._save({"display_name": "Ann"}).energy.max_others_cpu_pct == 25
    assert settings._save({"max_others_cpu_pct": False}).energy.max_others_cpu_pct is None
