"""The ledger of energy in a data folder, while no node runs there."""

from __future__ import annotations

import time
from typing import Any

from p2pfleet.adapters.store import SqliteStore, lock_data_dir
from p2pfleet.cli.jobs.stored_job import find_stored_job
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.energy.usage import ledger_view
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.runtime.power.metering import local_day

STORE_FILE = "node.sqlite"
_KNOWN = "'p2pfleet energy' without --job shows those that used energy here."


def energy_offline(place: DataDir, days: int, text: str | None) -> dict[str, Any]:
    """See ``ledger_view``; ``text`` begins the id of the job. Raises :class:`P2pfleetError`."""
    folder = place.folder
    if not (folder / STORE_FILE).is_file():
        raise P2pfleetError(
            f"No node is running in {folder}, and no energy was ever metered there.",
            f"Start one with: p2pfleet run{folder_option(folder)}",
            ExitCode.NO_NODE,
        )
    config = load_config(None, data_dir=folder, network=place.network)
    with lock_data_dir(folder) as locked:
        store = SqliteStore.open(locked / STORE_FILE)
        try:
            job = None if text is None else find_stored_job(store, text, _KNOWN)
            today = local_day(time.time_ns() // 1_000_000)
            return ledger_view(store.energy, config.meter, today, days=days, job=job)
        finally:
            store.close()
