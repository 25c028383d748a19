"""Only an expiry that the user did not ask for is outlasted."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio
from p2pfleet.client.expiry import outlast_expiry

from p2pfleet.jobs.request import SubmitRequest
from tests.cli.fake_node import DONE


@pytest.mark.parametrize(
    ("terms", "fields", "retries"),
    [
        ({}, {}, 1),
        ({"expires_h": 24.0}, {}, 0),
        ({"deadline": "6h"}, {}, 0),
        ({"budget": 9}, {}, 0),
        ({}, {"state": "cancelled"}, 0),
        ({}, {"parts": [{"state": "expired"}, {"state": "cancelled"}]}, 0),
        ({}, {"settled": DONE["units"]}, 0),
    ],
)
def test_when_a_task_is_retried(terms: Any, fields: Any, retries: int) -> None:
    link = AsyncMock()
    link.call.return_value = {"job": "", "resumed": False, "warnings": [], "notes": [], "terms": {}}
    wait = AsyncMock(side_effect=[{**DONE, "state": "expired", "settled": 0, **fields}, DONE])
    trio.run(outlast_expiry, link, SubmitRequest(**terms), wait, print)
    assert (link.call.call_count, wait.call_count) == (retries, retries + 1)
