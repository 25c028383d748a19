"""Ask a project's page for its key changes.

Peers deliver them too. But the owner's address names the owner's key, so a member that was offline
during a change may reach no peer, or only the thief.
"""

from __future__ import annotations

import logging
from pathlib import Path

import trio

from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.project import Project, pins
from p2pfleet.node.project.page_fetch import fetch_keys
from p2pfleet.node.project_keeper import ProjectKeeper
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.power.traffic_budget import TrafficBudget

log = logging.getLogger(__name__)

FIRST_S = 5.0
ALONE_S = 600.0
USUAL_S = 3600.0


def pages_of(folder: Path, project: Project) -> list[str]:
    """Return the pages to ask: those that the user joined by, which a thief cannot change.

    A member of a closed project joins by an invitation, and so asks the description's page.
    """
    page = project.description.page
    try:
        places = pins(folder).load()
    except P2pfleetError as error:
        log.debug("%s", error.message)
        places = ()
    found = [page] * project.parameters.closed
    for place in places:
        known = page.partition("://")[2] == place
        found += [page] if known else [f"https://{place}", f"http://{place}"]
    return list(dict.fromkeys(found))


async def watch_keys(
    folder: Path, keeper: ProjectKeeper, driver: Driver, traffic: TrafficBudget
) -> None:
    """Ask at the start and every hour; sooner, at growing intervals, while the owner is away."""
    node, asked_at, wait_s = driver.node, -USUAL_S + trio.current_time(), FIRST_S
    while True:
        project = keeper.project
        if project is not None and project.description.owner != node.me and not traffic.offline:
            if node.membership.here(project.description.owner):
                due_s, wait_s = USUAL_S, FIRST_S
            else:
                due_s = min(wait_s, USUAL_S if node.membership.present() else ALONE_S)
            if trio.current_time() - asked_at >= due_s:
                asked_at, wait_s = trio.current_time(), min(2 * wait_s, USUAL_S)
                for page in await trio.to_thread.run_sync(pages_of, folder, project):
                    found = await fetch_keys(page, follow=False)
                    if found is not None and found.parameters == project.parameters:
                        await driver.submit(ev.DescriptionReceived(node.me, found.verified))
        await trio.sleep(FIRST_S)
