"""Run by ``test_names.py`` in namespaces: a machine that starts without a name server.

The argument is the file that is mounted on /etc/resolv.conf.
"""

from __future__ import annotations

import socket
import sys
import threading
from contextlib import AsyncExitStack
from pathlib import Path

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import msgspec
import trio

from p2pfleet.adapters.network.names import MAX_QUERIES, resolve_dnsaddr
from p2pfleet.core.model.ids import peer_text
from p2pfleet.doctor.network import _without_dnsaddr, dial
from p2pfleet.testnet.netns import kernel
from tests.adapters.network.harness import QUICK, identity, meet, node

FIRST, OTHER = identity(1)[0], identity(9)[0]
WAY, NAME = "/dns4/boot.example/tcp/4741", peer_text(FIRST)
# Laid out as the dnsaddr specification's example: a list of names, each with several transports.
ZONE = {
    ("boot.example.", "A"): ["127.0.0.1"],
    ("_dnsaddr.lab.example.", "TXT"): [
        f'"dnsaddr=/dnsaddr/one.lab.example/p2p/{NAME}"',
        f'"dnsaddr=/ip4/127.0.0.1/tcp/9/p2p/{peer_text(OTHER)}"',
        '"dnsaddr=/dnsaddr/lab.example"',
        '"dnsaddr=/ip4/\\255/tcp"',
        '"v=spf1 -all"',
    ],
    ("_dnsaddr.one.lab.example.", "TXT"): [
        f'"dnsaddr=/ip4/127.0.0.1/udp/4741/quic-v1/p2p/{NAME}"',
        f'"dnsaddr={WAY}" "/p2p/{NAME}"',
    ],
}
asked: list[str] = []


def serve(udp: socket.socket) -> None:
    while True:
        data, client = udp.recvfrom(1500)
        query = dns.message.from_wire(data)
        reply, (question,) = dns.message.make_response(query), query.question
        name, kind = str(question.name), dns.rdatatype.to_text(question.rdtype)
        asked.append(name)
        records = ZONE.get((name, kind))
        if name.endswith("endless.example."):
            records = [f'"dnsaddr=/dnsaddr/n{len(asked)}.endless.example"']
        if records:
            reply.answer.append(dns.rrset.from_text_list(name, 60, "IN", kind, records))
        else:
            reply.set_rcode(dns.rcode.NXDOMAIN)
        udp.sendto(reply.to_wire(), client)


async def main() -> None:
    config = msgspec.structs.replace(QUICK, listen=("/ip4/0.0.0.0/tcp/4741", "/ip6/::/tcp/4741"))
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(node(1, config=config))
        for way in ("/dns4/labserver/tcp/4741", "/dns6/labserver6/tcp/4741"):
            async with node(len(way), (f"{way}/p2p/{NAME}",)) as near:
                await meet(first, near)
        print("hosts file")

        assert await resolve_dnsaddr("/dnsaddr/lab.example") == []
        late = [
            await stack.enter_async_context(node(number, (address,)))
            for number, address in enumerate((f"{WAY}/p2p/{NAME}", "/dnsaddr/lab.example"), 2)
        ]
        await trio.sleep(0.5)
        assert not any(one.peers() for one in late)
        udp = socket.socket(type=socket.SOCK_DGRAM)
        udp.bind(("127.0.0.2", 53))
        threading.Thread(target=serve, args=(udp,), daemon=True).start()
        await trio.Path(sys.argv[1]).write_text("nameserver 127.0.0.2\n")
        for one in late:
            await meet(first, one)
        print("late name server")

        both = {(FIRST, WAY), (OTHER, "/ip4/127.0.0.1/tcp/9")}
        assert set(await resolve_dnsaddr("/dnsaddr/lab.example")) == both
        assert await resolve_dnsaddr(f"/dnsaddr/lab.example/p2p/{NAME}") == [(FIRST, WAY)]
        assert await resolve_dnsaddr("/dnsaddr/endless.example") == []
        assert sum(name.endswith("endless.example.") for name in asked) == MAX_QUERIES
        assert (
            "DNS records" in (await dial(await _without_dnsaddr(["/dnsaddr/no.example"]), False))[0]
        )
        print("dnsaddr")


if __name__ == "__main__":
    assert "nameserver" not in Path("/etc/resolv.conf").read_text()
    kernel.set_up("lo")
    trio.run(main)
