"""Test that an owner's rules about publishers apply at once and survive a restart."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.events import ChoiceMade, Event
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.node.work_filter import TURNS_FILE, WORK_FILE, FilterChange, WorkFilter

PAULA, PETER = PeerId(b"\1" * 32), PeerId(b"\2" * 32)
CONFIGURED = Choice(deny=(PETER,), shares=((PETER, 3),))


def changed(folder: Path, *wishes: FilterChange) -> tuple[Choice, Choice, FairShare]:
    """What the core was told last, and what a new process begins with."""
    told: list[Event] = []

    async def tell(event: Event) -> None:
        assert (folder / WORK_FILE).exists(), "durable before it is obeyed"
        told.append(event)

    async def main() -> tuple[Choice, Choice, FairShare]:
        turns = FairShare()
        work_filter = WorkFilter(CONFIGURED, folder, turns)
        await work_filter.load()
        for change in wishes:
            await work_filter.change(change, tell)
        last = told[-1]
        assert isinstance(last, ChoiceMade)
        assert turns.weights == last.choice.weights
        again = await WorkFilter(CONFIGURED, folder, FairShare()).load()
        return last.choice, again, turns

    return trio.run(main)


def test_what_is_said_of_a_publisher_lasts_and_can_be_taken_back(tmp_path: Path) -> None:
    paula, peter = peer_text(PAULA), peer_text(PETER)
    now, later, _ = changed(
        tmp_path,
        FilterChange(peer=paula, allowed=False),
        FilterChange(peer=peter, allowed=True),
        FilterChange(peer=paula, share=2),
        FilterChange(strangers=False, subjects=("medicine",)),
    )
    assert now == later
    assert (now.allow, now.deny) == ((PETER,), (PAULA,))
    assert now.weights == {PAULA: 2, PETER: 3}
    assert (now.strangers, now.subjects) == (False, ("medicine",))
    now, later, _ = changed(tmp_path, FilterChange(peer=peter, reset=True))
    assert now == later
    assert now.deny == tuple(sorted((PAULA, PETER)))
    now, later, _ = changed(tmp_path, FilterChange(reset=True))
    assert now == later == CONFIGURED


@pytest.mark.parametrize(
    ("params", "word"),
    [
        ({"peer": "nobody", "allowed": True}, "peer id"),
        ({"allowed": True}, "which publisher"),
        ({"share": 2}, "which publisher"),
        ({"subjects": ["alchemy"]}, "alchemy"),
    ],
)
def test_what_cannot_be_meant_is_refused_and_changes_nothing(
    tmp_path: Path, params: dict[str, Any], word: str
) -> None:
    with pytest.raises(P2pfleetError, match=word) as refused:
        changed(tmp_path, FilterChange(**params))
    assert refused.value.code == ExitCode.USAGE
    assert not (tmp_path / WORK_FILE).exists()


@pytest.mark.parametrize("name", [WORK_FILE, TURNS_FILE])
@pytest.mark.parametrize("text", ["{", '{"shares": {"somebody": 2}}', '{"x": {"ahead_ms": 0}}'])
def test_a_damaged_file_says_what_to_do(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(P2pfleetError, match="Delete") as damaged:
        trio.run(WorkFilter(CONFIGURED, tmp_path, FairShare()).load)
    assert damaged.value.code == ExitCode.DAMAGED


def test_what_publishers_are_owed_is_known_after_a_restart(tmp_path: Path) -> None:
    async def main() -> None:
        turns = FairShare()
        work_filter = WorkFilter(CONFIGURED, tmp_path, turns)
        await work_filter.load()
        for peer in (PAULA, PETER):
            turns.enter(peer)
        turns.end(turns.begin(PAULA), 90_000.0)
        with trio.move_on_after(0.01):
            await work_filter.run()
        again = FairShare()
        await WorkFilter(CONFIGURED, tmp_path, again).load()
        assert again.accounts == turns.accounts
        assert again.accounts[PAULA].ahead_ms == 90_000.0

    trio.run(main)
