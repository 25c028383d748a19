"""Real nodes of each release, taken from the git history, beside nodes of this code."""

from __future__ import annotations

import json

import numpy as np
import pytest

from tests.compat.conftest import RELEASES, with_version
from tests.e2e.local import affine_model, inputs
from tests.support.e2e.releases import CHECKOUT, run

pytestmark = [pytest.mark.e2e, pytest.mark.long]

UNITS = 60


@with_version(*RELEASES)
@pytest.mark.parametrize("released", ["publisher", "volunteers"])
def test_a_job_with_a_liar_completes_across_versions(old, version, released, tmp_path):
    audits = version != "0.1.0"
    publisher, volunteers = (old, CHECKOUT) if released == "publisher" else (CHECKOUT, old)
    # A publisher of 0.1.0 does not audit, so it stands one liar only.
    liars = 1 if released == "publisher" and not audits else 2
    model, files = affine_model(tmp_path / "model.onnx"), inputs(tmp_path / "in", UNITS)
    net = tmp_path / "net"
    assert run(old, "--version") != run(CHECKOUT, "--version"), "PYTHONPATH chooses the code"

    def check_job(name: str, *terms) -> None:
        results, data = tmp_path / f"{name}-results", tmp_path / f"{name}-data"
        run(
            publisher, "submit", model, *files, "--network", net / "network.toml",
            "--data-dir", data, "--output", results, *terms,
        )  # fmt: skip
        report = json.loads((results / "report.json").read_text())
        assert ("basis" in report) == (audits or released == "volunteers")
        recent = "skipped" in report.get("basis", ())
        assert recent == (released == "volunteers" or version not in ("0.1.0", "0.2.0")), (
            "who published"
        )
        outputs = [np.load(path)["y"] for path in sorted((results / "outputs").iterdir())]
        assert len(outputs) == UNITS
        assert all(np.all(np.abs(each) <= 1) for each in outputs), "a liar's bytes are no tanh"
        run(
            CHECKOUT,
            "verify",
            results,
            "--data-dir",
            data,
            codes=(0,) if "basis" in report else (3,),
        )

    run(volunteers, "testnet", "up", "--nodes", 5, "--liars", liars, "--dir", net)
    try:
        if liars == 2:
            # Two liars make a quorum, and a sample finds their results only with some probability.
            check_job("colluding", "--audit", 1)
            run(volunteers, "pause", "--data-dir", net / "node-4")
        check_job("outvoted")
    finally:
        run(volunteers, "testnet", "down", "--dir", net)
