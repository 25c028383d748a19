"""A scripted decoder for the executor."""

from __future__ import annotations

import pytest
import trio

from p2pfleet.core.model.ids import JobId
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.ports.sandbox import Execution
from tests.runtime.fake_sandbox import FakeChild
from tests.support.waiting import until

INPUTS = [b"prompt %d" % number for number in range(70)]
OTHER = JobId(b"\10" * 32)


class Script:
    """The latest units of each child's group, and how the test ends them."""

    def __init__(self):
        self.groups, self.ends, self.fault = {}, {}, None

    async def advance(self, child, inputs):
        self.groups[child], self.inputs = set(inputs), inputs
        await trio.sleep(0.002)
        if self.fault is not None:
            fault, self.fault = self.fault, None
            raise fault
        return {unit: self.ends.pop(unit) for unit in inputs if unit in self.ends}

    def finish(self, *units):
        self.ends.update({unit: Execution(INPUTS[unit], 1, 1) for unit in units})

    async def until(self, *groups):
        await until(
            lambda: sorted(map(sorted, self.groups.values())) == list(map(list, groups)), 0.002
        )


@pytest.fixture
def script(monkeypatch):
    found = Script()
    monkeypatch.setattr(
        FakeChild, "advance", lambda child, inputs: Script.advance(found, child, inputs)
    )
    return found


PROMPTS = [prompt_bundle([number]) for number in range(120)]
