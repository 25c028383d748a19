"""``--max-wrong``: a job asks for an error bound instead of an audit rate."""

import math

import numpy as np
import pytest

from p2pfleet.api.errors import checked_terms
from p2pfleet.core import events as ev
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.rows import NO_ROWS
from p2pfleet.core.rules.audit import block_units
from p2pfleet.core.rules.error_bound import wrong_share_max
from p2pfleet.publishing.node.submit.submission import (
    audit_notes,
    audit_ppm,
)
from p2pfleet.publishing.records.keywords import merged, request_from
from p2pfleet.publishing.records.stored_terms import noted
from tests.sandbox import models
from tests.support.jobs.publisher import DOUBLE, publisher, running
from tests.support.requests import flat_request

__all__ = ["publisher", "running"]


def asking(share):
    return flat_request("", (), "", max_wrong=share)


@pytest.mark.parametrize(
    ("given", "share"),
    [("0.1%", 0.001), ("0.1 %", 0.001), ("0.001", 0.001), ("1e-3", 0.001), ("50%", 0.5),
     ("0.07%", 0.0007), (0.5, 0.5)],
)  # fmt: skip
def test_a_percentage_or_a_fraction_is_read(given, share):
    assert request_from({"max_wrong": given}).checking.max_wrong == share


@pytest.mark.parametrize(
    ("given", "words"),
    [("1", "Write 1%."), ("5", "Write 5%."), ("0.1", "Write 0.1%, or 10% for the fraction."),
     *((bad, "above 0 and below 100 %") for bad in (
         "0", "0%", "100%", "250", "-1%", "", "%", "nan", "0,1%", "1e-999", "1e999%", 0, 1, 5.0,
         math.nan, math.inf))],
)  # fmt: skip
def test_an_ambiguous_or_impossible_share_is_refused(given, words):
    with pytest.raises(P2pfleetError) as caught:
        request_from({"max_wrong": given})
    assert caught.value.code is ExitCode.USAGE
    assert words in f"{caught.value.message} {caught.value.advice}"


@pytest.mark.parametrize("share", [1e-7, 0.0001, 0.001, 0.00125, 0.01, 0.05, 0.333, 0.9, 0.999])
def test_the_printed_bound_is_at_most_the_one_asked_for(share):
    for items in (*range(1, 500), 2_000, 21_300, 99_999, 213_000, 1_000_000):
        block = block_units(audit_ppm(asking(share), items))
        audits = -(-items // block)
        for findings in (0, min(audits, 5)):
            tally = AuditTally(audits, findings, 0, findings, items - audits, ratchet=1)
            bound = wrong_share_max(tally, min(block, items), items)
            assert bound is not None
            assert bound <= share, (items, block)


def test_the_audits_do_not_grow_with_the_job():
    blocks = [block_units(audit_ppm(asking(0.001), items)) for items in (100_000, 1_000_000)]
    assert blocks == [23, 234]


@pytest.mark.parametrize(
    ("items", "ppm", "words"),
    [(800, 10**6, "every unit"), (900, 500_000, "about 50% of the units"), (1300, 333_333, "")],
)
def test_a_job_that_the_publisher_would_execute_itself_gets_a_note(items, ppm, words):
    notes = audit_notes(asking(0.01), NO_ROWS, items, 0)
    assert audit_ppm(asking(0.01), items) == ppm
    assert [words in note for note in notes] == ([True] if words else [])


def test_other_requests_keep_their_fingerprint():
    assert "max_wrong" not in noted(asking(None))
    assert noted(asking(0.01)) != noted(asking(0.02))


def test_python_takes_a_number_or_a_text_and_a_jobs_term_replaces_the_clients():
    assert checked_terms({"max_wrong": "1%"}) == {"max_wrong": "1%"}
    assert merged({"audit": 0.5}, {"max_wrong": 0.01}) == {"max_wrong": 0.01}
    assert merged({"max_wrong": 0.01}, {"audit": 0}) == {"audit": 0}
    for terms in ({"max_wrong": 2}, {"max_wrong": True}, {"max_wrong": 0.01, "audit": 0}):
        with pytest.raises(P2pfleetError, match=r"max.wrong"):
            checked_terms(terms)


def test_the_core_learns_durably_of_each_job_and_retry_that_asks_for_a_bound(publisher):
    def retry(job, **changes):
        manifest, note = publisher.drafts[-1].manifest, publisher.drafts.append
        return publisher.retry(job, manifest, range(100), changes, note)

    job = (models.doubling(), np.ones(1000, np.float32))
    first = publisher.submit(*job, split="0", max_wrong=0.05)
    assert publisher.submit(*job, split="0", max_wrong=0.05, resume=True) == first
    second = retry(first)
    fourth = retry(retry(second, audit=0.5), max_wrong=0.2)
    asked = [event for event in publisher.durable if isinstance(event, ev.BoundRequested)]
    assert asked == [ev.BoundRequested(one) for one in (first, second, fourth)]
    assert [(one.terms()["audit"], one.terms()["max_wrong"]) for one in publisher.drafts] == [
        (0.090909, 0.05), (1, 0.05), (0.5, None), (0.25, 0.2),
    ]  # fmt: skip
    assert any("executes every unit" in note for note in publisher.drafts[1].notes)


def test_a_retry_of_a_table_counts_the_rows_of_its_own_units(publisher, tmp_path):
    table = tmp_path / "table.csv"
    table.write_text("a,b\n" + "".join(f"{n}.5,1.5\n" for n in range(70)))
    (tmp_path / "double.onnx").write_bytes(DOUBLE)
    request = flat_request(str(tmp_path / "double.onnx"), (str(table),), "table", split="0:30")
    job = publisher.run(publisher.submitter.submit, request, publisher.drafts.append)
    manifest, note = publisher.drafts[0].manifest, publisher.drafts.append
    publisher.retry(job, manifest, [0, 2], {}, note)
    told = [event.layout for event in publisher.durable if isinstance(event, ev.RowsKnown)]
    assert [(one.counts, one.step) for one in told] == [((30, 30, 10), 1), ((30, 10), 1)]
