"""Test the number of its own cores that a publisher gives a new, a resumed and a retried job."""

from __future__ import annotations

import pytest
import trio

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.evidence.basis import restated
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.publishing.node.submit import submitter
from p2pfleet.runtime.basis import basis_view
from tests.core.samples import manifest
from tests.support.core.offers import TENTH
from tests.support.jobs.submitter import Desk
from tests.support.requests import flat_request


@pytest.mark.parametrize(
    ("terms", "testnet", "cores"),
    [
        ({}, False, 8), ({}, True, 0), ({"budget": 10}, False, 0), ({"own_cores": 0}, False, 0),
        ({"own_cores": 3}, True, 3), ({"own_cores": 99, "budget": 10}, False, 8),
    ],
)  # fmt: skip
def test_the_default_is_all_cores_except_on_a_testnet_or_with_a_budget(terms, testnet, cores):
    assert flat_request(**terms).cores_here(8, testnet) == cores


@pytest.fixture
def desk(tmp_path, monkeypatch):
    """A publisher of eight cores outside a testnet. ``cores`` is what its core was told."""
    found = Desk(tmp_path)
    found.cores, found.submitter._testnet = [], False

    async def carry_out(event):
        await trio.lowlevel.checkpoint()
        found.cores.append(event.cores)

    found.submitter._driver.carry_out = carry_out
    monkeypatch.setattr(submitter, "usable_cores", lambda: 8)
    return found


def test_a_resumed_job_takes_the_new_number_and_a_retry_the_first(desk):
    job = desk.submit(own_cores=2)
    assert {desk.submit(resume=True, own_cores=cores) for cores in (2, 0, None)} == {job}
    desk.retry(job, 1)
    assert desk.cores == [2, 0, 8, 2]


def test_the_basis_says_who_computed_how_much():
    tally = AuditTally(executed=640, covered=360, own=600)
    basis = basis_view(manifest(units=1_000, trust=TENTH), tally, 1_000)
    assert basis["sentence"].startswith(
        "600 of 1,000 units computed here and 400 by volunteers; 40 of theirs re-executed here, "
        "none wrong: of all, under 2.9 % are wrong"
    )


def test_a_malformed_own_result_is_not_counted_and_does_not_narrow_the_bound():
    terms = manifest(units=100, trust=TENTH)
    basis = basis_view(terms, AuditTally(executed=91, covered=9, own=90), 100)
    again = restated(basis, terms, Batching(100), 95)
    assert (again["own"], again["executed"], again["covered"]) == (85, 86, 9)
