"""Configure a server of tabs: the details that it announces, and its limits."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

MIB: Final = 2**20
VISITORS_SOCKET: Final = "visitors.sock"
"""The local channel in the data folder to which the project page forwards ``tab/``."""
ADDRESS_HEADER: Final = b"x-tab-address"
ORIGIN_HEADER: Final = b"x-tab-origin"


@dataclass(frozen=True, kw_only=True)
class TabsConfig:
    """The settings of :func:`serve_tabs`. Each ``own_`` limit holds for one party.

    A party is an address block of visitors, or otherwise one address (IPv6: /64).

    Attributes:
        visitors: The tabs are strangers. On the channel, the page's process states their address
            and the page's origin.
        title: Whom a tab computes for, as its page says.
        download_bytes: The largest model, as the page announces it before Start.
        tabs_max: Connected tabs.
        message_bytes: The outputs of one call.
        buffer_bytes: The large replies that are being received at one time.
        bytes_per_s: Traffic in both directions, after a burst of two minutes' worth. An owner's
            devices have no such limit.
        certificate: A PEM file with the TLS certificate chain.
        key: A PEM file with its key, unless ``certificate`` holds that too.
        engine_folder: Where the engine is kept; by default in the user's cache.
        on_engine: Called after each attempt to get the engine, with whether it succeeded.
    """

    visitors: bool = False
    title: str | Callable[[], str] = "p2pfleet"
    download_bytes: int | Callable[[], int] = 512 * MIB
    tabs_max: int = 500
    own_tabs_max: int = 64
    message_bytes: int = 32 * MIB
    buffer_bytes: int = 256 * MIB
    own_buffer_bytes: int = 64 * MIB
    bytes_per_s: int = 32 * MIB
    own_bytes_per_s: int = 4 * MIB
    certificate: str | Path | None = None
    key: str | Path | None = None
    engine_folder: Path | None = None
    on_engine: Callable[[bool], None] = lambda _: None

    def largest_model(self) -> int:
        """Return ``download_bytes`` as it is now."""
        return self.download_bytes() if callable(self.download_bytes) else self.download_bytes
