"""Check the types of the tab's script: ``python -m tests.adapters.browser.typecheck``.

Its language level is ES2022, all of which Chromium 109 has.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.debian import NoProgram
from tests.interop import guest

PROJECT = Path(__file__).with_name("typescript")


def check() -> subprocess.CompletedProcess[str]:
    command = [guest.node_modules(PROJECT) / ".bin" / "tsc", "--project", PROJECT]
    return subprocess.run(command, capture_output=True, text=True, check=False)


if __name__ == "__main__":
    try:
        guest.fetch(PROJECT)
    except NoProgram as error:
        print(f"The tab's script is not checked: {error}", file=sys.stderr)
    else:
        result = check()
        print(result.stdout, result.stderr, sep="", end="")
        sys.exit(result.returncode)
