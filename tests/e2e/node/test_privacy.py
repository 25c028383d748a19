"""Test that the traffic of real nodes during a job does not identify their owners.

Every node records what it sends before encryption (``recorded_node.py``), and a neighbour listens
on the LAN. One node leaks data on purpose, and the test must detect that leak.
"""

from __future__ import annotations

import io
import json
import os
import re
import socket
import struct
import subprocess
import sys
import threading
import time
import zlib
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import msgpack
import pytest

from p2pfleet.adapters.network.bulk.compression import decompress
from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.wire.blobs import Block
from p2pfleet.testnet.netns import Host, Internet
from tests.adapters.telemetry.heard import Publisher
from tests.adapters.telemetry.mosquitto import find
from tests.debian import NoProgram
from tests.e2e.hosts import PORT, Tag, wants_hosts
from tests.e2e.local import NodeProcess, affine_model, finished, inputs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, wants_hosts]

PARAMETERS = NetworkParameters("testnet-discreet", testnet=True)
VIN, CAR, PLACE = "5YJ3E7EA9KF417263", "Quetzalina", "48.858370,2.294481"
SOC, RANGE_MILES, CABIN = 83.7129, 217.3391, 21.9173
PRICE = 0.318471
BROKER, BROKER_USER, PASSWORD = "127.83.19.7", "zephyrine", "tr0ub4dor&3-xylophone"
INPUT = "unpaid-invoices-of-ottokar"
OWNER = f"""
roles = ["volunteer"]

[energy]
only_parked = true
min_soc_pct = 60
max_price_per_kwh = 0.5
dwell_s = 0

[[telemetry]]
kind = "mqtt"
profile = "fleet-telemetry"
name = "{CAR}"
car = "{VIN}"
host = "{BROKER}"
user = "{BROKER_USER}"
password_file = "broker-password"

[[telemetry]]
kind = "week"
hours = [{{ price_per_kwh = {PRICE} }}]
"""
MULTICAST = "224.0.0.251"


class Recorded:
    """A node process in a host, on a machine with a name, a user and a home of its own."""

    def __init__(
        self, folder: Path, host: Host, network: Path, profile: str, careless: bool = False
    ) -> None:
        self.host = host
        self.careless = careless
        self.home = folder / f"home-of-walburga-{host.name}"
        self.home.mkdir()
        self._self = folder / f"{host.name}.json"
        self._record = folder / f"{host.name}.record"
        machine = {
            "hostname": f"cellar-{host.name}-of-melchior", "user": f"walburga-{host.name}",
            "home": str(self.home), "careless": careless,
        }  # fmt: skip
        self._self.write_text(json.dumps(machine))
        data_dir = self.home / "data"
        data_dir.mkdir(mode=0o700)
        self.node = NodeProcess(data_dir)
        script = Path(__file__).parents[1] / "recorded_node.py"
        self.node._arguments = host.command([
            sys.executable, script, self._self, self._record,
            "run", "--data-dir", data_dir, "--network", network,
            "--listen", f"/ip4/0.0.0.0/tcp/{PORT}", *(["--profile", profile] if profile else []),
        ])  # fmt: skip

    @property
    def machine(self) -> dict[str, Any]:
        """Who it is, with its addresses."""
        found: dict[str, Any] = json.loads(self._self.read_text())
        return found

    def sent(self) -> dict[tuple[str, str], list[bytes]]:
        """What went out, by way and host at the other end: the bytes of each stream together."""
        streams: defaultdict[tuple[str, str, int], list[bytes]] = defaultdict(list)
        with self._record.open("rb") as file:
            for way, stream, host, data in msgpack.Unpacker(file, max_buffer_size=2**30):
                streams[way, host, stream].append(data)
        found: defaultdict[tuple[str, str], list[bytes]] = defaultdict(list)
        for (way, host, _), parts in streams.items():
            found[way, host].append(with_unpacked_blocks(b"".join(parts)))
        return dict(found)


def with_unpacked_blocks(stream: bytes) -> bytes:
    """Append the content of each compressed block, so that it is searched too."""
    unpacked = []
    for found in re.finditer(rb"\x94\xa5block", stream):
        # A match may be cut off or no block at all, and a plain block is searched already.
        with suppress(msgpack.OutOfData, ValueError, zlib.error):
            _, lags, data, planes = msgpack.Unpacker(io.BytesIO(stream[found.start() :])).unpack()
            size = len(zlib.decompress(data, -15))
            unpacked.append(decompress(Block(tuple(lags), data, planes), size))
    return stream + b"".join(unpacked)


