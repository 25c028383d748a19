"""The warning and the question of a command that cannot collect the results which it orphans."""

from pathlib import Path

import pytest
import trio

from p2pfleet.cli.jobs import collection
from p2pfleet.cli.output import CommandFailed, Output
from tests.cli.fake_node import DONE

NO_HOST = "the project's host cannot be reached"


class Node:
    """An own job of 2,000 rows, of which ``waiting`` are only at a host."""

    def __init__(self, waiting, out_of_reach="", step=500, others=()):
        self.waiting, self.out_of_reach, self.step, self.others = (
            waiting,
            out_of_reach,
            step,
            others,
        )
        self.cancelled = False

    def view(self):
        rows = {"total": 2_000, "computed": 0, "settled": 0}
        if self.cancelled and not self.waiting:
            return {**DONE, "state": "cancelled", "rows": rows}
        left = {"rows": self.waiting, "at_stake": 2_000, "out_of_reach": self.out_of_reach}
        left |= {"halted": self.cancelled, "obstacle": ""}
        more = {"uncollected": left, "collecting": self.cancelled, "auditing": False}
        return {**DONE, "state": "active", "rows": rows, **more}

    async def call(self, method, **_):
        if method == "cancel":
            self.cancelled = True
        if not self.out_of_reach:
            self.waiting = max(0, self.waiting - self.step)
        replies = {"jobs": [self.view()], "job": self.view(), "others_jobs": [*self.others]}
        return replies.get(method, [])


@pytest.fixture
def collect(monkeypatch, capsys, tmp_path):
    for name in ("CONNECT_S", "SETTLE_S", "POLL_S", "LINE_EVERY_S"):
        monkeypatch.setattr(collection, name, 0)
    monkeypatch.setattr("p2pfleet.adapters.store.sqlite_store.active_own_jobs", lambda _: [b"x"])
    (tmp_path / "node.sqlite").touch()

    def run(node, no_collect=False, answer=None, **how):
        asked, output = [], Output()
        monkeypatch.setattr(
            collection, "with_job_node", lambda _, __, body, *a: trio.run(body, node)
        )
        monkeypatch.setattr(collection, "can_ask", lambda _: answer is not None)
        monkeypatch.setattr("click.confirm", lambda text, **_: asked.append(text) or answer)
        collection.collect_first(output, Path(tmp_path), no_collect, "They are deleted.", **how)
        return output.fields.get("at_stake"), capsys.readouterr().err, asked

    return run


@pytest.mark.parametrize("ends_jobs", [False, True])
def test_it_waits_for_all_rows_and_shows_progress(collect, ends_jobs):
    node = Node(2_000, step=250)
    at_stake, said, asked = collect(node, answer=False, ends_jobs=ends_jobs)
    assert (at_stake, asked, node.waiting, node.cancelled) == (None, [], 0, ends_jobs)
    assert "500 still to fetch" in said


def test_a_script_is_warned_and_goes_on(collect):
    at_stake, said, asked = collect(Node(0, NO_HOST))
    assert (at_stake, asked) == (2_000, [])
    assert f"up to 2,000 rows are at stake, because {NO_HOST}. They are deleted." in said


def test_a_terminal_is_asked_and_a_refusal_stops_no_job(collect):
    node = Node(0, NO_HOST)
    with pytest.raises(CommandFailed, match="not made") as refused:
        collect(node, answer=False, ends_jobs=True)
    assert (refused.value.document, node.cancelled) == ({"at_stake": 2_000}, False)
    assert collect(node, answer=True)[::2] == (2_000, ["Go on without them?"])


def test_the_flag_skips_it_and_still_counts(collect):
    node = Node(2_000, step=0)
    at_stake, said, asked = collect(node, no_collect=True, answer=False, ends_jobs=True)
    assert (at_stake, asked, node.cancelled, "--no-collect" in said) == (2_000, [], False, True)


def test_rows_that_nobody_delivers_do_not_hold_it_up_for_ever(collect, monkeypatch):
    monkeypatch.setattr(collection, "STALLED_S", 0)
    monkeypatch.setattr(collection, "SETTLE_S", 1)
    assert "no connected peer delivers them" in collect(Node(700, step=0))[1]


def test_only_the_orphaned_publishers_are_counted(collect):
    others = [{"publisher": name, "amount": 300, "noun": "row"} for name in ("ann", "bob")]
    at_stake, said, _ = collect(Node(2_000, others=others), own=False, others=["ann"])
    assert (at_stake, "only ann can collect" in said, "bob" in said) == (300, True, False)
