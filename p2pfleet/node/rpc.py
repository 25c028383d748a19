"""The control socket's RPC methods: each validates its parameters and calls the node."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec

from p2pfleet.adapters.control.server import Method
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.energy.usage import DAYS_MAX
from p2pfleet.jobs.results.outcomes import ANSWERS_MAX, NAMES_MAX, Cursor
from p2pfleet.jobs.results.writer import RETRY
from p2pfleet.jobs.submit.prepare import PreparedJob
from p2pfleet.jobs.submit.submission import limits_of
from p2pfleet.jobs.submit.submitter import answer, request_of
from p2pfleet.node.service import RunningNode, peer_named
from p2pfleet.node.work_filter import parse_change

T = TypeVar("T")
_Index = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]


class _Waiting(msgspec.Struct, frozen=True):
    job: str
    wait_s: float = 0
    cursor: Cursor | None = None
    again: Annotated[list[_Index], msgspec.Meta(max_length=ANSWERS_MAX)] = []


class _Range(msgspec.Struct, frozen=True):
    job: str
    start: _Index
    stop: _Index


def methods_of(node: RunningNode) -> dict[str, Method]:
    """What the control socket answers, by name."""

    async def ping(_: Mapping[str, Any]) -> Any:
        return {"peer": peer_text(node.peer), "pid": os.getpid()}

    async def status(_: Mapping[str, Any]) -> Any:
        view = node.status()
        used = await node.used_bytes()
        view["limits"]["disk_used_mb"] = round(used / 2**20, 1)
        return view

    async def peers(_: Mapping[str, Any]) -> Any:
        return node.peers()

    async def bans(_: Mapping[str, Any]) -> Any:
        return node.bans()

    async def unban(params: Mapping[str, Any]) -> Any:
        node.unban(_text(params, "who"))
        return {}

    async def members(_: Mapping[str, Any]) -> Any:
        return node.members()

    async def reload_network(_: Mapping[str, Any]) -> Any:
        await node.reload_network()
        return {}

    async def jobs(_: Mapping[str, Any]) -> Any:
        await node.refresh_jobs()
        views = node.jobs()
        await node.durable()
        return views

    async def job(params: Mapping[str, Any]) -> Any:
        found = node.find_job(_text(params, "job"))
        if params.get("leaving") is True:
            await node.announce_leaving(found)
        await node.refresh_jobs(found)
        view = node.job(found)
        await node.durable()
        return view

    async def cancel(params: Mapping[str, Any]) -> Any:
        await node.cancel(node.find_job(_text(params, "job")))
        return {}

    async def remove(params: Mapping[str, Any]) -> Any:
        named = params.get("jobs")
        if not isinstance(named, list) or not all(isinstance(each, str) for each in named):
            raise usage_error("'jobs' must be a list of ids.", "See p2pfleet --help.")
        found = list(dict.fromkeys(map(node.find_job, named)))
        return await node.remove(found, unfetched=params.get("unfetched") is True)

    async def fetched(params: Mapping[str, Any]) -> Any:
        await node.fetched(node.find_job(_text(params, "job")))
        return {}

    async def recall(_: Mapping[str, Any]) -> Any:
        await node.recall()
        return {}

    async def results(params: Mapping[str, Any]) -> Any:
        found = node.find_job(_text(params, "job"))
        folder, outputs = Path(_text(params, "output")), params.get("outputs") is not False
        packed = params.get("packed") is True
        return _outcomes(await node.results(found, folder, outputs=outputs, packed=packed))

    async def account(params: Mapping[str, Any]) -> Any:
        return await node.account(node.find_job(_text(params, "job")))

    async def submit(params: Mapping[str, Any]) -> Any:
        drafts: list[PreparedJob] = []
        job = await node.submit(request_of(params), drafts.append)
        return answer(job, drafts)

    async def estimate(params: Mapping[str, Any]) -> Any:
        return await node.estimate(request_of(params))

    async def retry(params: Mapping[str, Any]) -> Any:
        drafts: list[PreparedJob] = []
        changes = params.get("changes")
        if not isinstance(changes, dict):
            raise usage_error("'changes' is missing.", "See p2pfleet --help.")
        job = await node.retry(node.find_job(_text(params, "job")), changes, drafts.append)
        return answer(job, drafts)

    async def signature(params: Mapping[str, Any]) -> Any:
        asked = request_of({"inputs": [], "name": "model", **params})
        return msgspec.to_builtins(await node.signature(asked.model, limits_of(asked)))

    async def follow(params: Mapping[str, Any]) -> Any:
        found, wait_s = node.find_job(_text(params, "job")), params.get("wait_s", 0)
        if not isinstance(wait_s, int | float):
            raise usage_error("'wait_s' must be a number.", "Give seconds.")
        return await node.outcomes.follow(found, params.get("seen"), wait_s)

    async def answers(params: Mapping[str, Any]) -> Any:
        units = params.get("units")
        if (
            not isinstance(units, list)
            or len(units) > ANSWERS_MAX
            or not all(isinstance(unit, int) for unit in units)
        ):
            raise usage_error(
                f"'units' must be a list of at most {ANSWERS_MAX} numbers.", "Split the request."
            )
        found, outputs = node.find_job(_text(params, "job")), params.get("outputs") is not False
        return msgspec.to_builtins(await node.outcomes.answers(found, units, outputs))

    async def changes(params: Mapping[str, Any]) -> Any:
        asked = _parsed(params, _Waiting)
        found = node.find_job(asked.job)
        return msgspec.to_builtins(
            await node.outcomes.changes(found, asked.cursor, asked.wait_s, asked.again)
        )

    async def ended(params: Mapping[str, Any]) -> Any:
        asked = _parsed(params, _Waiting)
        return await node.outcomes.ended(node.find_job(asked.job), asked.wait_s)

    async def names(params: Mapping[str, Any]) -> Any:
        asked = _parsed(params, _Range)
        stop = min(asked.stop, asked.start + NAMES_MAX)
        return await node.outcomes.names(node.find_job(asked.job), asked.start, stop)

    async def unit_run(params: Mapping[str, Any]) -> Any:
        number = params.get("unit")
        if not isinstance(number, int):
            raise usage_error("'unit' is missing.", "See p2pfleet --help.")
        return await node.unit_run(node.find_job(_text(params, "job")), number)

    async def reputation(params: Mapping[str, Any]) -> Any:
        if params.get("peer") is None:
            return node.reputation(None)
        return node.reputation(peer_named(_text(params, "peer")))

    async def credit(params: Mapping[str, Any]) -> Any:
        named = params.get("publishers", [])
        if not isinstance(named, list) or not all(isinstance(each, str) for each in named):
            raise usage_error("'publishers' must be a list of peer ids.", "See p2pfleet --help.")
        publishers = [peer_named(each) for each in named]
        if params.get("export") is None:
            return await node.credit(publishers)
        file = Path(_text(params, "export"))
        return {"exported": await node.export_credit(file, publishers)}

    async def energy(params: Mapping[str, Any]) -> Any:
        days = params.get("days")
        if not isinstance(days, int) or not 1 <= days <= DAYS_MAX:
            raise usage_error(
                f"'days' must be a number from 1 to {DAYS_MAX}.", "See p2pfleet energy --help."
            )
        named = None if params.get("job") is None else _text(params, "job")
        return await node.energy(days, named)

    async def machines(_: Mapping[str, Any]) -> Any:
        return await node.own_machines.look()

    async def machine_add(params: Mapping[str, Any]) -> Any:
        await node.own_machines.add(_text(params, "name"), _text(params, "peer"))
        return {"me": peer_text(node.peer)}

    async def machine_remove(params: Mapping[str, Any]) -> Any:
        await node.own_machines.remove(_text(params, "name"))
        return {}

    async def work(_: Mapping[str, Any]) -> Any:
        return node.work()

    async def choose(params: Mapping[str, Any]) -> Any:
        return await node.choose(parse_change(params))

    async def reputation_history(_: Mapping[str, Any]) -> Any:
        return await node.reputation_history()

    async def timeline(_: Mapping[str, Any]) -> Any:
        return node.timeline.view()

    async def settings(_: Mapping[str, Any]) -> Any:
        return node.settings.view()

    async def configure(params: Mapping[str, Any]) -> Any:
        return await node.settings.change(params)

    async def pause(params: Mapping[str, Any]) -> Any:
        for_ms = params.get("for_ms")
        if for_ms is not None and (not isinstance(for_ms, int) or for_ms <= 0):
            raise P2pfleetError("The pause duration must be positive.", "Use, for example, 2h.")
        return await node.order("pause", for_ms)

    async def finish(_: Mapping[str, Any]) -> Any:
        return await node.order("finish")

    async def resume(_: Mapping[str, Any]) -> Any:
        return await node.order("auto")

    async def stop(_: Mapping[str, Any]) -> Any:
        node.stop()
        return {}

    return {
        method.__name__: method
        for method in (
            ping, status, peers, jobs, job, cancel, remove, recall, results, fetched, account,
            submit, retry, estimate, signature, follow, answers, unit_run, reputation, credit,
            energy, pause, finish, resume, stop, members, reload_network, bans, unban, machines,
            machine_add, machine_remove, work, choose, reputation_history, timeline, settings,
            configure, changes, ended, names,
        )
    }  # fmt: skip


def _outcomes(report: Mapping[str, Any]) -> dict[str, Any]:
    """What became of a job and of its retries. The rest of the report lies in its file, and may be
    longer than an answer: it has a name for each unit."""
    told = {"job": report["job"]}
    return {**told, RETRY: _outcomes(report[RETRY])} if RETRY in report else told


def _parsed(params: Mapping[str, Any], kind: type[T]) -> T:
    try:
        return msgspec.convert(params, kind)
    except msgspec.ValidationError as error:
        raise usage_error(
            f"The request is invalid: {error}.",
            "Client and node may be of different versions: restart the node.",
        ) from error


def _text(params: Mapping[str, Any], key: str) -> str:
    value = params.get(key)
    if not isinstance(value, str):
        raise usage_error(f"{key!r} is missing.", "See p2pfleet --help.")
    return value
