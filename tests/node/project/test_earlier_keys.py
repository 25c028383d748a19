"""A host's new key takes over the open jobs of its earlier keys, and deletes the rest."""

from contextlib import closing
from pathlib import Path

import pytest

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.adapters.store.identity import put_identity
from p2pfleet.core import effects as ef
from p2pfleet.core.errors import DiskTrouble
from p2pfleet.core.model.ids import JobId, cid_of
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.wire.messages import Acceptance
from p2pfleet.node.disk_use import open_packs
from p2pfleet.node.project.web.earlier_keys import adopt_earlier_jobs
from p2pfleet.runtime.crypto import membership
from p2pfleet.runtime.crypto.signing import Signer
from tests.runtime.signed_bodies import BOB, CAROL, PAULA, WALL_MS, closure, frame, manifest

OPEN, ENDED = manifest(1), manifest(2)
OPEN_JOB, ENDED_JOB = JobId(OPEN.hash), JobId(ENDED.hash)
VOTE, RESULTS = frame(OPEN_JOB, 0, CAROL), (b"a waiting result", b"another one")
INPUT = b"the input of a job that has ended since"
EARLIER_KEY = Signer(bytes(32))


def acceptance():
    """Carol joined a closed project while only the host was there to accept her."""
    lab = NetworkFile(NetworkParameters("lab", owner=PAULA.peer, puzzle_bits=0, closed=True))
    terms = {"name": "", "uses": 1, "life_ms": 1_000, "now_ms": WALL_MS}
    _, text = membership.write_invitation(lab, PAULA, bytes([3]) * 32, **terms)
    shown = membership.use_invitation(membership.read_invitation(text), CAROL.peer)
    return EARLIER_KEY.seal(Acceptance(lab.id, EARLIER_KEY.peer, WALL_MS, shown))


@pytest.fixture
def host(tmp_path):
    """A host that has run with a new key for a while, and has seen one of two jobs end."""
    aside = tmp_path / "identity-earlier"
    aside.mkdir()
    put_identity(aside / "identity.key", bytes(32))
    jobs = [ef.SaveJob(OPEN_JOB, OPEN, False), ef.SaveJob(ENDED_JOB, ENDED, False)]
    with closing(SqliteStore.open(aside / "node.sqlite")) as old:
        frames = (ef.SaveFrame(OPEN_JOB, one) for one in (VOTE, frame(OPEN_JOB, 0, EARLIER_KEY)))
        old.apply([*jobs, *frames, ef.SaveAcceptance(BOB.peer, CAROL.peer, acceptance())])
        with closing(open_packs(aside, 2**30, old)) as packs:
            packs.add_pack(RESULTS, OPEN_JOB)
            packs.add(INPUT, owner=ENDED_JOB)
    with closing(SqliteStore.open(tmp_path / "node.sqlite")) as store:
        store.apply([jobs[1], ef.CloseJob(ENDED_JOB, "completed", closure(ENDED_JOB))])
        with closing(open_packs(tmp_path, 2**30, store)) as packs:
            yield tmp_path, store, packs


def stored_bytes(folder: Path, pattern: str) -> bytes:
    return b"".join(one.read_bytes() for one in folder.glob(pattern) if one.is_file())


def assert_adopted(folder, store, packs):
    assert {one.job: one.state for one in store.jobs()} == {
        OPEN_JOB: "active",
        ENDED_JOB: "completed",
    }
    assert store.job_frames(OPEN_JOB) == [VOTE]
    assert store.acceptances() == [acceptance()]
    assert tuple(packs.read(cid_of(one)) for one in RESULTS) == RESULTS
    assert packs.owners() == [OPEN_JOB]
    left = stored_bytes(folder, "identity-*/**/*")
    assert [one for one in (*RESULTS, VOTE.signature) if one in left] == []
    assert INPUT not in stored_bytes(folder, "**/*")


@pytest.mark.parametrize("links", [True, False])
def test_open_jobs_move_to_the_new_key_and_ended_ones_are_deleted(host, monkeypatch, links):
    def unsupported(*_):
        raise OSError("no hard links")

    if not links:
        monkeypatch.setattr(Path, "hardlink_to", unsupported)
    for _ in range(2):
        adopt_earlier_jobs(*host)
        assert_adopted(*host)


def test_a_full_disk_deletes_nothing_and_the_next_start_goes_on(host, monkeypatch, caplog):
    def full(*_):
        raise DiskTrouble("the disk is full.", "Free some space.", remedy="free some space")

    with monkeypatch.context() as patch:
        patch.setattr(type(host[2]), "take_over", full)
        adopt_earlier_jobs(*host)
    assert "neither served nor deleted" in caplog.text
    adopt_earlier_jobs(*host)
    assert_adopted(*host)
