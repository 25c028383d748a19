"""Pair the owner's devices, and listen for their tabs while there are any."""

import ipaddress
import logging
import math
import socket
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

import psutil
import trio

from p2pfleet.adapters.browser import TabsConfig, serve_tabs
from p2pfleet.config.addresses import on_loopback
from p2pfleet.config.devices import DEFAULT_DEVICES_PORT
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.node.tabs.own_tabs import OwnTabs
from p2pfleet.node.tabs.pairing import DEVICES_MAX, Code, Device, Paired, devices_file
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.replies.sandbox import DeviceName, PairedView, PairingCode
from p2pfleet.ports.tabs import Tab, TabRefused
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit
from p2pfleet.runtime.executor.tab_slots import TabSlot
from p2pfleet.system import listen
from p2pfleet.system.routes import main_host

log = logging.getLogger(__name__)

RETRY_S: Final = 30.0
SAVE_S: Final = 300.0
LINGER_S: Final = 1.0
"""The last device still has to hear that it was removed."""
UNKNOWN: Final = (
    "This device is not paired: its code is wrong, used or expired, or it was removed. "
    "Get a new code on the node's dashboard, or with 'p2pfleet devices pair'."
)
PLAIN_HTTP: Final = (
    "Without HTTPS, a phone stops when its screen locks, does not pause on battery and uses no "
    "GPU. Turn off its screen's timeout, or set devices_certificate in node.toml."
)
REMOVED: Final = "This device was removed from its node."
REPLACED: Final = "This device computes in another tab now."


@dataclass
class _Connection:
    slot: TabSlot
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    farewell: str = ""
    counted: int = 0

    def dismiss(self, farewell: str) -> None:
        self.farewell = farewell
        self.scope.cancel()


