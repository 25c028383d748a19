"""macOS's Local Network permission (Apple's TN3179).

From macOS 15 on, a program may open connections to its own LAN only with the user's permission.
Commands started from Terminal or over SSH are exempt, but the service, a launch agent, is not.
No call tells whether a process has it: connections fail with "No route to host".
"""

import errno
import logging
import platform
import plistlib
import socket
import sys
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from p2pfleet.system.sockets import causes

SETTING = "System Settings > Privacy & Security > Local Network"
ADVICE = (
    f"macOS may be denying access to the LAN: in {SETTING}, turn on Python, or the app that runs "
    "p2pfleet."
)
_DARWIN_OF_MACOS_15 = 24
_warned: list[str] = []


def is_restricted() -> bool:
    """Whether this system has the permission."""
    release = platform.release().partition(".")[0]
    return sys.platform == "darwin" and release.isdecimal() and int(release) >= _DARWIN_OF_MACOS_15


def may_be_denied(error: BaseException, host: str) -> bool:
    """Whether the permission can explain ``error``, from a connection to ``host``."""
    if not is_restricted():
        return False
    with suppress(ValueError):
        if ip_address(host).is_global:
            return False
    failures = [one for one in causes(error) if isinstance(one, OSError) and one.errno]
    if any(isinstance(one, socket.gaierror) for one in failures):
        return host.rstrip(".").endswith(".local")  # resolving such a name needs it too
    return {one.errno for one in failures} == {errno.EHOSTUNREACH}  # for each of its addresses


def warn_once(error: BaseException, host: str) -> None:
    """Log the advice at the first failed connection to a peer that the permission can explain."""
    if not _warned and may_be_denied(error, host):
        _warned.append(host)
        logging.getLogger(__name__).warning("%s cannot be reached. %s", host, ADVICE)


def responsible_apps() -> list[str]:
    """Return the bundle identifier of the app that this Python runs as, if it is a framework."""
    about = Path(sys.base_prefix, "Resources", "Python.app", "Contents", "Info.plist")
    with suppress(OSError, ValueError, KeyError):
        return [str(plistlib.loads(about.read_bytes())["CFBundleIdentifier"])]
    return []
