"""One unit's certificate, from a store with real signatures, beside the verdict of ``verify``."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing

import numpy as np
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from p2pfleet.cli.main import cli
from p2pfleet.core.effects import ReputationUpdate
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import cid_of, peer_text
from p2pfleet.core.model.job import Confidence
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.evidence.certificate import proof_at, ranked_units
from p2pfleet.evidence.failures import VOID
from p2pfleet.evidence.verify import verify_results
from p2pfleet.ports.store import StoredJob
from p2pfleet.publishing.records.earlier_votes import EarlierVotes
from tests.evidence.stored_job import bundle, store_job
from tests.spec.folders import ALICE, BAD, BOB, CAROL, CLOSE, GOOD, MALLORY, PUBLISHER, Folder


def proof(job, unit=0, state="completed", **more):
    return proof_at(job, job, StoredJob(job.job, job.sealed, True, state, None), unit, **more)


def signers(found, *fields):
    return [tuple(one[field] for field in fields) for one in found["signers"]]


def damage(job, name, **changes):
    frame = job.booth.frames[name]
    job.booth.frames[name] = replace(frame, sealed=replace(frame.sealed, **changes))


def test_a_certificate_lists_each_signer_with_its_answer_and_verdict():
    job = Folder()
    job.booth.vote([CAROL], 1, GOOD)
    job.booth.vote([CAROL], 0, GOOD, attempt=1)
    job.settle(0, against=job.booth.vote([MALLORY], 0, BAD), audit=job.word(0))
    job.updates = [ReputationUpdate(0, MALLORY, "failed audit"), ReputationUpdate(1, BOB, "ringer")]

    found, good, bad = proof(job), digest_of(GOOD).hex(), digest_of(BAD).hex()
    assert signers(found, "peer", "role", "answer", "signature", "event") == [
        (peer_text(ALICE), "for", good, "valid", None),
        (peer_text(BOB), "for", good, "valid", None),
        (peer_text(MALLORY), "against", bad, "valid", "failed audit"),
        (peer_text(CAROL), "not counted", good, "valid", None),
        (peer_text(PUBLISHER), "audit", good, "valid", None),
    ]
    assert (found["state"], found["rule"], found["valid"]) == ("settled", "quorum", True)
    assert found["audit"] == "contradicted"
    assert "3 answers matched, 1 answer did not" in found["audit_text"]


@pytest.mark.parametrize("part", ["vote", "commitment", "audit"])
def test_a_damaged_signature_is_invalid_here_and_for_verify(part, tmp_path):
    job = Folder()
    made = job.settle(0, audit=job.word(0))
    job.settle(1)
    vote = made.votes[1].frame
    name = {
        "vote": vote,
        "commitment": job.booth.frames[vote].frame.entries[0].commit,
        "audit": made.audit.frame,
    }[part]
    damage(job, name, signature=bytes(64))

    found = proof(job)
    expected = ["valid", "valid", "invalid"] if part == "audit" else ["valid", "invalid", "valid"]
    assert [one["signature"] for one in found["signers"]] == expected
    assert found["valid"] is False
    assert found["problem"] == f"the signature of frame {name.hex()[:16]} does not match"
    assert proof(job, 1)["valid"] is True
    job.write(tmp_path)
    invalid = [one for one in verify_results(tmp_path).problems if "certificate is invalid" in one]
    assert [one.partition(":")[0] for one in invalid] == ["unit 0"]


def test_a_vote_whose_bytes_were_damaged_is_missing():
    job = Folder()
    damage(job, job.settle(0).votes[0].frame, body=b"junk")
    found = proof(job)
    assert signers(found, "peer", "signature") == [(None, "missing"), (peer_text(BOB), "valid")]
    assert found["valid"] is False


def test_valid_signatures_alone_make_no_valid_certificate():
    job = Folder()
    job.settle(0, [ALICE])
    job.settle(1)
    job.outputs[cid_of(GOOD)] = BAD
    assert signers(proof(job), "signature") == [("valid",)]
    assert "committed to without its bytes" in proof(job, 1)["problem"]
    del job.outputs[cid_of(GOOD)]  # evicted
    assert "1 votes are not enough" in proof(job)["problem"]
    assert proof(job, 1)["valid"] is True


def test_weighed_votes_show_their_checks():
    job = Folder(Confidence(10_000_000, 100_000, 5), known={ALICE: 200})
    job.settle(0)
    found = proof(job)
    assert (found["rule"], found["valid"]) == ("weight", True)
    assert signers(found, "checks") == [(200,), (0,)]


def test_the_audit_is_what_happened_to_this_unit():
    job = Folder(audit_ppm=100_000)
    job.settle(0)
    job.settle(1, state="certified")
    job.settle(2, audit=job.word(2))
    job.settle(3, [], audit=job.word(3))
    job.settle(4)
    job.updates = [ReputationUpdate(4, ALICE, "audited")]
    job.booth.vote([ALICE], 5, GOOD)

    assert [proof(job, unit, "active")["audit"] for unit in range(6)] == [
        "lot passed", "not yet", "matched", "computed", "sampled", "none",
    ]  # fmt: skip
    assert proof(job, 1, "cancelled")["audit"] == "none"
    assert proof(job, 0, has_unchecked=True)["audit"] == "unknown"
    copied = proof(job, 3, earlier=EarlierVotes((ALICE, BOB), {3: (0, 1)}))
    assert (copied["audit"], "2 votes" in copied["audit_text"]) == ("copied", True)
    waiting = proof(job, 5)
    assert (waiting["state"], waiting["valid"]) == ("open", None)
    assert signers(waiting, "role", "signature") == [("not counted", "valid")]
    void = proof(job, 0, is_void=True)
    assert (void["state"], void["reason"], void["valid"]) == ("failed", VOID, None)
    unaudited = Folder()
    unaudited.settle(0)
    assert "no audits" in proof(unaudited)["audit_text"]


def test_other_bytes_within_a_tolerance_are_no_dissent():
    job = Folder(comparison=Tolerance())
    job.settle(0)
    job.settle(1, against=job.booth.vote([CAROL], 1, CLOSE), audit=job.word(1))
    job.settle(2, against=job.booth.vote([CAROL], 2, CLOSE))
    job.updates = [ReputationUpdate(1, CAROL, "audited")]
    assert proof(job, 1)["audit"] == "matched"
    assert min(ranked_units(job, job.job, job.manifest))[1] == 0
    job.updates.append(ReputationUpdate(2, CAROL, "differed"))
    assert min(ranked_units(job, job.job, job.manifest))[1] == 2


def test_the_default_unit_has_a_dissenting_vote_or_else_is_the_first_settled():
    def chosen():
        return min(ranked_units(job, job.job, job.manifest))[1]

    job = Folder()
    job.settle(1, state="certified")
    assert chosen() == 1
    job.settle(2)
    job.settle(5)
    assert chosen() == 2
    job.settle(3, against=job.booth.vote([MALLORY], 3, BAD))
    assert chosen() == 3
    job.updates = [ReputationUpdate(5, MALLORY, "failed audit")]  # its vote is not listed
    assert chosen() == 5


def test_the_command_verifies_what_is_on_the_disk_without_a_running_node(tmp_path):
    def show(*more, code=0):
        done = CliRunner().invoke(cli, ["unit", "show", job[:8], *more, "--data-dir", str(data)])
        assert done.exit_code == code, done.output
        return done

    data = tmp_path / "data"
    job = store_job(data, [bundle(y=np.arange(2))] * 4 + [b"no bundle", bundle(y=np.arange(2))])
    malformed = json.loads(show("4", "--json").stdout)
    assert (malformed["state"], malformed["valid"]) == ("failed", True)
    assert "numbered from 0 to 5" in show("6", code=2).stderr

    with closing(sqlite3.connect(data / "node.sqlite")) as database, database:
        number, sealed = database.execute("SELECT number, sealed FROM frames").fetchone()
        flipped = sealed[:-1] + bytes([sealed[-1] ^ 1])  # the signature comes last
        database.execute("UPDATE frames SET sealed = ? WHERE number = ?", (flipped, number))
    text = show(code=1).stdout
    rows = {line.split()[0]: line.split() for line in text.splitlines() if line}
    assert (rows[peer_text(ALICE)[-8:]][3], rows[peer_text(BOB)[-8:]][3]) == ("invalid", "valid")
    assert (rows["job"][-1], "INVALID: the signature" in text) == ("0", True)
