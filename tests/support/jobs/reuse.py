"""Wait for the rows of a running task."""

from __future__ import annotations

from contextlib import contextmanager

import pytest


@contextmanager
def once_computed(share, act):
    """Call ``act`` when a command's progress first shows that share of its rows."""
    waiting = [act] if act else []

    def update(_, job):
        reached = job["rows"] and job["rows"]["computed"] >= share * job["rows"]["total"]
        if waiting and (reached or job["state"] == "expired"):
            waiting.pop()()

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr("p2pfleet.cli.progress.JobProgress.update", update)
        yield
    assert not waiting