def written(text: str) -> set[bytes]:
    """The ways in which a text may stand in a message."""
    return {
        text.encode(),
        text.lower().encode(),
        text.upper().encode(),
        text.encode().hex().encode(),
    }


def measured(number: float) -> set[bytes]:
    """The same of a number: as text, rounded too, and as the machine has it."""
    texts = {f"{number}".encode(), f"{number:.2f}".encode()}
    return texts | {struct.pack(form, number) for form in ("<d", ">d", "<f", ">f")}


def telltales(one: Recorded) -> dict[str, set[bytes]]:
    """What nobody may learn from this node, and how it would look."""
    machine = one.machine
    (ip,) = machine["ip"]
    found = {
        "hostname": written(machine["hostname"]),
        "user": written(machine["user"]),
        "home": written(machine["home"]) | written("walburga"),
        "folder": written(str(one.home.parent)),
        "input files": written(INPUT),
        "vehicle number": written(VIN),
        "car's name": written(CAR),
        "place": written(PLACE) | {part.encode() for part in PLACE.split(",")},
        "charge": measured(SOC),
        "range": measured(RANGE_MILES) | measured(RANGE_MILES * 1.609344),
        "cabin": measured(CABIN),
        "tariff": measured(PRICE),
        "broker": written(BROKER) | {b"\x04" + socket.inet_aton(BROKER)},
        "broker's user": written(BROKER_USER),
        "password": written(PASSWORD),
    }
    macs = [mac for mac in machine["mac"] if mac != "00:00:00:00:00:00"]
    found["hardware address"] = {
        form for mac in macs for form in (*written(mac), bytes.fromhex(mac.replace(":", "")))
    }
    if one.host.router is not None:
        # As a text, and as multiaddresses have it: ip4, the address, tcp.
        found["address at home"] = {ip.encode(), b"\x04" + socket.inet_aton(ip) + b"\x06"}
    return found


def slips(one: Recorded) -> set[tuple[str, str]]:
    """(what, way) for every telltale that a node has sent; its LAN may know its address there."""
    signs = telltales(one)
    lan = None if one.host.router is None else one.host.router.network
    found = set()
    for (way, host), streams in one.sent().items():
        at_home = lan is not None and host.startswith(str(lan.network_address)[:-1])
        for what, forms in signs.items():
            if what == "address at home" and at_home:
                continue
            if any(form in data for data in streams for form in forms):
                found.add((what, way))
    return found


