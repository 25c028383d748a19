"""Save an SVG picture, or convert it to PNG with an external program."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path

from observation import USAGE

from p2pfleet import P2pfleetError

CONVERTERS = {
    "rsvg-convert": ("--zoom=2", "--output={png}", "{svg}"),
    "resvg": ("--zoom=2", "{svg}", "{png}"),
    "inkscape": ("--export-dpi=192", "--export-filename={png}", "{svg}"),
}


def check_picture(file: Path) -> None:
    """Refuse a format that cannot be written here, before any work is done."""
    if file.suffix.lower() not in (".svg", ".png"):
        raise P2pfleetError(f"{file} is not an .svg or .png file.", "Change --picture.", USAGE)
    if file.suffix.lower() == ".png" and not any(map(shutil.which, CONVERTERS)):
        raise P2pfleetError(
            "PNG output needs an SVG converter, and none is installed.",
            f"Install one of {', '.join(CONVERTERS)} (Debian: librsvg2-bin), or use .svg.",
            USAGE,
        )


def save_picture(file: Path, svg: str) -> None:
    """Write ``svg`` to a file that passed :func:`check_picture`."""
    try:
        if file.suffix.lower() == ".svg":
            file.write_text(svg, encoding="utf-8")
            return
        program = next(filter(shutil.which, CONVERTERS))
        with tempfile.NamedTemporaryFile(suffix=".svg") as source:
            Path(source.name).write_text(svg, encoding="utf-8")
            words = [word.format(svg=source.name, png=file) for word in CONVERTERS[program]]
            subprocess.run([program, *words], capture_output=True, timeout=60, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        raise P2pfleetError(
            f"{file} cannot be written: {error}.", "Check the folder's permissions, or use .svg."
        ) from error
