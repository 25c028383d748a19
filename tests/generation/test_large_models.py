"""Limits and estimates for a model of some gigabytes, from scaled numbers and a slowed clock."""

from __future__ import annotations

import tomllib
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from p2pfleet.cli.jobs import local_network
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.memory import Sharing
from p2pfleet.core.model.metering import MeterConfig
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.node.survey import JobNeeds
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.local import nodes
from p2pfleet.node.signals import Interruptions
from p2pfleet.publishing.node.submit.estimate import forecast as figures
from p2pfleet.publishing.node.submit.generation.timing import Pace, trial_tokens, usual_rows
from p2pfleet.publishing.node.submit.limits import Usage, fitted, trial_cpu_ms
from p2pfleet.sandbox.job import ChildJob
from p2pfleet.system import Memory
from p2pfleet.tables.inputs import arrays_from_bundle
from p2pfleet.tables.inputs.bundle_file import SUFFIX, write_bundles
from tests.generation.tiny import decoder
from tests.support.jobs.publisher import publisher, running  # noqa: F401
from tests.support.requests import flat_request

MIB, HOUR_MS = 2**20, 3_600_000
WEIGHTS = 2400 * MIB
CAPABILITY = Capability("A", b"", "1.32.0")
TOKEN_US, STEP_US = 83_000, 714_000
"""12 tokens a second in a pass, and 1.4 alone."""


@pytest.fixture
def draft(publisher, monkeypatch):  # noqa: F811
    """Draft a job whose tiny model reports the times of a large one, ``slower`` times."""
    execute = ChildJob.execute_some

    def make(count=200, answer=256, slower=1, common=0, **terms):
        async def slowly(child, inputs):
            (done,) = await execute(child, inputs)
            arrays = arrays_from_bundle(inputs[0], len(inputs[0]))
            cpu_us = len(arrays["prompt"]) * TOKEN_US + int(arrays["max_tokens"]) * STEP_US
            return [replace(done, cpu_us=slower * cpu_us)]

        monkeypatch.setattr(ChildJob, "execute_some", slowly)
        file = publisher.files / f"units{SUFFIX}"
        prompts = ([3] * common + [5 + n % 2] * (100 - common) for n in range(count))
        write_bundles(file, list(map(prompt_bundle, prompts)))
        request = publisher.request(decoder(), decoding=Decoding(answer), **terms)
        return publisher.run(publisher.submitter.draft, request.changed(inputs=(str(file),)))

    return make


def test_a_volunteer_three_times_slower_finishes_the_longest_answer_alone(draft):
    found = draft()
    alone_ms = 3 * (100 * TOKEN_US + 256 * STEP_US) // 1000
    assert alone_ms < found.manifest.limits.cpu_ms <= HOUR_MS
    assert alone_ms < found.manifest.lease_ms
    assert (found.warnings, found.options.batch) == ((), 0)


def test_the_estimate_is_that_of_a_prompt_in_a_group(draft):
    in_a_batch_us = 356 * TOKEN_US
    estimated_us = draft().first.cpu_us
    assert in_a_batch_us < estimated_us < 1.4 * in_a_batch_us
    assert estimated_us - draft(common=80).first.cpu_us == pytest.approx(80 * TOKEN_US, rel=0.1)
    assert draft(count=2).first.cpu_us > 256 * STEP_US, "too few for a group"


def test_a_high_token_limit_does_not_exclude_every_volunteer(draft):
    found = draft(answer=900, slower=5)
    assert found.manifest.limits.cpu_ms == HOUR_MS
    assert "--cpu-s 43200" in found.warnings[0]
    assert draft(answer=900, slower=5, cpu_s=43200).warnings == ()


def test_a_lease_leaves_volunteers_time_to_start_before_the_deadline(draft):
    assert draft().manifest.lease_ms > 600_000
    assert draft(deadline="10m").manifest.lease_ms == 150_000


