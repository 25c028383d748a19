"""Save the energy policy's state across restarts.

Deleting the file cancels the last manual order, such as a pause, and resets today's energy count.
"""

from pathlib import Path

from p2pfleet.adapters.store.json_file import JsonFile
from p2pfleet.core.model.energy import Kept

POLICY_STATE_FILE = "energy.json"


class PolicyStateFile(JsonFile[Kept]):
    """The port :class:`PolicyStateStore`."""

    def __init__(self, folder: Path) -> None:
        advice = "Remove it. This ends any manual pause; nothing else is lost."
        super().__init__(folder / POLICY_STATE_FILE, Kept(), advice)
