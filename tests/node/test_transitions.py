"""A command waits out a node that starts or stops."""

from unittest.mock import Mock

import pytest

from p2pfleet.adapters.control.client import NotReady
from p2pfleet.adapters.store.data_folder import FolderInUse
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.project import transitions

STOPPING = NotReady("It is stopping.", "", ExitCode.NO_NODE)


def test_an_attempt_is_repeated_until_the_node_has_gone():
    attempt = Mock(side_effect=[STOPPING, FolderInUse("It is in use."), 7])
    assert transitions.despite_transitions(attempt) == 7


@pytest.mark.parametrize("error", [STOPPING, P2pfleetError("Something else.")])
def test_a_lasting_or_another_error_is_raised(error, monkeypatch):
    monkeypatch.setattr(transitions, "PATIENCE_S", -1 if error is STOPPING else 30)
    with pytest.raises(type(error)):
        transitions.despite_transitions(Mock(side_effect=[error, 7]))
