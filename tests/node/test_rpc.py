"""The signatures of the services' methods are the control socket's checks."""

from __future__ import annotations

import errno
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio

from p2pfleet.adapters.control.client import STABLE_METHODS
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import JobId
from p2pfleet.node.rpc import rpc, rpc_methods
from tests.support.node.methods import JOB, METHODS


class Echoed(msgspec.Struct):
    job: str
    times: int


class Toy:
    @rpc
    async def echo(self, job: JobId, times: int = 1) -> Echoed:
        return Echoed(job.hex(), times)

    @rpc
    async def whole(self, request: Echoed, /) -> int:
        return request.times

    @rpc
    async def command(self) -> None:
        pass

    @rpc
    async def optional(self) -> int | None:
        return None

    async def private(self) -> None:
        pass


def test_parameters_and_replies_are_converted() -> None:
    methods = rpc_methods([Toy()], {"abab": JOB}.__getitem__)
    assert sorted(methods) == ["command", "echo", "optional", "whole"]
    assert trio.run(methods["echo"], {"job": "abab"}) == {"job": JOB.hex(), "times": 1}
    assert trio.run(methods["whole"], {"job": "x", "times": 3}) == 3
    assert trio.run(methods["command"], {}) == {}
    assert trio.run(methods["optional"], {}) is None


@pytest.mark.parametrize(
    ("method", "params", "word"),
    [
        ("job", {}, "job"),
        ("job", {"job": 7}, "job"),
        ("job", {"job": "abab", "colour": "red"}, "colour"),
        ("status", {"verbose": True}, "verbose"),
        ("remove", {"jobs": "abab"}, "jobs"),
        ("retry", {"job": "abab"}, "changes"),
        ("answers", {"job": "abab", "units": [0] * 1001}, "units"),
        ("changes", {"job": "abab", "again": [-1]}, "again"),
        ("changes", {"job": "abab", "again": [0] * 1001}, "again"),
        ("unit_run", {"job": "abab", "unit": "1"}, "unit"),
        ("credit", {"publishers": [1]}, "publishers"),
        ("energy", {"days": 0}, "days"),
        ("choose", {"peer": "x", "share": 0}, "share"),
        ("choose", {"peer": "x", "share": 1001}, "share"),
        ("choose", {"everything": True}, "everything"),
    ],
)
def test_a_bad_parameter_is_named(method: str, params: dict[str, Any], word: str) -> None:
    with pytest.raises(P2pfleetError, match=f"invalid: .*{word}") as refused:
        trio.run(METHODS[method], params)
    assert refused.value.code == ExitCode.USAGE


def test_every_method_that_the_package_calls_exists() -> None:
    sources = (Path(__file__).parents[2] / "p2pfleet").rglob("*.py")
    called = {name for file in sources for name in re.findall(r'\.call\("(\w+)"', file.read_text())}
    assert {"cancel", "stop"} <= called
    assert {*called, *STABLE_METHODS} <= METHODS.keys()


def test_a_full_disk_is_named_and_is_no_internal_error(tmp_path):
    class Writer:
        @rpc
        async def write(self) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(P2pfleetError, match=f"{tmp_path.name} is full"):
        trio.run(rpc_methods([Writer()], None, tmp_path)["write"], {})
