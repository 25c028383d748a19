"""Run a step of the installer that needs p2pfleet's dependencies.

The arguments are ``PREFIX switch NAME``, ``PREFIX finish NAME`` or ``PREFIX stop``. The installers
of other releases call the last two, so they must stay as they are.
"""

import sys
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.installation.files import locked
from p2pfleet.installation.layout import Installation
from p2pfleet.installation.tools import Failure, say
from p2pfleet.system import files
from p2pfleet.system.console import escape_unprintable_output
from p2pfleet.upgrade import running
from p2pfleet.upgrade.switch import Switch


def main() -> None:
    """Run the step on the command line, and exit with 1 after saying why it failed."""
    escape_unprintable_output()
    files.ensure_home()
    prefix, step, *name = sys.argv[1:]
    ours = Installation(Path(prefix))
    try:
        with locked(ours.switch_lock):
            if step == "stop":
                running.stop_everything(ours, say)
            elif step == "switch":
                Switch(ours).run(*name)
            else:
                Switch(ours).finish(*name)
    except (Failure, OSError, P2pfleetError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
