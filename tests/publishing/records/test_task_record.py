"""A record of version 2 gets its terms from the note on its first job."""

import pytest

from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.publishing.records.stored_terms import noted, terms_hash
from p2pfleet.publishing.records.task_record import Part, Record
from tests.support.requests import flat_request

JOB = "a" * 64
ASKED = flat_request(name="owls", quorum=3, priority="high")


def read(folder, **changes):
    Record("owls", parts=(Part(JOB, 5, run=1),), version=2, task=JOB, terms="old").save(folder)
    JobNote(request=noted(ASKED) | changes).save(folder, JOB)
    return Record.read(folder, JOB)


def test_it_has_the_terms_and_the_hash_of_today(tmp_path):
    record = read(tmp_path)
    assert (record.terms, record.asked["priority"]) == (terms_hash(ASKED), "high")


@pytest.mark.parametrize("damage", [{"quorum": 99}, {"audit": "x"}, {"unknown": 1}])
def test_it_opens_with_its_parts_if_the_note_has_no_valid_request(tmp_path, damage):
    record = read(tmp_path, **damage)
    assert (record.terms, record.parts) == ("old", (Part(JOB, 5, run=1),))
