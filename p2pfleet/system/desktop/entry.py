"""Write and read the files of freedesktop.org's Desktop Entry Specification."""

import re
from collections.abc import Sequence

from p2pfleet.core.errors import usage_error


def check_printable(text: str) -> None:
    """Raise :class:`P2pfleetError` if ``text`` could break the file that it is written into."""
    if re.search(r"[\x00-\x1f\ud800-\udfff\ufffe\uffff]", text):
        raise usage_error(
            f"{text!r} cannot be written into a service or launcher: it has a control character.",
            "Rename the folder.",
        )


def entry_text(command: Sequence[str], **keys: str) -> str:
    """Return the entry of an application without a terminal. No value may have a line break."""
    words = (re.sub(r'(["`$\\])', r"\\\1", word).replace("%", "%%") for word in command)
    # GLib looks for the program before it replaces "%%", and hides an entry that has none.
    line = ("env " if "%" in command[0] else "") + " ".join(f'"{word}"' for word in words)
    keys = {"Type": "Application", **keys, "Exec": line, "Terminal": "false"}
    lines = "".join(f"{key}={value}\n" for key, value in keys.items())
    return "[Desktop Entry]\n" + lines.replace("\\", "\\\\")


def entry_program(text: str) -> str | None:
    """Return the first word of the command that :func:`entry_text` was given."""
    found = re.search(r'(?m)^Exec=(?:env )?"((?:\\.|[^"\\])*)"', text.replace("\\\\", "\\"))
    return re.sub(r"\\(.)", r"\1", found[1]).replace("%%", "%") if found else None