class Devices:
    """The paired devices of a machine. Methods raise :class:`P2pfleetError`."""

    def __init__(
        self,
        config: NodeConfig,
        tabs: OwnTabs,
        fair_share: FairShare,
        traffic: TrafficLimit,
        clock: Clock,
    ) -> None:
        self._config, self._tabs, self._clock = config, tabs, clock
        self._fair_share, self._traffic = fair_share, traffic
        self._file = devices_file(config.data_dir)
        self._paired = Paired()
        self._saving = trio.Lock()
        self._code: Code | None = None
        self._connections: dict[str, _Connection] = {}
        self._port: int | None = None
        self._problem: P2pfleetError | None = None
        self._changed = trio.Event()
        loopback = "::1" if config.listen and "/ip6/" in config.listen[0] else "127.0.0.1"
        self._host = config.devices.listen or (
            loopback if all(map(on_loopback, config.listen)) else None
        )

    async def pair(self, name: str = "") -> PairingCode:
        """Open a code in place of any earlier one, and return the URL that holds it."""
        if not self._config.slots:
            raise usage_error(
                "this node is not a volunteer, so a device would get no work.",
                'Add "volunteer" to roles in node.toml, set slots to 1, and restart it. With '
                "'devices_only = true' it then computes only in its devices.",
            )
        if len(self._paired.devices) >= DEVICES_MAX:
            raise usage_error(
                f"{DEVICES_MAX} devices are paired, which is the limit.",
                suggest("Remove one with '{}'.", "devices remove"),
            )
        code = self._code = Code(self._clock.wall_ms(), name)
        self._problem = None
        self._notify()
        while self._port is None and self._code is code:
            await self._changed.wait()
        if self._port is None:
            raise self._problem or P2pfleetError("another code was opened.", "Try again.")
        return {
            "url": f"{self._url()}#code={code.text}",
            "code": code.text,
            "expires_ms": code.expires_ms,
            "warning": self._warning(),
        }

    def close_code(self) -> None:
        """Withdraw the open code."""
        self._code = None
        self._notify()

    async def remove(self, which: str) -> DeviceName:
        """Forget the device with this id or name, and dismiss its tab."""
        async with self._saving:
            rest, device = self._paired.without(which)
            await trio.to_thread.run_sync(self._file.save, rest)
            self._paired = rest
        if device.id in self._connections:
            self._connections[device.id].dismiss(REMOVED)
        self._notify()
        return {"id": device.id, "name": device.name}

    def view(self) -> PairedView:
        """Describe the devices and the listener for JSON. It holds no secret."""
        self._tally()
        code = self._open_code()
        return {
            "paired": [
                {**one.view(), **self._tabs.view(self._connections[one.id].slot)}
                if one.id in self._connections
                else one.view()
                for one in self._paired.devices
            ],
            "url": None if self._port is None else self._url(),
            "code_expires_ms": None if code is None else code.expires_ms,
            "problem": str(self._problem) if self._problem and self._paired.devices else None,
            "only": self._config.devices.only,
        }

    # ---- the listener ------------------------------------------------------------------------

    async def load(self) -> None:
        """Read the list of the devices."""
        self._paired = await trio.to_thread.run_sync(self._file.load)

    async def run(self) -> None:
        """Listen whenever a code is open or a device is paired, until cancelled."""
        while True:
            while not self._wanted():
                await self._changed.wait()
            try:
                await self._listen()
            except P2pfleetError as error:
                if self._problem is None and self._paired.devices:
                    log.warning("%s", error)
                self._problem = error
                self.close_code()
                with trio.move_on_after(RETRY_S):
                    await self._changed.wait()

    async def _listen(self) -> None:
        config = self._config
        served = TabsConfig(
            title=config.display_name or "your node",
            own_tabs_max=2 * DEVICES_MAX,
            tabs_max=8 * DEVICES_MAX,
            certificate=config.devices.certificate,
            key=config.devices.key,
        )
        with self._bind() as listener:
            async with serve_tabs(self._serve, listener, served):
                self._port, self._problem = listener.getsockname()[1], None
                self._notify()
                try:
                    await self._while_wanted()
                finally:
                    self._port = None

    async def _while_wanted(self) -> None:
        while self._wanted():
            code = self._open_code()
            left_ms = math.inf if code is None else code.expires_ms - self._clock.wall_ms()
            with trio.move_on_after(max(0, min(SAVE_S, left_ms / 1000))) as waited:
                await self._changed.wait()
            if waited.cancelled_caught and self._connections:
                await self._save_counts()
            if not self._wanted():
                await trio.sleep(LINGER_S)

    def _bind(self) -> socket.socket:
        port = self._config.devices.port
        advice = "Free the port, or set devices_port or devices_listen in node.toml and restart."
        try:
            usual = port or self._paired.port or DEFAULT_DEVICES_PORT
            return listen("The server for paired devices", self._host, usual, advice)
        except P2pfleetError:
            if port or self._paired.devices:  # they know only this one
                raise
            return listen("The server for paired devices", self._host, 0, advice)

    def _url(self) -> str:
        devices, host = self._config.devices, self._host
        if host is None or ipaddress.ip_address(host).is_unspecified:
            host = main_host()
        scheme = "https" if devices.certificate else "http"
        return devices.url or f"{scheme}://{f'[{host}]' if ':' in host else host}:{self._port}/"

    def _warning(self) -> str | None:
        url = self._url()
        if url.partition("://")[2].startswith(("127.", "[::1]")):
            return (
                "Only a browser on this machine can open this address. For other devices, connect "
                "the machine to their network and set devices_listen in node.toml."
            )
        return None if url.startswith("https://") else PLAIN_HTTP

    def _open_code(self) -> Code | None:
        code = self._code
        return code if code is not None and code.is_open(self._clock.wall_ms()) else None

    def _wanted(self) -> bool:
        return bool(self._config.slots and (self._paired.devices or self._open_code()))

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # ---- a tab -------------------------------------------------------------------------------

    async def _serve(self, tab: Tab) -> None:
        device = self._paired.holder(tab.secret) or await self._redeem(tab)
        if device not in self._paired.devices:
            raise TabRefused(REMOVED)
        if device.id in self._connections:
            self._tally()
            self._connections[device.id].dismiss(REPLACED)
        # daily_mb limits the machine's line to the internet, which a tab on the LAN does not use.
        direct = self._config.devices.url is None
        traffic = UNLIMITED if direct and not _is_global(tab.address) else self._traffic
        here = direct and _is_own(tab.address)
        slot = TabSlot(tab, self._fair_share, traffic=traffic, paired_here=here)
        connection = self._connections[device.id] = _Connection(slot)
        try:
            with connection.scope:
                await self._tabs.use(slot)
        finally:
            self._tally()
            if self._connections.get(device.id) is connection:
                del self._connections[device.id]
            with trio.move_on_after(LINGER_S, shield=True):
                await self._save_counts()
        raise TabRefused(connection.farewell)

    async def _redeem(self, tab: Tab) -> Device:
        code, now_ms = self._code, self._clock.wall_ms()
        right = code is not None and code.redeem(tab.secret, now_ms)
        if code is None or not right:
            self._notify()
            raise TabRefused(UNKNOWN)
        with trio.CancelScope(shield=True):
            async with self._saving:
                device, secret = self._paired.add(code.name or tab.browser, now_ms)
                self._paired.port = self._port or self._paired.port
                try:
                    await trio.to_thread.run_sync(self._file.save, self._paired)
                except P2pfleetError as error:
                    log.warning("a device cannot be paired: %s", error)
                    self._paired.devices.remove(device)
                    raise TabRefused("The node cannot save the pairing; see its log.") from error
                finally:
                    self._notify()
        tab.remember(secret)
        log.info("paired the device %s (%s)", device.id, device.name)
        return device

    def _tally(self) -> None:
        for device in self._paired.devices:
            if connection := self._connections.get(device.id):
                device.units += connection.slot.executed - connection.counted
                device.seen_ms, connection.counted = self._clock.wall_ms(), connection.slot.executed

    async def _save_counts(self) -> None:
        async with self._saving:
            self._tally()
            try:
                await trio.to_thread.run_sync(self._file.save, self._paired)
            except P2pfleetError as error:
                log.warning("the work of the paired devices cannot be saved: %s", error)


def _is_global(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_global
    except ValueError:
        return True


def _is_own(address: str) -> bool:
    """Whether one of this machine's interfaces has ``address``."""
    entries = chain.from_iterable(psutil.net_if_addrs().values())
    return address.partition("%")[0] in {entry.address.partition("%")[0] for entry in entries}