class Neighbour:
    """Hears what is said to everybody on a LAN."""

    def __init__(self, host: Host) -> None:
        with host.inside():
            self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.bind(("", 5353))
            group = socket.inet_aton(MULTICAST) + socket.inet_aton(host.ip)
            self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
        self.heard: list[bytes] = []
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()

    def _listen(self) -> None:
        with suppress(OSError):
            while True:
                self.heard.append(self._socket.recv(9000))

    def close(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._thread.join(5)


class Car:
    """A car, and the broker in its host that tells of it."""

    def __init__(self, host: Host, folder: Path) -> None:
        program, environment = find()
        config = folder / "mosquitto.conf"
        config.write_text(f"listener 1883 {BROKER}\nallow_anonymous true\nuser root\n")
        self._broker = host.popen(
            [program, "-c", config], env=os.environ | environment,
            stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip

        def up() -> bool:
            with host.inside(), suppress(OSError):
                socket.create_connection((BROKER, 1883), 1).close()
                return True
            return False

        wait_until("the broker listens", up, 20)
        with host.inside():
            self._publisher = Publisher(1883, host=BROKER)

    def tells(self) -> None:
        """Everything that a car tells its owner."""
        fields = {
            "Gear": "P", "Soc": SOC, "EstBatteryRange": RANGE_MILES, "InsideTemp": CABIN,
            "DetailedChargeState": "Charging", "VehicleName": CAR, "Location": PLACE,
        }  # fmt: skip
        for name, value in fields.items():
            self._publisher.publish(f"telemetry/{VIN}/v/{name}", json.dumps(value))

    def close(self) -> None:
        self._publisher.close()
        self._broker.terminate()
        self._broker.wait(10)


@pytest.fixture
def internet(monkeypatch: pytest.MonkeyPatch) -> Iterator[Internet]:
    try:
        find()
    except NoProgram as error:
        pytest.skip(str(error))
    tag = Tag(monkeypatch)
    with Internet(seed=12) as internet:
        yield internet
    assert not tag.in_hosts()


def test_nothing_that_nodes_send_in_a_whole_job_tells_who_their_owners_are(
    tmp_path: Path, internet: Internet
) -> None:
    network = tmp_path / "network.toml"
    save_network(network, NetworkFile(PARAMETERS))
    home, attic = internet.router("home"), internet.router("attic")
    with ExitStack() as stack:

        def recorded(name: str, profile: str = "", **options: Any) -> Recorded:
            behind = {"behind": options.pop("behind")} if "behind" in options else {}
            found = Recorded(tmp_path, internet.host(name, **behind), network, profile, **options)
            stack.callback(found.node.stop)
            return found

        neighbour = Neighbour(internet.host("neighbour", behind=home))
        stack.callback(neighbour.close)
        paula = recorded("paula", "publisher")
        paula.node.start()
        start = paula.node.client.call("status")["addresses"][0]
        save_network(network, NetworkFile(PARAMETERS, (start,)))
        car, desk = (recorded(name, behind=home) for name in ("car", "desk"))
        careless = recorded("careless", behind=attic, careless=True)
        (car.node.data_dir / "node.toml").write_text(OWNER)
        password = car.node.data_dir / "broker-password"
        password.write_text(PASSWORD)
        password.chmod(0o600)
        tesla = Car(car.host, tmp_path)
        stack.callback(tesla.close)
        volunteers = [car, desk, careless]
        with ThreadPoolExecutor() as threads:
            list(threads.map(lambda one: one.node.start(), volunteers))

        def all_there() -> bool:
            tesla.tells()
            ready = car.node.client.call("status")["energy"]["action"] == "run"
            peers = [one for one in paula.node.client.call("peers") if one["software"]]
            return ready and len(peers) == len(volunteers)

        wait_until("all volunteers are there, and the car lets its computer run", all_there)
        model = affine_model(tmp_path / "model.onnx")
        files = [
            path.rename(path.with_name(f"{INPUT}-{number}.npz"))
            for number, path in enumerate(inputs(tmp_path / "in", 4, rows=8192))
        ]
        job = paula.node.client.call(
            "submit", name="weather", model=str(model), inputs=list(map(str, files)), quorum=3
        )["job"]
        done = finished(paula.node.client, job)
        assert (done["settled"], done["failed"]) == (4, 0)
        tesla.tells()
        time.sleep(3)  # summaries, custody and the DHT go on for a while
        ids = {
            one.host.name: one.node.client.call("status")["peer"] for one in [*volunteers, paula]
        }

    honest = [paula, car, desk]
    for one in honest:
        assert slips(one) == set(), one.host.name

    # Whoever is careless is caught on every way, so that the others would have been.
    caught = slips(careless)
    print(f"the careless one let slip: {sorted(caught)}")
    assert ("hostname", "/p2pfleet/frames/1.0.0") in caught
    for way in ("/p2pfleet/frames/1.0.0", "/ipfs/id/1.0.0", "/ipfs/kad/1.0.0", "noise"):
        assert ("address at home", way) in caught

    # What has to be told was seen on its way: so these ways are watched.
    told: defaultdict[str, bytes] = defaultdict(bytes)
    for (way, _), streams in paula.sent().items():
        told[way] += b"".join(streams)
    print(f"the publisher used: {sorted(told)}")
    assert b"weather" in told["/meshsub/1.1.0"]
    assert b"weather" in told["/p2pfleet/frames/1.0.0"]
    assert model.read_bytes()[-64:] in told["/p2pfleet/compressed-blobs/1.0.0"] + told["bulk"]

    # On the LAN everybody hears where a node is, and no more.
    lan = b"".join(neighbour.heard)
    for one in (car, desk):
        assert f"=/ip4/{one.host.ip}/".encode() in lan
        assert ids[one.host.name].encode() not in lan
        signs = telltales(one)
        del signs["address at home"]
        assert [what for what, forms in signs.items() if any(form in lan for form in forms)] == []

    # And nobody else was asked or told anything.
    hosts = {one.ip for one in internet.hosts.values()} | {
        one.ip for one in internet.routers.values()
    }
    for one in honest:
        called = {host for way, host in one.sent() if way.startswith("socket.")}
        allowed = hosts | {MULTICAST, "127.0.0.1", "0.0.0.0"} | ({BROKER} if one is car else set())
        assert called <= allowed, one.host.name
