"""Run the command ``p2pfleet``, or say how to repair an installation whose Python has changed."""

import importlib
import os
import sys

if __name__ == "__main__":
    try:
        command = importlib.import_module("p2pfleet.cli.main")
    except ImportError as error:
        import shlex

        repair = shlex.quote(os.path.join(os.path.dirname(__file__), "repair.py"))
        sys.exit(
            f"error: p2pfleet cannot be loaded ({error}). The system's Python has changed, or "
            f"files are missing. Repair it with: python3 {repair}"
        )
    command.main()
