"""What the energy policy has to remember over a restart, in a small file beside the store.

Whoever deletes it lifts the last order (a pause may be one), and today's energy is counted anew.
"""

from __future__ import annotations

from pathlib import Path

from p2pfleet.adapters.store.json_file import JsonFile
from p2pfleet.core.model.energy import Kept

POLICY_STATE_FILE = "energy.json"


class PolicyStateFile(JsonFile[Kept]):
    """The port :class:`PolicyStateStore`."""

    def __init__(self, folder: Path) -> None:
        advice = "Remove it: a pause that you ordered ends then, nothing else is lost."
        super().__init__(folder / POLICY_STATE_FILE, Kept(), advice)
