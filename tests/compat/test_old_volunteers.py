"""Volunteers of release 0.1.0, or with ``contrib_ops = false``, skip jobs that they cannot run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pfleet.adapters.control import client as control
from p2pfleet.core.model.decoding import Decoding
from tests.compat.releases import since
from tests.e2e import small_network as small
from tests.e2e.local import finished, inputs
from tests.generation import masked
from tests.generation.networks import publish
from tests.generation.tiny import decoder
from tests.support.e2e.releases import model, net, released_volunteer
from tests.support.waiting import wait_until

__all__ = ["net"]

pytestmark = [pytest.mark.e2e, pytest.mark.long]

UNITS, MANY = 12, 200


@pytest.fixture(autouse=True)
def old_jobs_can_be_listed(monkeypatch):
    """The client asks no other release for its jobs. The tests read only their ids and states."""
    monkeypatch.setattr(control, "STABLE_METHODS", (*control.STABLE_METHODS, "jobs"))


def test_volunteers_that_cannot_run_a_model_skip_its_job(
    net: small.SmallNetwork, old: Path, tmp_path: Path
) -> None:
    owner, files = net.owner.client, inputs(tmp_path / "in", UNITS)
    released, strict = released_volunteer(net, old), net.volunteer(contrib_ops=False)
    assert "accepts" not in released.status(), "it runs the release"

    def skipped(job: str, *volunteers: small.Volunteer) -> bool:
        known = [{one["id"]: one["state"] for one in v.client.call("jobs")} for v in volunteers]
        return all(states.get(job) == "refused" for states in known)

    gelu = net.submit(model(tmp_path / "gelu.onnx", "Gelu", "com.microsoft"), files)
    wait_until("both skip it", lambda: skipped(gelu, released, strict))
    reason = (
        "2 connected: 1 refuses com.microsoft operators, "
        "1 runs a p2pfleet that is too old for this job"
    )
    wait_until("the job says why", lambda: owner.call("job", job=gelu)["reason"] == reason)
    default = net.volunteer()
    over = finished(owner, gelu)
    assert (over["settled"], over["volunteers"]) == (UNITS, 1)
    assert strict.status()["executed"] == 0

    wide = net.submit(model(tmp_path / "wide.onnx", "Relu", outputs=65), files)
    assert finished(owner, wide)["settled"] == UNITS
    assert released.status()["executed"] == 0
    assert released.peer not in net.records()

    for one in (strict, default):
        one.node.stop()
    wait_until("only the release is left", lambda: len(owner.call("peers")) == 1)
    many = inputs(tmp_path / "many", 1, rows=MANY)
    plain = net.submit(model(tmp_path / "plain.onnx", "Relu"), many, split="0", batch=None)
    over = finished(owner, plain)
    assert (over["settled"], over["batch"]) == (MANY, 1)
    assert released.status()["executed"] >= MANY
    assert all(contradicted == 0 for _, contradicted in net.records().values())
    assert owner.call("bans") == released.client.call("bans") == []


def test_a_mixed_network_gets_batches_once_the_current_volunteers_can_do_the_job(
    net: small.SmallNetwork, old: Path, tmp_path: Path
) -> None:
    owner, files = net.owner.client, inputs(tmp_path / "in", 1, rows=MANY)
    relu = model(tmp_path / "relu.onnx", "Relu")

    def run(connected: int) -> dict[str, Any]:
        wait_until("all are connected", lambda: len(owner.call("peers")) == connected)
        over = finished(owner, net.submit(relu, files, split="0", quorum=2, batch=None))
        assert over["settled"] == MANY
        return over

    released = released_volunteer(net, old)
    net.volunteer()
    assert run(2)["batch"] == 1
    executed = released.status()["executed"]
    assert executed >= MANY
    net.volunteer()
    assert run(3)["batch"] > 1
    assert released.status()["executed"] == executed
    assert all(contradicted == 0 for _, contradicted in net.records().values())


@pytest.mark.parametrize("old", ["0.2.0", "0.3.0"], indirect=True)
def test_prompts_stay_plain_for_a_release_that_the_job_needs(
    net: small.SmallNetwork, old: Path
) -> None:
    owner, prompts = net.owner.client, [[number, 1] for number in range(MANY)]

    def run(**terms: Any) -> dict[str, Any]:
        over = finished(owner, publish(net, decoder(), prompts, Decoding(4), **terms))
        assert over["settled"] == MANY
        return over

    released = released_volunteer(net, old)
    net.volunteer()
    assert run(batch=None)["batch"] == 1
    executed = released.status()["executed"]
    assert executed >= MANY
    net.volunteer()
    assert run(batch=10)["batch"] == 10
    assert released.status()["executed"] == executed
    assert all(contradicted == 0 for _, contradicted in net.records().values())
    assert owner.call("bans") == released.client.call("bans") == []


@pytest.mark.parametrize("old", ["0.2.0", "0.3.0", "0.4.0"], indirect=True)
def test_a_release_skips_a_job_with_masks(net: small.SmallNetwork, old: Path) -> None:
    owner, released = net.owner.client, released_volunteer(net, old)
    masks = [masked.JSON, masked.CHOSEN, None]
    job = publish(net, decoder(), [[1], [2], [3]], Decoding(40, masked.ENDS), masks, 2, quorum=1)
    wait_until(
        "it skips the job",
        lambda: [one["state"] for one in released.client.call("jobs")] == ["refused"],
    )
    current = net.volunteer()
    assert finished(owner, job)["settled"] == 3
    assert (released.status()["executed"], current.status()["executed"]) == (0, 3)
    assert released.peer not in net.records()
    assert owner.call("bans") == released.client.call("bans") == []


@pytest.mark.parametrize("old", since("0.4.0"), indirect=True)
def test_a_release_agrees_with_a_current_volunteer_on_masks_and_batches_of_prompts(
    net: small.SmallNetwork, old: Path
) -> None:
    owner, released = net.owner.client, released_volunteer(net, old)
    net.volunteer()
    prompts, masks = [[number] for number in range(UNITS)], [masked.JSON, masked.CHOSEN, None] * 4
    job = publish(net, decoder(), prompts, Decoding(40, masked.ENDS), masks, quorum=2, batch=4)
    over = finished(owner, job)
    assert (over["settled"], over["batch"]) == (UNITS, 4)
    assert released.status()["executed"] >= UNITS
    assert [contradicted for _, contradicted in net.records().values()] == [0, 0]


@pytest.mark.parametrize("old", ["0.5.0"], indirect=True)
def test_a_release_that_skips_fewer_spellings_agrees_with_a_current_volunteer(net, old):
    volunteers = released_volunteer(net, old), net.volunteer()
    prompts, masks = [[number] for number in range(48)], [masked.CHOSEN] * 48
    decoding = Decoding(40, masked.ENDS)
    job = publish(net, decoder("genai"), prompts, decoding, masks, 2, audit=1.0, batch=1)
    over = finished(net.owner.client, job)
    assert (over["settled"], over["basis"]["wrong"]) == (48, 0)
    wait_until("both agreed", lambda: net.records() == {one.peer: (48, 0) for one in volunteers})


def test_an_exact_job_is_pinned_only_once_it_can_do_without_the_release(
    net: small.SmallNetwork, old: Path, tmp_path: Path
) -> None:
    owner, files = net.owner.client, inputs(tmp_path / "in", UNITS)
    relu = model(tmp_path / "relu.onnx", "Relu")

    def run(connected: int) -> None:
        wait_until("all are connected", lambda: len(owner.call("peers")) == connected)
        over = finished(owner, net.submit(relu, files, tolerance=False))
        assert (over["settled"], over["volunteers"]) == (UNITS, 1)

    released = released_volunteer(net, old)
    run(1)
    executed = released.status()["executed"]
    assert executed >= UNITS
    net.volunteer()
    run(2)
    assert released.status()["executed"] == executed
    assert all(contradicted == 0 for _, contradicted in net.records().values())
