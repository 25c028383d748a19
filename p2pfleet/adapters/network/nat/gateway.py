"""A client of the UPnP Internet Gateway Device protocol: a search by SSDP, then SOAP over HTTP.

Any device on the LAN can answer a search. Requests therefore go only to the address that answered,
whatever its URLs name, and replies are limited in size and time. Routers send XML that is not
well-formed, so only names and texts of elements are read.
"""

import html
import http.client
import io
import ipaddress
import re
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

_SSDP = "239.255.255.250", 1900
_OUTSIDE = "203.0.113.1", 9
_URN = "urn:schemas-upnp-org:"
# Routers of version 2 answer for version 1 too. Some answer only the search for all devices.
_SEARCHES = (
    (
        f"{_URN}device:InternetGatewayDevice:1",
        f"{_URN}service:WANIPConnection:1",
        f"{_URN}service:WANPPPConnection:1",
    ),
    ("upnp:rootdevice",),
)
_SEARCH_S = 2.5
_REQUEST_S = 10.0
_MAX_ANSWERS, _MAX_DEVICES, _MAX_SERVICES, _MAX_BYTES = 256, 16, 8, 1 << 18
_SERVICE = re.compile(rf"{_URN}service:WAN(IP|PPP)Connection:[0-9]")
_ELEMENT = re.compile(r"<(?:[\w-]++:)?+(\w++)[^<>]*+>([^<]*+)(?=<)")
# An unclosed section runs to the end of the reply, which keeps the search linear.
_CDATA_OR_COMMENT = re.compile(r"<!\[CDATA\[(.*?)(?:]]>|\Z)|<!--.*?(?:-->|\Z)", re.DOTALL)
_ENVELOPE = (
    '<?xml version="1.0"?>\r\n<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" '
    's:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body>'
    '<u:{action} xmlns:u="{service}">{fields}</u:{action}></s:Body></s:Envelope>\r\n'
)


class NoMapping(Exception):
    """The router cannot be found, refuses, or has no public address."""


class Refused(NoMapping):
    """The router answered with an error. ``code`` is UPnP's, such as "714"."""

    def __init__(self, code: str, description: str = "") -> None:
        super().__init__(f"the router answers with error {code[:8]!r} {description[:60]!r}")
        self.code = code


@dataclass(frozen=True, slots=True)
class WanConnection:
    """One connection service of the router whose unique name is ``device``.

    ``lan_host`` is this machine's address towards it.
    """

    host: str
    url: str
    service: str
    lan_host: str
    device: str = ""

    def invoke(self, action: str, **arguments: object) -> dict[str, str]:
        """Return the results of an action, or raise :class:`NoMapping`. Blocks.

        The names of arguments and results are those of UPnP, without their prefix "New".
        """
        fields = "".join(
            f"<New{name}>{html.escape(str(value))}</New{name}>" for name, value in arguments.items()
        )
        body = _ENVELOPE.format(action=action, service=self.service, fields=fields)
        headers = (
            f'SOAPAction: "{self.service}#{action}"\r\nContent-Type: text/xml; charset="utf-8"\r\n'
            f"Content-Length: {len(body.encode())}\r\n"
        )
        status, elements, _ = _request(self.host, "POST", self.url, headers, body)
        results = {name.removeprefix("New"): text for name, text in elements}
        if status != 200 or "errorCode" in results:
            raise Refused(
                results.get("errorCode", str(status)), results.get("errorDescription", "")
            )
        return results

    def public_host(self) -> str:
        """Return the router's public IPv4 address, or raise :class:`NoMapping`."""
        text = self.invoke("GetExternalIPAddress").get("ExternalIPAddress", "")
        with suppress(ValueError):
            if (found := ipaddress.IPv4Address(text)).is_global and not found.is_multicast:
                return str(found)
        raise NoMapping("the router has no public address; it is offline or behind another NAT")


def find_connection() -> WanConnection:
    """Search the LAN, and prefer a service that is online. Raises :class:`NoMapping`. Blocks."""
    for targets in _SEARCHES:
        found = []
        for host, location in _search(targets):
            for service in _services(host, location):
                found.append(service)
                with suppress(NoMapping):
                    service.public_host()
                    if service.invoke("GetStatusInfo").get("ConnectionStatus") in (
                        "Connected",
                        "Up",
                    ):
                        return service
                    found.insert(0, service)
        if found:
            return found[0]
    raise NoMapping("no router offers UPnP")


