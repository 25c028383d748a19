"""Only an expiry that the user did not ask for is outlasted."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.publishing.command.completion import Completion
from tests.cli.fake_node import DONE
from tests.support.requests import flat_request

PART = {"job": DONE["id"], "units": 1, "state": "completed"}


def run(terms, fields, stored=True, repeatable=True):
    """Return the ways in which the missing rows of an expired task were published."""
    views, ways = [{**DONE, "state": "expired", "settled": 0, **fields}], []

    def publish(way):
        ways.append(way)
        views.append({**DONE, "parts": [PART] * 3})

    async def call(method, **_):
        if method == "job_resume" and not stored:
            raise P2pfleetError("The stored inputs are gone.")
        return publish("stored") if method == "job_resume" else views[-1]

    task = SimpleNamespace(
        request=flat_request(**terms), alongside=AsyncMock(), long_rows=SimpleNamespace(waiting=0),
        table_rows=0, can_read_again=AsyncMock(return_value=repeatable),
        read_again=AsyncMock(side_effect=lambda *_: publish("read")),
    )  # fmt: skip
    link = SimpleNamespace(call=call)
    last = trio.run(Completion(link, task, DONE["id"], AsyncMock(), print, print, print).run)
    assert last["state"] == views[-1]["state"]
    return ways


@pytest.mark.parametrize(
    ("terms", "fields", "ways"),
    [
        ({}, {}, ["stored"]),
        ({}, {"state": "closed"}, ["stored"]),
        ({"budget": 9}, {"state": "closed"}, []),
        ({"expires_h": 24.0}, {"expires_h": 24.0}, []),
        ({}, {"expires_h": 24.0}, []),
        ({"deadline": "6h"}, {}, []),
        ({"budget": 9}, {}, []),
        ({}, {"state": "cancelled"}, []),
        ({}, {"parts": [{**PART, "state": "expired"}, {**PART, "state": "cancelled"}]}, []),
        ({}, {"settled": DONE["units"]}, []),
    ],
)
def test_when_an_expired_task_goes_on(terms, fields, ways):
    assert run(terms, fields) == ways


def test_without_stored_inputs_the_users_input_is_read_again_if_it_can_be():
    assert run({}, {}, stored=False) == ["read"]
    assert run({}, {}, stored=False, repeatable=False) == []
