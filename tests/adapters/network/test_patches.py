"""The lists in ``patches.py`` are complete, and a missing name stops a node at its start."""

from __future__ import annotations

import ast
import hashlib
import inspect
import logging
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from p2pfleet.adapters.network import patches
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from tests.adapters.network.harness import QUICK, gossipsub, kademlia, meet, node, parts, trio_test
from tests.e2e.local import COMMAND
from tests.support.waiting import until

PACKAGE = Path(patches.__file__).parent
SOURCES = {path: ast.parse(path.read_text("utf-8")) for path in sorted(PACKAGE.rglob("*.py"))}

# What the package may assign to directly: its own objects, protobuf messages, and the documented
# settings of trio and ssl. Anything of libp2p goes through patches.replace instead.
OWN_OBJECTS = {
    "self", "session", "known", "flight", "given", "budget", "providers", "page",
    "ask.peer", "ask.dial.peer", "answer", "answer.dialResponse", "answer.reservation", "limit",
    "context", "self.context", "self._waiting", "self._dialling",
}  # fmt: skip
OWN_ATTRIBUTES = {
    "peerstore.keep", "admission.dial_circuit", "self._parts.admission.alone",
    "self.gater.explain", "muxed.origin",
    "self._parts.watched", "self._router.score", "self._router.fleet_topic", "self._pubsub.fleet",
}  # fmt: skip


def entries(*lists: Any) -> list[tuple[str, str]]:
    return [(path, name) for one in lists for path, *names in one for name in names]


ALL = entries(patches.REPLACED, patches.OVERRIDDEN, patches.USED)


def private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__")


# ---- a missing name ------------------------------------------------------------------------------


