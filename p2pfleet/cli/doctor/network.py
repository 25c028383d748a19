"""The way to the others: whether somebody answers, who is there, and whether they can come here."""

from __future__ import annotations

import re
from collections.abc import Sequence

import trio

from p2pfleet.cli.doctor.finding import CheckContext, Finding
from p2pfleet.config.addresses import on_loopback
from p2pfleet.node.data_dir import folder_option

MOST_DIALLED = 8
DIAL_S = 3.0
# What every libp2p node says and hears first on a connection, before any handshake.
_GREETING = b"\x13/multistream/1.0.0\n"
_ADDRESS = re.compile(r"/(?:ip4|ip6|dns|dns4|dns6)/([^/]+)/tcp/([0-9]+)/")


async def bootstrap(patient: CheckContext) -> Finding:
    """Whether the addresses that a newcomer starts from answer. Dials them, for three seconds."""
    config = patient.config
    if config is None:
        return Finding("bootstrap", "unknown", "no network is known yet")
    if not config.bootstrap:
        if "bootstrap" in config.roles:
            return Finding("bootstrap", "ok", "none, as this node is one itself")
        return Finding(
            "bootstrap", "warning", "the network file names no address to start from",
            "Ask who runs the network for one, and put it into network.toml; without any, only "
            "nodes on the same LAN are found.",
        )  # fmt: skip
    asked = config.bootstrap[:MOST_DIALLED]
    said = await dial(asked, encrypted=config.network.swarm_key is not None)
    silent = [f"{address}: {what}" for address, what in zip(asked, said, strict=True) if what]
    seen = f"{len(asked) - len(silent)} of {len(asked)} addresses answer"
    if len(silent) < len(asked):
        return Finding("bootstrap", "ok", seen)
    seen = f"{seen} ({'; '.join(silent)[:300]})"
    # Who was in the network before finds the others by its address book.
    known = patient.status is not None or (patient.folder / "node.sqlite").exists()
    return Finding(
        "bootstrap", "warning" if known else "problem", seen,
        "Check that this machine is online and that its firewall lets it dial out; then ask who "
        "runs the network for a newer network.toml.",
    )  # fmt: skip


async def dial(addresses: Sequence[str], encrypted: bool) -> list[str]:
    """Why each of these addresses does not answer as a node would; empty if it does.

    Of a network whose connections are ``encrypted`` a stranger learns only that something listens.
    """
    found = ["no answer"] * len(addresses)

    async def one(number: int) -> None:
        match = _ADDRESS.match(addresses[number])
        assert match is not None  # the configuration was checked
        try:
            stream = await trio.open_tcp_stream(match[1], int(match[2]))
            async with stream:
                if not encrypted:
                    await stream.send_all(_GREETING)
                    heard = b""
                    while len(heard) < len(_GREETING) and (part := await stream.receive_some(64)):
                        heard += part
                    if not heard.startswith(_GREETING):
                        found[number] = "something else than a node answers there"
                        return
                found[number] = ""
        except trio.BrokenResourceError:
            found[number] = "it hangs up"
        except OSError as error:
            found[number] = error.strerror or "the name is not known, or nothing listens there"

    with trio.move_on_after(DIAL_S):
        async with trio.open_nursery() as nursery:
            for number in range(len(addresses)):
                nursery.start_soon(one, number)
    return found


def peers(patient: CheckContext) -> Finding:
    """Who is connected."""
    if patient.status is None:
        begin = f"Start one: p2pfleet run{folder_option(patient.folder)}"
        return Finding("peers", "unknown", "no node runs here", begin)
    outside = patient.status["network"].get("outside")
    if outside:
        return Finding(
            "peers", "problem", str(outside),
            "Ask who runs the network for an invitation: p2pfleet network join FILE",
        )  # fmt: skip
    count = patient.status["peers"]
    if count:
        return Finding("peers", "ok", f"{count} connected")
    return Finding(
        "peers", "warning", f"nobody, after {patient.status['uptime_s']:.0f} s",
        "Wait a minute; if it stays so, look at 'bootstrap', and at 'p2pfleet peers --banned'.",
    )  # fmt: skip


def reachability(patient: CheckContext) -> Finding:
    """Whether others can dial this node, as they found when they tried."""
    name = "reachability"
    if patient.status is None:
        return Finding(name, "unknown", "only a running node finds out, from its peers")
    addresses = patient.status["addresses"]
    reachable = patient.status.get("reachable")
    relayed = any("/p2p-circuit" in address for address in addresses)
    if reachable:
        return Finding(name, "ok", "others can dial this node")
    if all(map(on_loopback, addresses)):
        return Finding(name, "ok", "it listens on this machine only, as a local testnet does")
    if reachable is None:
        return Finding(name, "unknown", "its peers have not tried yet")
    if relayed:
        return Finding(name, "ok", "behind a router; others come through a relay")
    return Finding(
        name, "warning",
        "nobody can dial this node, and no relay carries for it: it meets only those that it "
        "can dial itself",
        "Take a fixed port in listen (node.toml) and forward it in your router, or leave relay on "
        '"auto".',
    )  # fmt: skip
