"""The UPnP client against devices on loopback. ``test_home_network.py`` has a real miniupnpd."""

from __future__ import annotations

import hashlib
import re
import socket
import socketserver
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from itertools import chain, repeat

import pytest

from p2pfleet.adapters.network.nat import gateway, upnp

URN = "urn:schemas-upnp-org:service:"
# Not well-formed, with an unused IP service before the PPP one, and URLs that name another host.
DESCRIPTION = f"""<?xml version="1.0"?><root><UDN>uuid:1</UDN>
<friendlyName>AT&T router</friendlyName>
<service><serviceType>{URN}Layer3Forwarding:1</serviceType><controlURL>/l3</controlURL></service>
<service><serviceType>{URN}WANIPConnection:1</serviceType><controlURL>ip</controlURL></service>
<service>
  <controlURL> http://127.0.0.2:PORT/ppp?a=1&amp;b=2 </controlURL>
  <serviceType>{URN}WANPPPConnection:1</serviceType>
</service></root>"""
ONLINE = "<NewConnectionStatus>Up</NewConnectionStatus>"
ADDRESS = "<m:NewExternalIPAddress x='y'>11.0.0.1</m:NewExternalIPAddress>"
NO_ENTRY = "<errorCode>714</errorCode><errorDescription>NoSuchEntryInArray</errorDescription>"


def chunked(text: str, status: int = 200) -> list[bytes]:
    pieces = [piece.encode() for piece in (text[:20], text[20:]) if piece]
    body = b"".join(b"%x\r\n%s\r\n" % (len(piece), piece) for piece in (*pieces, b""))
    return [b"HTTP/1.1 %d X\r\nTransfer-Encoding: chunked\r\n\r\n%s" % (status, body)]


class Device:
    def __init__(self) -> None:
        self.port = 0
        self.answers_to = "InternetGatewayDevice:1"
        self.requests: list[str] = []
        self.reply: Callable[[str], Iterable[bytes]] = self.as_router

    def as_router(self, request: str) -> list[bytes]:
        if request.startswith("GET /root.xml "):
            return chunked(DESCRIPTION.replace("PORT", str(self.port)))
        if "GetSpecificPortMappingEntry" in request:
            return chunked(NO_ENTRY, 500)
        online = request.startswith("POST /ppp?a=1&b=2 ")
        return chunked(ADDRESS + (ONLINE if online else ONLINE.replace("Up", "Unconfigured")))


@pytest.fixture
def device(monkeypatch: pytest.MonkeyPatch) -> Iterator[Device]:
    found = Device()

    def search(request: tuple[bytes, socket.socket], sender: tuple[str, int], _: object) -> None:
        if found.answers_to.encode() in request[0]:
            for location in ("\xff", "http://[", f"http://127.0.0.2:{found.port}/root.xml"):
                request[1].sendto(
                    f"HTTP/1.1 200 OK\r\nLocation: {location}\r\n\r\n".encode(), sender
                )

    def serve(connection: socket.socket, *_: object) -> None:
        found.requests.append(connection.recv(65536).decode())
        with suppress(OSError):
            for piece in found.reply(found.requests[-1]):
                connection.sendall(piece)

    local = "127.0.0.1", 0
    with socketserver.UDPServer(local, search) as udp, socketserver.TCPServer(local, serve) as tcp:
        found.port = tcp.server_address[1]
        monkeypatch.setattr(gateway, "_SSDP", udp.server_address)
        monkeypatch.setattr(gateway, "_OUTSIDE", udp.server_address)
        for server in (udp, tcp):
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield found
        udp.shutdown()
        tcp.shutdown()


@pytest.mark.parametrize("target", ["InternetGatewayDevice:1", "upnp:rootdevice"])
def test_the_connected_service_of_the_device_that_answered_gets_the_mapping(
    device: Device, target: str
) -> None:
    device.answers_to = target
    router = upnp.Router("me")
    router.map(4742, 4741)

    assert (router.public_host(), router.lan_host) == ("11.0.0.1", "127.0.0.1")
    (request,) = (one for one in device.requests if "AddPortMapping" in one)
    assert f'SOAPAction: "{URN}WANPPPConnection:1#AddPortMapping"' in request
    assert re.findall(r"<New(\w+)>([^<]*)", request) == [
        ("RemoteHost", ""),
        ("ExternalPort", "4742"),
        ("Protocol", "TCP"),
        ("InternalPort", "4741"),
        ("InternalClient", "127.0.0.1"),
        ("Enabled", "1"),
        ("PortMappingDescription", f"p2pfleet {hashlib.sha256(b'meuuid:1').hexdigest()[:8]}"),
        ("LeaseDuration", "3600"),
    ]


@pytest.mark.parametrize(("code", "leases"), [(725, [3600, 0]), (402, [3600, 0]), (718, [3600])])
def test_only_a_refused_lease_is_asked_for_again_as_permanent(
    device: Device, code: int, leases: list[int]
) -> None:
    refusal = chunked(f"<errorCode>{code}</errorCode>", 500)
    device.reply = lambda one: refusal if "Duration>3600" in one else device.as_router(one)

    with nullcontext() if 0 in leases else pytest.raises(upnp.NoMapping, match=str(code)):
        upnp.Router("me").map(4741, 4741)

    asked = re.findall(r"<NewLeaseDuration>(\d+)", "".join(device.requests))
    assert list(map(int, asked)) == leases


@pytest.mark.parametrize(
    ("content", "value"),
    [
        ("\n <![CDATA[11.0.0.1]]>\n", "11.0.0.1"),
        ("a&amp;<![CDATA[&amp;<b>\n]]><![CDATA[<!--c-->]]>", "a&&amp;<b>\n<!--c-->"),
        ("<!-- <errorCode>1</errorCode> <![CDATA[ -->a", "a"),
    ],
)
def test_cdata_is_literal_text_and_comments_are_skipped(
    device: Device, content: str, value: str
) -> None:
    found = gateway.find_connection()
    device.reply = lambda _: chunked(f"<NewValue>{content}</NewValue>")

    assert found.invoke("Get") == {"Value": value}


def test_a_device_that_is_no_router_is_not_used(
    device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway, "_SEARCH_S", 0.2)
    device.reply = lambda _: chunked(DESCRIPTION.replace("WAN", "Media"))

    with pytest.raises(upnp.NoMapping, match="no router offers UPnP"):
        upnp.Router("me")


OK = b"HTTP/1.1 200 OK\r\n\r\n"


@pytest.mark.parametrize(
    "reply",
    [
        [],
        [b"\xff\x00 nonsense\r\n"],
        [OK, ADDRESS.partition("</")[0].encode()],
        chunked(ADDRESS.replace("11.", "<![CDATA[11.")),
        chunked(ADDRESS, 401),
        chunked(ADDRESS + NO_ENTRY),
        chain([OK, b"<"], repeat(b"a" * 65536)),
        repeat(b"HTTP/1.1 100 Continue\r\n\r\n"),
    ],
    ids=[
        "empty",
        "not HTTP",
        "cut off",
        "CDATA",
        "status",
        "fault",
        "endless body",
        "endless head",
    ],
)
def test_a_bad_reply_gives_no_address(
    device: Device, reply: Iterable[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    found = gateway.find_connection()
    monkeypatch.setattr(gateway, "_REQUEST_S", 0.5)
    device.reply = lambda _: reply

    with pytest.raises(upnp.NoMapping):
        found.public_host()
