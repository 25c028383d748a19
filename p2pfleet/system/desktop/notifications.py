"""Show a desktop notification. Its texts travel as arguments or variables, never in a script."""

import html
import os
import subprocess
import sys
from contextlib import suppress

from p2pfleet.system.processes import DETACHED

ANSWER_S = 60.0
_APPLESCRIPT = (
    "on run argv\ndisplay notification (item 2 of argv) with title (item 1 of argv)\nend run"
)
# Windows shows a toast only for a registered application, so it comes under PowerShell's id.
_POWERSHELL = (
    "$ErrorActionPreference = 'Stop'; "
    "$manager = [Windows.UI.Notifications.ToastNotificationManager, Windows.UI.Notifications, "
    "ContentType = WindowsRuntime]; "
    "$xml = $manager::GetTemplateContent('ToastText02'); "
    "$lines = $xml.GetElementsByTagName('text'); "
    "$lines.Item(0).InnerText = $env:NOTICE_TITLE; "
    "$lines.Item(1).InnerText = $env:NOTICE_BODY; "
    r"$id = '{1AC14E77-02E7-4E5D-B744-2EB1AE5198B7}\WindowsPowerShell\v1.0\powershell.exe'; "
    "$manager::CreateToastNotifier($id).Show([Windows.UI.Notifications.ToastNotification]::new($xml))"
)
_SERVICE = "org.freedesktop.Notifications"


def commands(title: str, body: str, platform: str = sys.platform) -> list[list[str]]:
    """Return the commands to try in turn."""
    if platform == "darwin":
        return [["/usr/bin/osascript", "-e", _APPLESCRIPT, "--", title, body]]
    if platform == "win32":
        root = os.environ.get("SYSTEMROOT", r"C:\Windows")
        shell = rf"{root}\System32\WindowsPowerShell\v1.0\powershell.exe"
        return [[shell, "-NoProfile", "-NonInteractive", "-Command", _POWERSHELL]]
    body = html.escape(body, quote=False)
    call = ["call", _SERVICE, "/org/freedesktop/Notifications", _SERVICE, "Notify", "susssasa{sv}i"]
    return [
        # notify-send expands C escapes in the body, so \074 would become markup.
        ["notify-send", "--app-name=p2pfleet", "-t", "0", "--", title, body.replace("\\", "\\\\")],
        ["busctl", "--user", "--", *call, "p2pfleet", "0", "", title, body, "0", "0", "0"],
    ]


def notify(title: str, body: str) -> bool:
    """Return whether the desktop took the notification. Blocks, and never raises."""
    # A service may have no locale, and notify-send then refuses all but ASCII.
    env = os.environ | {"NOTICE_TITLE": title, "NOTICE_BODY": body, "LC_ALL": "C.UTF-8"}
    null = subprocess.DEVNULL
    for command in commands(title, body):
        with suppress(OSError, ValueError, subprocess.SubprocessError):
            subprocess.run(
                command, stdin=null, stdout=null, stderr=null, env=env, timeout=ANSWER_S,
                check=True, **DETACHED,
            )  # fmt: skip
            return True
    return False
