"""Install the current version of p2pfleet again, from its own files. Any Python can run this."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path


def main() -> int:
    environment = Path(__file__).absolute().parent
    with tempfile.TemporaryDirectory(prefix="p2pfleet-repair-") as scratch:
        clone = Path(scratch, "clone")
        try:
            version = environment / "versions" / (environment / "current").read_text("ascii")
            package = next(version.glob("**/site-packages/p2pfleet"))
            ignore = shutil.ignore_patterns("_data", "__pycache__")
            shutil.copytree(package / "_data", clone, ignore=ignore)
            shutil.copytree(package, clone / "p2pfleet", ignore=ignore)
        except (OSError, StopIteration):
            sys.exit(f"The files in {environment} cannot be copied. Install p2pfleet again.")
        options = (
            "--prefix",
            str(environment.parents[1]),
            "--keep-path",
            "--repair",
            *sys.argv[1:],
        )
        return subprocess.call([sys.executable, "-I", clone / "install.py", *options])


if __name__ == "__main__":
    sys.exit(main())
