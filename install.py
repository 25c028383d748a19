#!/usr/bin/env python3
"""Install, upgrade or remove p2pfleet. The code is in p2pfleet/installation."""

import os
import sys

if __name__ == "__main__":
    if sys.version_info < (3, 8):  # noqa: UP036  (RHEL 8 and openSUSE Leap 15 have 3.6)
        sys.exit(
            "This Python is too old. Install a newer one, as with 'sudo dnf install python3.12' or "
            "'sudo zypper install python311', and begin the command with its name."
        )
    sys.dont_write_bytecode = True  # under sudo, it would belong to root
    sys.path.insert(0, os.path.dirname(os.path.realpath(__file__)))
    from p2pfleet.installation.installer import main

    sys.exit(main())
