"""``energy``: what is shown of the ledger, of a running node's and of a folder's."""

from __future__ import annotations

import csv
import io
import time
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.adapters.store import SqliteStore, lock_data_dir
from p2pfleet.config.network_file import save_network
from p2pfleet.core.effects import SaveJob
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.metering import UJ_A_KWH, Amount, Entry, MeterConfig
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.energy.usage import CSV_COLUMNS, ledger_view
from p2pfleet.ports.meter import MeterState
from p2pfleet.runtime.power.metering import local_day
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import FakeNode
from tests.runtime.signed_bodies import CAROL, manifest

JOB, OTHERS = JobId(manifest(1).hash), JobId(manifest(2, publisher=CAROL).hash)
HALF = UJ_A_KWH // 2
KNOWN = Amount(
    energy_uj=HALF, units=4, cpu_us=1_500_000, priced_uj=HALF // 2, cost=0.05, sunlit_uj=HALF,
    solar_uj=HALF // 4, sourced_uj=HALF, battery_uj=HALF,
)  # fmt: skip
UNKNOWN = Amount(energy_uj=HALF, units=1)
PACK = MeterConfig(pack_price=9000.0, pack_kwh=60.0, currency="EUR")


def today() -> int:
    return local_day(time.time_ns() // 1_000_000)


def fill(store: SqliteStore, day: int) -> None:
    store.apply(
        [
            SaveJob(JOB, manifest(1), own=True),
            SaveJob(OTHERS, manifest(2, publisher=CAROL), own=False),
        ]
    )
    store.energy.add(day, [Entry("units", "rapl", KNOWN, JOB, 3)])
    store.energy.add(
        day,
        [
            Entry("units", "calibrated", UNKNOWN, JOB, 4),
            Entry("units", "calibrated", UNKNOWN, OTHERS, 9),
            Entry("node", "calibrated", Amount(energy_uj=3_600_000_000)),
            Entry("awake", "configured", Amount(energy_uj=HALF)),
        ],
    )


@pytest.fixture
def found(tmp_path: Path) -> Any:
    store = SqliteStore.open(tmp_path / "store.sqlite")
    fill(store, 20_000)
    yield ledger_view(store.energy, PACK, 20_000, days=7, meter=MeterState("rapl", ("No meter.",)))
    store.close()


@pytest.fixture
def folder(home: Path) -> Path:
    """The default data folder, in which no node runs any more."""
    with lock_data_dir(home):
        store = SqliteStore.open(home / "node.sqlite")
        fill(store, today())
        store.close()
    return home


def row(rows: list[dict[str, Any]], **where: Any) -> dict[str, Any]:
    (only,) = [each for each in rows if all(each[key] == value for key, value in where.items())]
    return only


# ---- the view ------------------------------------------------------------------------------------


def test_measurements_and_estimates_stand_in_rows_of_their_own(found: dict[str, Any]) -> None:
    rows = {(each["for"], each["method"]): each["measured"] for each in found["totals"]}
    assert rows == {
        ("units", "rapl"): True,
        ("units", "calibrated"): False,
        ("node", "calibrated"): False,
        ("awake", "configured"): False,
    }
    assert [each["day"] for each in found["days"]] == ["2024-10-04"] * 4


def test_figures_are_what_they_say(found: dict[str, Any]) -> None:
    known = row(found["totals"], method="rapl")
    assert (known["kwh"], known["joules_a_unit"], known["units"]) == (0.5, 450_000.0, 4)
    assert (known["cost"], known["cost_known"]) == (0.05, 0.5)
    assert (known["solar_share"], known["solar_known"]) == (0.25, 1.0)
    assert known["battery_kwh"] == 0.5
    assert known["wear"] == pytest.approx(0.5 * 9000 / (1500 * 60))


def test_what_is_not_known_is_none_and_never_nothing(found: dict[str, Any]) -> None:
    unknown = row(found["totals"], method="calibrated", **{"for": "units"})
    for name in ("cost", "carbon_g", "solar_share", "battery_kwh", "wear"):
        assert unknown[name] is None
    assert unknown["cost_known"] == 0.0


def test_every_method_that_was_used_and_every_assumption_is_named(found: dict[str, Any]) -> None:
    said = "\n".join(found["assumptions"])
    assert "GPU" in said
    assert "rapl: the processor's energy counter" in said
    assert "configured: seconds awake" in said
    assert "a guess" in said
    assert "9000 EUR for a pack of 60 kWh" in said
    assert "external meter" not in said
    assert found["missing"] == ["No meter."]


# ---- the command ---------------------------------------------------------------------------------


def test_a_running_node_is_asked(invoke: Invoke, node: FakeNode, found: dict[str, Any]) -> None:
    node.answers["energy"] = lambda _: found
    shown = invoke("energy")
    assert shown.exit_code == 0, shown.output
    assert "measured" in shown.stdout
    assert "estimate" in shown.stdout
    assert "0.0500 (of 50 %)" in shown.stdout
    assert "0.5000 kWh" in shown.stdout
    assert "3600.000 J" in shown.stdout
    assert "assumptions:" in shown.stdout
    assert document(invoke("energy", "--json", "--days", 3, "--job", JOB.hex())) == found
    assert node.of("energy")[-1] == {"days": 3, "job": JOB.hex()}


def test_without_a_node_the_folder_is_read(invoke: Invoke, folder: Path) -> None:
    save_network(folder / "network.toml", NetworkFile(manifest_network()))
    found = document(invoke("energy", "--json"))
    assert len(found["days"]) == 4
    assert {each["job"] for each in found["jobs"]} == {JOB.hex(), OTHERS.hex()}
    assert found["units"] == []
    one = document(invoke("energy", "--json", "--job", OTHERS.hex()[:8]))
    assert [(each["unit"], each["kwh"]) for each in one["units"]] == [(9, 0.5)]
    assert [each["for"] for each in one["days"]] == ["units"]
    unknown = invoke("energy", "--job", "ff" * 8)
    assert unknown.exit_code == ExitCode.USAGE
    assert "is not known in this folder" in unknown.stderr


def manifest_network() -> Any:
    from p2pfleet.core.model.network import NetworkParameters

    return NetworkParameters("testnet-energy", testnet=True)


def test_a_folder_in_which_nothing_ever_ran_says_so(invoke: Invoke, home: Path) -> None:
    result = invoke("energy")
    assert result.exit_code == ExitCode.NO_NODE
    assert "no energy was ever metered" in result.stderr


def test_a_sheet_has_a_line_for_each_row_and_says_of_what_level(
    invoke: Invoke, node: FakeNode, found: dict[str, Any]
) -> None:
    node.answers["energy"] = lambda _: found
    sheet = invoke("energy", "--csv").stdout
    rows = list(csv.DictReader(io.StringIO(sheet)))
    assert tuple(rows[0]) == tuple(CSV_COLUMNS)
    assert [each["row"] for each in rows] == ["day"] * 4 + ["job"] * 3
    assert {each["cost"] for each in rows} == {"", "0.05"}


@pytest.mark.parametrize(
    "wrong", [("--csv", "--json"), ("--days", "0"), ("--days", "1001"), ("--job", "xyz")]
)
def test_what_does_not_go_together_or_cannot_be_is_refused(
    invoke: Invoke, home: Path, wrong: tuple[str, ...]
) -> None:
    assert invoke("energy", *wrong).exit_code == ExitCode.USAGE


def test_an_empty_ledger_is_no_error(invoke: Invoke, node: FakeNode, tmp_path: Path) -> None:
    store = SqliteStore.open(tmp_path / "store.sqlite")
    nothing = ledger_view(store.energy, MeterConfig(), 20_000, days=1)
    store.close()
    node.answers["energy"] = lambda _: nothing
    assert "no energy was metered" in invoke("energy").stdout
