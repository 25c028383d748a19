"""Read passwords and tokens from dedicated files, never from arguments or configuration."""

import codecs
import os
import stat
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system import files

MAX_SECRET_BYTES = 4096


class Secret:
    """What a file holds, and a sentence of warning if others can read it too."""

    __slots__ = ("advice", "value", "warning")

    def __init__(self, value: str, warning: str = "", advice: str = "") -> None:
        self.value = value
        self.warning = warning
        self.advice = advice

    def __repr__(self) -> str:
        return "Secret(...)"


def read_secret(path: str, what: str) -> Secret:
    """The one line of a file. ``what`` names it ("the broker's password").

    Raises P2pfleetError with a sentence on what to do if it cannot be read.
    """
    place = Path(path).expanduser()
    advice = f"Put only {what} in that file, and make it readable only by the node's user."
    try:
        with files.open_to_read(place) as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise P2pfleetError(f"{place} is not a file.", advice)
            content = file.read(MAX_SECRET_BYTES + 1)
        # Windows PowerShell's > writes UTF-16, and Notepad may write a byte order mark.
        wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        value = content.decode("utf-16" if wide else "utf-8-sig").strip("\r\n")
        exposed = files.exposure(place)
    except OSError as error:
        trouble = f"{what} cannot be read from {place}: {error.strerror}."
        raise P2pfleetError(trouble, advice) from None
    except UnicodeDecodeError:
        raise P2pfleetError(f"{place} is not text.", advice) from None
    if not value or len(content) > MAX_SECRET_BYTES or any(ord(one) < 32 for one in value):
        raise P2pfleetError(f"{place} does not hold one line of text.", advice)
    if exposed:
        return Secret(value, f"Others can read {place}.", f"Run: {files.restrict_command(place)}")
    return Secret(value)
