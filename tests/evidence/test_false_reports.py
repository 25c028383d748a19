"""Reports that a dishonest publisher signed, and files that are cut off or not the job's."""

from __future__ import annotations

import json
import os
from unittest.mock import Mock

import msgspec
import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.evidence import reader, verify
from p2pfleet.evidence.unsigned import unsigned_files
from p2pfleet.evidence.verify import verify_results
from p2pfleet.evidence.writer import CERTIFICATES, FRAMES, REPORT
from tests.spec.folders import PUBLISHER, Folder, rewrite, sign


def written(folder, **terms):
    job = Folder(**terms)
    job.settle(0)
    assert job.verified(folder).problems == ()
    return json.loads((folder / REPORT).read_text())


def problems(folder) -> str:
    found = verify_results(folder)
    assert found.basis is None, "a folder with problems has no error bound"
    return "\n".join(found.problems)


@pytest.mark.parametrize(
    ("field", "value", "said"),
    [
        ("format", "2", "missing or damaged"),
        ("files", None, "missing or damaged"),
        (verify.USAGE, 7, "the usage in"),
        (verify.PARTS, 7, "invalid list of parts"),
        (verify.ITEM_ROWS, "AAAA", "is invalid"),
        (verify.WITHDRAWN, 1, "not a number from 0 to 0"),
        ("basis", None, "it is missing"),
        ("basis.history", 7, "'history' is not"),
        ("basis.wrong", -1, "'wrong' is not"),
        ("basis.token_gap", 2, "'token_gap' is not"),
        ("basis.own", 1, "1 own results"),
        ("basis.covered", 1, "a job without audits"),
    ],
)
def test_a_signed_but_false_field_is_named(tmp_path, field, value, said):
    report = written(tmp_path)
    outer, _, name = field.rpartition(".")
    (report[outer] if outer else report)[name] = value
    sign(tmp_path, report)
    assert said in problems(tmp_path)


@pytest.mark.parametrize(
    ("count", "reports", "said"), [(3, 1, "not name all 3 parts"), (2, 1, "missing or not the one")]
)
def test_a_missing_part_is_named(tmp_path, count, reports, said):
    parts = {"count": count, "prepared": True, "reports": ["0" * 64] * reports}
    sign(tmp_path, written(tmp_path) | {verify.PARTS: parts})
    assert said in problems(tmp_path)


def test_a_frame_of_another_job_counts_for_nothing(tmp_path):
    written(ours := tmp_path / "ours")
    written(tmp_path / "other", model=b"other")
    rewrite(ours, FRAMES, (tmp_path / "other" / FRAMES).read_bytes())
    assert "belongs to another job" in problems(ours)


def test_a_file_that_is_cut_off_or_too_large_is_refused(tmp_path, monkeypatch):
    written(tmp_path)
    rewrite(tmp_path, CERTIFICATES, (tmp_path / CERTIFICATES).read_bytes()[:-1])
    assert "line 1: cut off" in problems(tmp_path)
    monkeypatch.setattr(reader, "MAX_REPORT_BYTES", (tmp_path / REPORT).stat().st_size - 1)
    assert f"{REPORT} is missing or damaged" in problems(tmp_path)


def test_another_signed_body_is_no_manifest(tmp_path):
    written(tmp_path)
    frame = json.loads((tmp_path / FRAMES).read_bytes().splitlines()[0])
    (tmp_path / reader.MANIFEST).write_bytes(msgspec.json.encode(frame["frame"]) + b"\n")
    with pytest.raises(P2pfleetError, match="is not a manifest"):
        verify_results(tmp_path)


def test_a_planted_retry_is_refused_and_the_publisher_does_not_adopt_it(tmp_path, monkeypatch):
    written(tmp_path)
    job, retry = reader.read_manifest(tmp_path).job, tmp_path / reader.RETRY
    report = written(retry, model=b"other") | {"retry_of": {"job": job.hex()}}
    for signer in ("publisher", "mallory"):
        sign(retry, report, signer)
        assert bool(reader.signed_retry(tmp_path, PUBLISHER, job)) == (signer == "publisher")
    said = problems(tmp_path)
    assert "not part of what the publisher signed" in said
    assert "does not say which units" in said
    monkeypatch.setattr(verify, "RETRIES_MAX", 0)
    assert "nested retries" in problems(tmp_path)


def test_a_folder_that_cannot_be_listed_may_hold_results(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", Mock(side_effect=PermissionError))
        found = unsigned_files(tmp_path, ())
    assert found == [("./", True)]
