"""What a node does with an event, one module a theme.

Each has a table from the type of an event to the function that takes it in; ``node`` puts the
tables together. What a module offers to others has a public name.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pfleet.core.effects import Effect
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.state import NodeState

Table = dict[type, Callable[[NodeState, Any, Millis], list[Effect]]]
"""The handlers of some types of events; each is only given events of its own type."""
