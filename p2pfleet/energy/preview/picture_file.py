"""Save a chart as SVG, or as PNG through an installed SVG converter."""

import shutil
import subprocess
import tempfile
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, usage_error

CONVERTERS = {
    "rsvg-convert": ("--zoom=2", "--output={png}", "{svg}"),
    "resvg": ("--zoom=2", "{svg}", "{png}"),
    "inkscape": ("--export-dpi=192", "--export-filename={png}", "{svg}"),
}
"""SVG-to-PNG converters and their arguments, fastest first."""
TIMEOUT_S = 60


def check_picture(file: Path) -> None:
    """Refuse a name of which no picture can be made here, before there is anything to draw."""
    if file.suffix.lower() not in (".svg", ".png"):
        raise usage_error(f"{file} ends neither in .svg nor in .png.", "Use one of them.")
    if file.suffix.lower() == ".png" and _converter() is None:
        raise usage_error(
            "PNG output needs an SVG converter, and none is installed.",
            f"Install one of {', '.join(CONVERTERS)} (Debian: librsvg2-bin), or write "
            f"{file.with_suffix('.svg')}: every browser shows it.",
        )


def save_picture(file: Path, svg: str) -> None:
    """Write ``svg`` to a file that :func:`check_picture` has let pass."""
    try:
        if file.suffix.lower() == ".svg":
            file.write_text(svg, encoding="utf-8")
            return
        with tempfile.TemporaryDirectory() as folder:
            source, drawn = Path(folder) / "picture.svg", Path(folder) / "picture.png"
            source.write_text(svg, encoding="utf-8")
            _draw(source, drawn)
            shutil.copyfile(drawn, file)
    except OSError as error:
        raise P2pfleetError(
            f"{file} cannot be written: {error.strerror or error}.",
            "Check its folder and permissions.",
        ) from error


def _converter() -> str | None:
    return next((path for name in CONVERTERS if (path := shutil.which(name))), None)


def _draw(source: Path, drawn: Path) -> None:
    program = _converter()
    assert program is not None
    words = [word.format(svg=source, png=drawn) for word in CONVERTERS[Path(program).name]]
    trouble = ""
    try:
        done = subprocess.run(
            [program, *words], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        trouble = done.stderr.strip()[-300:]
    except subprocess.TimeoutExpired:
        trouble = f"it timed out after {TIMEOUT_S} s"
    if not drawn.is_file():
        raise P2pfleetError(
            f"{program} produced no image: {trouble or 'no error message'}.",
            "Write a .svg file instead.",
        )