def test_a_long_job_does_not_expire_before_it_ends(draft):
    def hours(**terms):
        manifest = draft(own_cores=1, **terms).manifest
        return (manifest.expires_ms - manifest.issued_ms) / HOUR_MS

    assert 14 * 24 < hours() < 15 * 24
    assert hours(slower=20) - 14 * 24 > 2 * 200 * 20 * 356 * TOKEN_US / 1000 / HOUR_MS > 24
    assert hours(slower=20, expires_h=24.0) == 24
    assert hours(slower=1000) == 720


def test_the_trial_follows_the_size_of_the_model():
    assert [trial_tokens(size * MIB) for size in (0, 1024, 2400, 5000)] == [32, 32, 13, 8]
    assert [trial_cpu_ms(size * MIB) // 1000 for size in (0, 2400, 65536)] == [60, 600, 3600]


def test_a_large_models_steps_slow_down_later_and_its_groups_are_smaller():
    large, small = Pace(TOKEN_US, STEP_US, WEIGHTS), Pace(TOKEN_US, STEP_US)
    assert large.worst_us(2148, 2048) < 0.75 * HOUR_MS * 1000 < small.worst_us(2148, 2048)
    assert [usual_rows(10_000, 356, size) for size in (WEIGHTS, 100 * MIB)] == [5, 32]


def test_seven_slots_of_a_16_gb_machine_fit_beside_the_weights():
    usage = Usage(WEIGHTS + 520 * MIB, 0, 0, WEIGHTS)
    limit_mb = fitted(flat_request("m"), usage).limits.memory_mb
    assert limit_mb == 2432 + 704


@pytest.mark.parametrize(("total_mb", "both"), [(8192, False), (2048, True)])
def test_a_volunteer_is_told_how_to_allow_a_large_job(draft, total_mb, both):
    manifest = replace(draft().manifest, limits=Limits(3136 * MIB, 1000, MIB))
    most = Limits(2048 * MIB, HOUR_MS, MIB)
    why = Consent(CAPABILITY, most, total_memory_mb=total_mb).to(manifest)
    assert "set memory_mb" in why
    assert "to 3136 in node.toml" in why
    assert ("total_memory_mb" in why) == both


def test_the_estimate_counts_shared_weights_once(draft, monkeypatch):
    monkeypatch.setattr(figures, "memory_for_own_jobs", lambda: 10_400 * MIB)
    monkeypatch.setattr(figures, "usable_cores", lambda: 8)
    manifest = replace(draft().manifest, limits=Limits(5056 * MIB, 1000, MIB))
    node = Node.create(manifest.publisher, manifest.network, 0, (), Consent(CAPABILITY))
    cores = [
        figures.NetworkCapacity.of(node, JobNeeds(manifest), MeterConfig(), 0, one).auditors
        for one in (Sharing(), Sharing(WEIGHTS, 1920 * MIB))
    ]
    assert cores == [2, 8]
    needs = JobNeeds(manifest)
    assert figures.NetworkCapacity.of(node, needs, MeterConfig(), 0, most_threads=3).auditors == 6


@pytest.mark.parametrize(("quorum", "share_mb"), [(None, 16_384), (2, 8_192)])
def test_local_volunteers_divide_the_memory(monkeypatch, tmp_path, quorum, share_mb):
    written = []
    monkeypatch.setattr(nodes, "usable_memory", lambda: Memory(16_384 * MIB, 0))
    monkeypatch.setattr(nodes, "usable_cores", lambda: 8)
    monkeypatch.setattr(local_network, "_purpose", Mock())
    monkeypatch.setattr(local_network, "kept_folder", lambda *_: nullcontext(Mock(path=tmp_path)))
    for module in local_network, nodes:
        monkeypatch.setattr(module, "write_file", lambda _, text: written.append(text))
    monkeypatch.setattr(local_network.LocalNetwork, "up", Mock())
    with local_network.local_run(Interruptions(), flat_request(quorum=quorum)):
        assert {tomllib.loads(text)["total_memory_mb"] for text in written} == {share_mb}
