"""``python3 desktop_bus.py ADDRESS DESKTOP ANSWER``: a desktop's services on a session bus.

The names, paths and types are those of Mutter, kscreenlocker, light-locker and systemd. It runs in
Debian's Python, which has GLib.
"""

import json
import sys

from gi.repository import Gio, GLib

SAVER, MUTTER = "org.freedesktop.ScreenSaver", "org.gnome.Mutter.IdleMonitor"
IDLE_TIME = '<method name="{}"><arg direction="out" type="{}"/></method>'
SCREEN_SAVER = "/ScreenSaver", SAVER, IDLE_TIME.format("GetSessionIdleTime", "u"), "(u)"
DESKTOPS = {
    "gnome": (
        [MUTTER], "/org/gnome/Mutter/IdleMonitor/Core", MUTTER,
        IDLE_TIME.format("GetIdletime", "t"), "(t)",
    ),
    "kde": ([SAVER, "org.kde.screensaver"], *SCREEN_SAVER),
    "other": ([SAVER], *SCREEN_SAVER),
    "systemd": (
        ["org.freedesktop.systemd1"], "/org/freedesktop/systemd1",
        "org.freedesktop.systemd1.Manager",
        '<property name="Environment" type="as" access="read"/>', "as",
    ),
}  # fmt: skip


def main(address, desktop, answer):
    names, path, interface, member, kind = DESKTOPS[desktop]
    flags = Gio.DBusConnectionFlags
    bus = Gio.DBusConnection.new_for_address_sync(
        address, flags.AUTHENTICATION_CLIENT | flags.MESSAGE_BUS_CONNECTION
    )

    def call(*arguments):
        if answer is None:
            arguments[-1].return_dbus_error("org.freedesktop.DBus.Error.NotSupported", "no")
        else:
            arguments[-1].return_value(GLib.Variant(kind, (answer,)))

    xml = f'<node><interface name="{interface}">{member}</interface></node>'
    (described,) = Gio.DBusNodeInfo.new_for_xml(xml).interfaces
    bus.register_object(path, described, call, lambda *_: GLib.Variant(kind, answer))
    daemon = "org.freedesktop.DBus", "/org/freedesktop/DBus", "org.freedesktop.DBus"
    for name in names:
        bus.call_sync(*daemon, "RequestName", GLib.Variant("(su)", (name, 0)), None, 0, -1)
    print("ready", flush=True)
    GLib.MainLoop().run()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3]))
