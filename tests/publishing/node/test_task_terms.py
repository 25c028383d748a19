"""The terms that make a task another one."""

import json

import pytest

from p2pfleet.publishing.records.stored_terms import terms_hash
from tests.support.requests import flat_request


@pytest.mark.parametrize(
    ("term", "is_same"),
    [
        ({"priority": "high"}, True),
        ({"expires_h": 5.0}, True),
        ({"name": "owls"}, True),
        ({"purpose": "To count them."}, True),
        ({"licence": "MIT"}, True),
        (json.loads('{"model_class": "any"}'), True),  # the default, but typed
        ({"quorum": 3}, False),
        ({"private": True}, False),
    ],
)
def test_only_terms_that_can_change_a_result_count(term, is_same):
    assert (terms_hash(flat_request(**term)) == terms_hash(flat_request())) == is_same
