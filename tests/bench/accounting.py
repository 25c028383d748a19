"""Read what a process and all that it started have used."""

from __future__ import annotations

from contextlib import suppress

import psutil

SHARES = {"client": "the publisher", "volunteers": "the volunteers' nodes", "workers": "sandboxes"}
"""What a report calls the keys of ``cpu_s``."""


def wire_bytes() -> int:
    """Return the bytes that have crossed the loopback device, for any program."""
    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def volunteers(pid: int) -> list[psutil.Process]:
    """Return the nodes that a process has started: its descendants that listen on a port."""
    return [child for child in psutil.Process(pid).children(recursive=True) if _listens(child)]


def _listens(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return any(each.status == psutil.CONN_LISTEN for each in process.net_connections("tcp"))
    return False


def cpu_s(pid: int) -> dict[str, float]:
    """Return the CPU seconds of a client, its nodes, and its workers or sandboxes.

    Processes that have ended count with the process that waited for them.
    """
    client = psutil.Process(pid)
    own = client.cpu_times()
    spent = {"client": sum(own[:2]), "volunteers": 0.0, "workers": sum(own[2:4])}
    for process in client.children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            spent["volunteers" if _listens(process) else "workers"] += sum(times[:2])
            spent["workers"] += sum(times[2:4])
    return spent