def _search(targets: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield the address of each device that answers, and the URL of its description."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        try:
            udp.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 2)
            # Use the adapter with the default route; Windows often chooses a virtual one.
            with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
                probe.connect(_OUTSIDE)  # sends nothing
                source = socket.inet_aton(probe.getsockname()[0])
                udp.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, source)
            for target in targets:
                search = f'HOST: {_SSDP[0]}:{_SSDP[1]}\r\nST: {target}\r\nMAN: "ssdp:discover"'
                udp.sendto(f"M-SEARCH * HTTP/1.1\r\n{search}\r\nMX: 2\r\n\r\n".encode(), _SSDP)
        except OSError as error:
            raise NoMapping("this machine has no router") from error
        end, seen = time.monotonic() + _SEARCH_S, set[tuple[str, str]]()
        for _ in range(_MAX_ANSWERS):
            udp.settimeout(max(0, end - time.monotonic()))  # at 0, what has arrived is still read
            try:
                answer, (host, _) = udp.recvfrom(65535)
            except OSError:
                return
            location = re.search(rb"(?im)^location:[ \t]*([!-~]+)", answer)
            device = (host, location[1].decode()) if location else None
            if device and device not in seen and len(seen) < _MAX_DEVICES:
                seen.add(device)
                yield device


def _services(host: str, location: str) -> list[WanConnection]:
    try:
        _, elements, lan_host = _request(host, "GET", location)
        origin = "http://" + urlsplit(dict(elements).get("URLBase") or location).netloc
    except NoMapping, ValueError:
        return []
    services: list[dict[str, str]] = [{}]
    for name, text in elements:
        if name == "service":
            services.append({})
        services[-1].setdefault(name, text)
    found, device = [], dict(elements).get("UDN", "")
    for one in services:
        if _SERVICE.fullmatch(one.get("serviceType", "")) and (url := one.get("controlURL")):
            # As in miniupnpc, for which routers are made, a relative URL starts at the root.
            url = url if url.startswith("http://") else f"{origin}/{url.removeprefix('/')}"
            found.append(WanConnection(host, url, one["serviceType"], lan_host, device))
    return found[:_MAX_SERVICES]


def _request(
    host: str, method: str, url: str, headers: str = "", body: str = ""
) -> tuple[int, list[tuple[str, str]], str]:
    """Return the reply's status, the names and texts of its elements, and the local address."""
    try:
        parts = urlsplit(url)
        port, path = parts.port or 80, (parts.path or "/") + (parts.query and f"?{parts.query}")
        head = f"{method} {path} HTTP/1.1\r\nHost: {host}:{port}\r\nConnection: close\r\n{headers}"
        with socket.create_connection((host, port), _REQUEST_S) as connection:
            lan_host = connection.getsockname()[0]
            # In one piece: some routers read only the first packet.
            connection.sendall(f"{head}User-Agent: p2pfleet UPnP/1.1\r\n\r\n{body}".encode())
            with http.client.HTTPResponse(_Reader(connection)) as reply:  # type: ignore[arg-type]
                reply.begin()
                text = reply.read(_MAX_BYTES).decode(errors="replace")
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise NoMapping(f"the router does not answer ({type(error).__name__})") from error
    text = _CDATA_OR_COMMENT.sub(lambda found: html.escape(found[1] or ""), text)
    elements = [(name, html.unescape(value.strip())) for name, value in _ELEMENT.findall(text)]
    return reply.status, elements, lan_host


class _Reader(io.RawIOBase):
    """A socket for ``HTTPResponse``, with one timeout for the whole reply."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self._end = connection, time.monotonic() + _REQUEST_S

    def makefile(self, mode: str) -> io.BufferedReader[_Reader]:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if (left := self._end - time.monotonic()) <= 0:
            raise TimeoutError
        self._connection.settimeout(left)
        return self._connection.recv_into(buffer)
