"""A published model completes with the default terms on volunteers of two numeric classes."""

from __future__ import annotations

import platform
import sys
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.evidence.verify import verify_results
from tests.masked_cpus import minilm
from tests.support.e2e.masked_nodes import masked_network, packages

__all__ = ["packages"]

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.skipif(
        (sys.platform, platform.machine()) != ("linux", "x86_64"),
        reason="imitates x86-64 CPUs on Linux on x86-64 only",
    ),
]

LEVELS = ("native", "sse")
UNITS, SENTENCES = 50, 4


@pytest.mark.parametrize(
    ("file", "each"), [(minilm.FLOAT32, 1), (minilm.QUANTISED, 2)], ids=["float32", "quantised"]
)
def test_minilm_completes_on_the_classes_that_it_suits_and_nobody_is_contradicted(
    packages: dict[str, Path], tmp_path: Path, file: str, each: int
) -> None:
    model = minilm.hub_file(file)
    chosen = {level: packages[level] for level in LEVELS}
    texts = minilm.sentences()[: UNITS * SENTENCES]
    units = minilm.write_units(tmp_path / "units", texts, SENTENCES)
    (_, one), (_, other) = (minilm.run(package, model, units) for package in chosen.values())
    differing = sum(not np.array_equal(a, b) for a, b in zip(one, other, strict=True))
    assert differing > UNITS // 2, "the classes compute different bytes"

    with masked_network(tmp_path, chosen, each) as network:
        classes = network.classes()
        assert len(set(classes.values())) == len(LEVELS)
        job = network.run(model, tmp_path / "units", tmp_path / "results", split=None, batch=None)
        assert (job["state"], job["settled"], job["failed"]) == ("completed", UNITS, 0), job
        assert (job["basis"]["wrong"], job["basis"]["near"]) == (0, 0)
        assert job["basis"]["wrong_share_max"] is not None
        # A quorum takes two, so the job cannot do without any of these.
        expected = network.alike() if file == minilm.QUANTISED else set(classes)
        assert (network.voters(job), len(expected)) == (expected, 2)
        print(f"{file}: {len(expected)} of {len(classes)} voted; {job['basis']['sentence']}")
        contradicted = network.contradicted()
        assert contradicted, "the publisher keeps records"
        assert not any(contradicted.values()), contradicted
    proof = verify_results(tmp_path / "results")
    assert (proof.problems, proof.settled) == ((), UNITS)
