"""Rehearse one project's life in network namespaces. Start it with `make rehearsal`."""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from p2pfleet.testnet.netns import obstacle
from tests.e2e.hosted import NAME, hosted_internet
from tests.rehearsal import materials
from tests.rehearsal.checks import CHECKS
from tests.rehearsal.computer import equal_priorities, say
from tests.rehearsal.project import Project
from tests.rehearsal.story import live


def rehearse(project: Project) -> bool:
    """Run the story and then every check, and return whether all of it passed."""
    try:
        tasks = live(project)
    except Exception:
        traceback.print_exc()
        return False
    passed = True
    for check in CHECKS:
        say(f"check: {check.__name__.replace('_', ' ')}")
        try:
            check(project, tasks)
        except Exception:
            traceback.print_exc()
            passed = False
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="draws the table and the events' order")
    parser.add_argument("--hold", action="store_true", help="after a failure, wait for Ctrl-C")
    options = parser.parse_args()
    if missing := [one for one in ("chromium", "ffmpeg", "pebble") if not shutil.which(one)]:
        parser.error(f"install Debian's {', '.join(missing)} first")
    if found := obstacle():
        parser.error(found)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    folder = Path(tempfile.mkdtemp(prefix=f"rehearsal-{options.seed}-"))
    folder.chmod(0o755)  # sandboxes and browsers run as another user
    say(f"the machines' transcripts and logs are in {folder}")
    with ThreadPoolExecutor() as pool:
        place = folder / "installed"
        outdated = pool.submit(materials.install_outdated, place / "desktop", f"https://{NAME}")
        programs = materials.install_next(place / "others")
    with hosted_internet(folder) as net, equal_priorities():
        passed = rehearse(Project(net, programs, outdated.result(), options.seed))
        say(f"seed {options.seed} {'passed' if passed else 'FAILED'}")
        if options.hold and not passed:
            say(f"the machines still run; try: {folder}/desktop/enter p2pfleet status")
            with suppress(KeyboardInterrupt):
                threading.Event().wait()
    shutil.rmtree(folder / "installed")
    return int(not passed)


if __name__ == "__main__":
    sys.exit(main())
