"""Files that a publisher of release 0.1.0 wrote, with two honest volunteers and a liar.

It finished a job of 6 units, and was stopped in one of 3 units on which the three had split 2 to 1
under a quorum of 3. This code cannot write the files again.
"""

from __future__ import annotations

import gzip
from pathlib import Path

import trio

from p2pfleet.adapters.store.sqlite_store import SqliteStore
from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.publisher.stalls import STALLED_MS
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.node.restore import restore
from p2pfleet.runtime.recording import SaveWithdrawn, replay
from p2pfleet.runtime.views.jobs import ended_view
from tests.support.e2e.nodes import config

DATA = Path(__file__).parent / "data"


def unpacked(name: str, folder: Path) -> Path:
    path = folder / name
    path.write_bytes(gzip.decompress((DATA / f"{name}.gz").read_bytes()))
    return path


def test_a_store_of_version_15_opens_whole_and_its_unfinished_job_goes_on(tmp_path):
    store = SqliteStore.open(unpacked("store-15.sqlite", tmp_path))
    finished, unfinished = store.jobs()
    manifest = decode(unfinished.manifest.body, Manifest, 2**16)
    node = Node.create(
        manifest.publisher, manifest.network, 0, ("publisher",), Consent(Capability("A", b"", "1"))
    )
    now = 10_000
    node.handle(ev.Started(1, manifest.issued_ms + 5_000, "test", ()), now)

    async def submit(event):
        node.handle(event, now)

    trio.run(restore, submit, store, config(tmp_path).network, node.me, tmp_path)
    store.close()
    node.handle(ev.RestoreFinished(), now)

    view = ended_view(node.ended[finished.job])
    assert (view["state"], view["settled"]) == ("completed", 6)
    assert "quorum of 2 volunteers alone" in view["basis"]["sentence"]
    records = [node.reputations.record(peer) for peer in node.reputations.peers()]
    assert sorted((each.agreed, each.contradicted) for each in records) == [(0, 6), (6, 0), (6, 0)]
    assert node.jobs[unfinished.job].settlement.votes == 9
    effects = node.handle(ev.Tick(), now + 2 * STALLED_MS)
    assert any(isinstance(each, ef.OpenJob) for each in effects), "it executes the split units"


def test_a_recording_is_read_to_its_end(tmp_path):
    steps = [step for _, step, _ in replay(unpacked("recording", tmp_path))]
    assert isinstance(steps[0].event, ev.Started)
    assert any(isinstance(each, SaveWithdrawn) for step in steps for each in step.effects)
    assert sum(isinstance(step.event, ev.ManifestReceived) for step in steps) >= 2