def rename(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> None:
    """Remove a name from a module or class, and rename it in the class's constructor."""
    if name in vars(owner):
        monkeypatch.delattr(owner, name)
    if inspect.isfunction(constructor := vars(owner).get("__init__")):
        code = constructor.__code__
        names = tuple(f"{one}_renamed" if one == name else one for one in code.co_names)
        monkeypatch.setattr(constructor, "__code__", code.replace(co_names=names))


@pytest.mark.parametrize(("path", "name"), ALL)
def test_a_renamed_name_stops_a_node_before_it_is_built(
    monkeypatch: pytest.MonkeyPatch, path: str, name: str
) -> None:
    node(1)  # checks the names; only entering it would build the node
    owner = resolve_name(path)
    rename(monkeypatch, owner, name)
    with pytest.raises(P2pfleetError, match=re.escape(f"{owner.__name__}.{name} is missing")):
        node(1)


def test_a_renamed_class_stops_a_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("libp2p.transport.upgrader.TransportUpgrader")
    with pytest.raises(P2pfleetError, match="TransportUpgrader cannot be loaded"):
        node(1)


def test_replace_sets_only_an_existing_name() -> None:
    owner = SimpleNamespace(dial=1)
    patches.replace(owner, "dial", 2)
    with pytest.raises(P2pfleetError, match=r"SimpleNamespace\.connect is missing"):
        patches.replace(owner, "connect", 3)
    assert vars(owner) == {"dial": 2}


@pytest.mark.parametrize(
    ("library", "owner", "name"),
    [("libp2p", "Swarm", "_handle_inbound_connection"), ("multiaddr", "DNSResolver", "_resolver")],
)
def test_run_ends_with_the_name_that_a_library_has_renamed(
    tmp_path: Path, library: str, owner: str, name: str
) -> None:
    copy = tmp_path / "libraries" / library
    shutil.copytree(Path(find_spec(library).origin).parent, copy)
    for path in copy.rglob("*.py"):
        text, count = re.subn(rf"\b{name}\b", f"{name}_renamed", path.read_text("utf-8"))
        if count:
            path.write_text(text, "utf-8")
    save_network(tmp_path / "network.toml", NetworkFile(NetworkParameters("lab", testnet=True)))
    options = ["--profile", "publisher", "--listen", "/ip4/127.0.0.1/tcp/0"]
    places = ["--data-dir", tmp_path / "data", "--network", tmp_path / "network.toml"]

    done = subprocess.run(
        [*COMMAND, "run", *options, *places], env=os.environ | {"PYTHONPATH": str(copy.parent)},
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip

    assert done.returncode == 1, done.stderr
    assert f"{owner}.{name}" in done.stderr
    assert "Traceback" not in done.stderr


# ---- the lists are complete ----------------------------------------------------------------------


def nodes_of(kind: type[Any]) -> Iterator[tuple[Path, Any]]:
    for path, tree in SOURCES.items():
        yield from ((path, one) for one in ast.walk(tree) if isinstance(one, kind))


def test_no_foreign_attribute_is_assigned_directly() -> None:
    assigned = {
        f"{path.name}: {ast.unparse(one)}"
        for path, one in nodes_of(ast.Attribute)
        if not isinstance(one.ctx, ast.Load)
        and ast.unparse(one.value) not in OWN_OBJECTS
        and ast.unparse(one) not in OWN_ATTRIBUTES
    }
    setters = [path.name for path, one in nodes_of(ast.Name) if one.id in ("setattr", "delattr")]
    assert assigned == set()
    assert setters == ["patches.py"]


def test_exactly_the_listed_names_are_replaced() -> None:
    calls = [one for _, one in nodes_of(ast.Call) if ast.unparse(one.func) == "replace"]
    replaced = {ast.literal_eval(one.args[1]) for one in calls}
    assert replaced == {name for _, name in entries(patches.REPLACED)}


def test_every_private_name_of_another_object_is_listed() -> None:
    used = {
        one.attr
        for _, one in nodes_of(ast.Attribute)
        if private(one.attr) and ast.unparse(one.value) != "self"
    }
    used |= {one.name for _, one in nodes_of(ast.alias) if private(one.name)}
    for _, call in nodes_of(ast.Call):
        if ast.unparse(call.func) in ("getattr", "hasattr"):
            used |= set(filter(private, [getattr(call.args[1], "value", "")]))
    assert used - {name for _, name in ALL} == set()


def test_what_a_subclass_overrides_or_inherits_privately_is_listed() -> None:
    node(1)  # imports the package in the right order
    listed = {(resolve_name(path), name) for path, name in ALL}
    needed = set()
    for path, definition in nodes_of(ast.ClassDef):
        module = ".".join(path.relative_to(PACKAGE).with_suffix("").parts)
        module = f"{patches.__package__}.{module}".removesuffix(".__init__")
        ours = getattr(import_module(module), definition.name)
        names = {name for name in vars(ours) if not name.startswith(("__", "_abc"))}
        for one in ast.walk(definition):
            if isinstance(one, ast.Attribute) and ast.unparse(one.value) in ("self", "super()"):
                names |= (
                    {one.attr} if private(one.attr) or isinstance(one.ctx, ast.Store) else set()
                )
        # An interface needs no entry: a class that misses an abstract method cannot be built.
        bases = [one for one in ours.__mro__ if one.__module__.startswith("libp2p.")]
        bases = [one for one in bases if one.__module__ not in ("libp2p.abc", "libp2p.io.abc")]
        for name in names:
            needed |= set([(base, name) for base in bases if defines(base, name)][:1])
    assert needed - listed == set()
    assert {(resolve_name(path), name) for path, name in entries(patches.OVERRIDDEN)} <= needed


source_of = cache(inspect.getsource)


def defines(base: type, name: str) -> bool:
    assigned = re.search(rf"self\.{name}(: .*)? = ", source_of(base))
    return name in vars(base) or assigned is not None


def test_every_patch_has_a_reason_and_a_test_that_exists() -> None:
    source = Path(patches.__file__).read_text("utf-8")
    lists = re.findall(r"^(?:REPLACED|OVERRIDDEN) = \(\n(    #.*?)^\)", source, re.M | re.S)
    assert len(lists) == 2
    for comment in re.findall(r"# .*", "".join(lists)):
        found = re.fullmatch(r"# .{10,}\. Tests?: (.+)", comment)
        assert found, comment
        assert all((Path(__file__).parent / one).is_file() for one in found[1].split(", ")), comment


# ---- patches whose effect no other test shows ----------------------------------------------------


@trio_test()
async def test_libp2p_neither_dials_nor_retries_by_itself() -> None:
    async with node(1) as alone:
        swarm = parts(alone).swarm
        connector = swarm.auto_connector
        assert swarm.retry_config.max_retries == 0
        for stub in (connector.maybe_connect, connector.run_background_task):
            assert stub.__module__.startswith("p2pfleet.")


@trio_test()
async def test_a_failing_task_of_the_swarm_does_not_end_the_node() -> None:
    failed = trio.Event()

    async def fail() -> None:
        failed.set()
        raise ValueError("a peer sent nonsense")

    async with node(1) as first:
        parts(first).swarm.manager.run_task(fail)
        await failed.wait()
        async with node(2, first.addresses) as second:
            await meet(first, second)


@trio_test()
async def test_connections_use_the_fast_streams_and_install_no_log_handler(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logging.root, "handlers", [])
    async with node(1) as first, node(2, first.addresses) as second:
        await meet(first, second)
        streams = parts(first).swarm.get_connections()[0].get_streams()
        assert {type(one).__name__ for one in streams} == {"FastStream"}
        assert type(parts(first).libp2p.multiselect_client).__name__ == "FastClient"
    assert logging.root.handlers == []


@trio_test()
async def test_the_dht_has_our_limits_and_does_not_ping() -> None:
    async with node(1) as first, node(2, first.addresses) as second:
        await meet(first, second)
        dht, other = kademlia(first), parts(second).libp2p.get_id()
        wanted = {"MAX_DHT_MESSAGE_SIZE": 128 * 1024, "QUERY_TIMEOUT": 2 * QUICK.query_s}
        for path, name in entries(patches.REPLACED):
            if name in wanted:
                assert getattr(resolve_name(path), name) == wanted[name], path
        assert dht._inbound_limiter.total_tokens == 256
        with pytest.raises(ValueError, match="too large"):
            resolve_name("libp2p.kad_dht.utils").consume_envelope(bytes(5000), "libp2p-peer-record")
        # This host can open no stream, so libp2p's own ping would fail.
        host = SimpleNamespace(get_network=parts(first).libp2p.get_network)
        assert await type(dht.routing_table.buckets[0])(host)._ping_peer(other)


@trio_test()
async def test_gossip_is_cached_by_content_and_numbered_in_nanoseconds() -> None:
    before_ns = time.time_ns() // 10**6 * 10**6
    async with node(1) as alone:
        await alone.announce(b"news")
        router = gossipsub(alone)
        await until(lambda: bool(router.mcache.msgs))
        message = router.mcache.get(hashlib.sha256(b"news").digest())
        assert int.from_bytes(message.seqno, "big") > before_ns
        assert router.equivocation_detection == {}, "libp2p would keep every message there"


@trio_test(60)
async def test_stretched_timeouts_cover_both_negotiations_of_a_handshake(monkeypatch) -> None:
    client = resolve_name("libp2p.protocol_muxer.multiselect_client:MultiselectClient")
    select, given, config = client.select_one_of, {}, QUICK.patient(100)

    async def noting(self, protocols, communicator, timeout):
        given[protocols[0]] = timeout
        return await select(self, protocols, communicator, timeout)

    monkeypatch.setattr(client, "select_one_of", noting)
    async with node(1) as first, node(2, first.addresses, config=config) as second:
        await meet(first, second)
    assert min(given["/noise"], given["/yamux/1.0.0"]) >= config.dial_s > 30
