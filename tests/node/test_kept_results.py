"""The stored data of an expired job whose results wait, and the order in which it makes room."""

import time
from contextlib import closing, suppress

import pytest
from msgspec.structs import astuple, replace

from p2pfleet.core.effects import KEPT, CloseJob, DeleteJob, SaveFrame, SaveJob
from p2pfleet.core.errors import QuotaFull
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.wire import messages as ms
from p2pfleet.node.job_cleanup import delete_foreign_data
from p2pfleet.node.project.web.earlier_keys import adopt_earlier_jobs
from p2pfleet.node.restore import kept_job
from p2pfleet.runtime.crypto.signing import Signer
from tests.core.samples import manifest
from tests.support.node.stored_jobs import MODEL, Node

PUBLISHER, VOTER = Signer(bytes(32)), Signer(b"v" * 32)


@pytest.fixture
def node(tmp_path):
    with closing(Node(tmp_path)) as made:
        yield made


def rows(number):
    return b"the input of job %d" % number


def computed(node, number, **terms):
    """Store an open job with a vote, its output and its input."""
    body = ms.KeptManifest(*astuple(replace(manifest(PUBLISHER.peer), work=number, **terms)))
    sealed, output = PUBLISHER.seal(body), node.output(number)
    job, item = ms.job_id(sealed), ms.RevealItem(0, 0, sha256(output), len(output))
    reveal = ms.Reveal(bytes(32), 0, bytes(32), (item,), ())
    frame = VOTER.seal(ms.Frame(body.network, job, VOTER.peer, 1, 0, (reveal,)))
    node.store.apply([SaveJob(job, sealed, False), SaveFrame(job, frame)])
    node.packs.add_models(job, [cid_of(MODEL)])
    node.packs.add(MODEL, owner=job)
    node.packs.add(rows(number), owner=job)
    node.packs.add_pack([output, b"beside %d" % number], owner=job)
    return job


def expired(node, number):
    job = computed(node, number)
    node.store.apply([CloseJob(job, KEPT, None)])
    node.data.sweep()
    return job


def test_the_input_goes_and_the_output_stays_until_the_job_is_closed(node):
    job = expired(node, 1)
    node.store.apply([DeleteJob(job)])  # as when later jobs push it out of the history
    node.restart()
    assert (node.holds(rows(1)), node.has(1)) == (False, True)
    assert (kept_job(node.store, job).state, len(node.store.job_frames(job))) == (KEPT, 1)
    node.end(job)
    assert (node.holds(node.output(1)), kept_job(node.store, job)) == (False, None)


def test_room_comes_from_models_then_saved_results_then_the_oldest_kept_ones(node, monkeypatch):
    oldest, _ = expired(node, 1), expired(node, 2)
    computed(node, 3)
    node.shelf.fetched(node.publish(4))
    later = time.time() + 3_600
    monkeypatch.setattr(time, "time", lambda: later)
    node.shelf.fetched(node.publish(5))  # what was saved last is exempt
    node.packs.add(b"an unused model")
    left = {"model": b"an unused model", **{n: node.output(n) for n in range(1, 6)}}
    gone = []
    for room in range(60_000, 0, -100):
        with suppress(QuotaFull):
            node.packs.set_aside(2**30 - room)
        stored = b"".join(one.read_bytes() for one in node.folder.glob("packs/blobs/*/*/*"))
        gone += [name for name, data in left.items() if name not in gone and data not in stored]
    assert gone == ["model", 4, 1, 2]
    assert node.packs.pinned_bytes()[oldest] == 0


def test_leaving_deletes_kept_results(node):
    expired(node, 1)
    node.close()
    delete_foreign_data(node.folder)
    assert not node.holds(node.output(1))


def test_a_stopped_worker_loses_only_the_input_when_another_reports_the_expiry(node):
    job = computed(node, 1, issued_ms=2**42, expires_ms=2**42 + 1)
    reported = replace(node.store.job(job), state="expired")
    node.close()
    delete_foreign_data(node.folder, {job: reported})
    assert (node.holds(rows(1)), node.holds(node.output(1))) == (False, True)


def test_a_hosts_new_key_takes_over_kept_results(node):
    (aside := node.folder / "identity-old").mkdir()
    with closing(Node(aside)) as old:
        job = expired(old, 1)
    adopt_earlier_jobs(node.folder, node.store, node.packs)
    node.restart()
    assert (node.store.job(job).state, len(node.store.job_frames(job))) == (KEPT, 1)
    assert node.has(1)
