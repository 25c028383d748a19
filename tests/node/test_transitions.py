"""A command waits out a node that starts or stops."""

from unittest.mock import Mock

import pytest

from p2pfleet.adapters.control.client import NoAnswer, NodeGone, NoNode, NotReady
from p2pfleet.adapters.store.data_folder import FolderInUse, lock_data_dir
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.project import transitions

STOPPING, ABSENT = NotReady("It is stopping."), NoNode("There is none.")


def test_an_attempt_is_repeated_until_the_node_has_gone(tmp_path):
    with lock_data_dir(tmp_path), pytest.raises(FolderInUse) as held, lock_data_dir(tmp_path):
        pass
    attempt = Mock(side_effect=[NodeGone("It was cut off."), STOPPING, held.value, ABSENT, 7])
    assert transitions.despite_transitions(attempt) == 7


@pytest.mark.parametrize(
    "errors",
    [
        [ABSENT, ABSENT],
        [NoAnswer("It is frozen.")],
        [FolderInUse("Another machine has it.")],
        [P2pfleetError("Something else.")],
    ],
)
def test_nothing_else_is_waited_for(errors):
    with pytest.raises(type(errors[-1])):
        transitions.despite_transitions(Mock(side_effect=[*errors, 7]))


def test_the_patience_ends(monkeypatch):
    monkeypatch.setattr(transitions, "PATIENCE_S", -1)
    with pytest.raises(NotReady):
        transitions.despite_transitions(Mock(side_effect=[STOPPING, 7]))


@pytest.mark.parametrize(
    ("pings", "asked"), [([{"temporary": True}, STOPPING], 2), ([STOPPING, {}], 2), ([{}], 1)]
)
def test_a_lock_waits_for_a_commands_node_but_not_for_one_of_run(
    tmp_path, monkeypatch, pings, asked
):
    call = Mock(side_effect=pings)
    monkeypatch.setattr(transitions.ControlClient, "call", call)
    monkeypatch.setattr(transitions, "live_holder", Mock(side_effect=[1, 1, 0]))
    transitions.wait_for_folder(tmp_path)
    assert call.call_count == asked
