"""Event handlers, one module per topic.

A module's ``HANDLERS`` table maps event types to functions of a ``NodeState``; ``node`` merges the
tables. ``advance`` and ``models`` hold steps that the handlers share.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from p2pfleet.core.effects import Effect
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.state import NodeState

Table = dict[type, Callable[[NodeState, Any, Millis], list[Effect]]]
"""The handlers of some types of events; each is only given events of its own type."""
