"""List the ``--json`` fields of the p2pfleet that is on the import path, by running its commands.

    PYTHONPATH=RELEASE_CHECKOUT python -P tests/compat/json_fields.py fields.json GROUP...

The groups ``quick`` and ``tasks`` use two volunteers on loopback, ``project`` an owner and a
member, ``host`` an owner and a host, and ``slow`` has the commands that start networks or
simulations of their own. A command line that the release lacks is reported and left out.
``convert`` is not run, since it installs PyTorch.
``test_json_fields.py`` runs this program on today's code and looks for each field of the release.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import numpy as np
import trio
from click.testing import CliRunner
from PIL import Image

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.main import cli
from p2pfleet.node.tabs.pairing import CODE_LENGTH
from tests.adapters.browser.real_tab import CACHE
from tests.adapters.browser.scripted_tab import ScriptedTab, onnx_compute
from tests.e2e.local import affine_model
from tests.generation.tiny_model import write_model
from tests.ports import free_port
from tests.sound.tiny import bursts, wav, whisper
from tests.support.waiting import wait_until
from tests.tasks.tiny import pair_model, picture_model, text_model

PASSPHRASE = "a passphrase for tests"
TRUSTED = "embed embedder texts.csv --column text --quorum trusted --anew --output trusted.jsonl"
"""A task with the rule that was the default up to 0.7.0."""
TEXTS = ("red cat", "blue dog", "", "green é dog", "cat", "dog red")
LOOPBACK = (
    'listen = ["/ip4/127.0.0.1/tcp/{}"]\nmdns = false\nupnp = false\npage_listen = "127.0.0.1"\n'
)
_COUNTS = (".jobs", ".traffic.kinds")
"""Objects whose keys depend on what has happened: states of jobs, and kinds of messages."""
_ID_OR_NUMBER = re.compile(r"12D3Koo\w+|[0-9a-f]{16,}|[\d.-]+")
_KINDS = {bool: "boolean", int: "number", float: "number", str: "text"}


def fields(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path and type of each value, such as ``.jobs[].id: text``."""
    if value is None or value in ([], {}):
        yield f"{path}: empty"
    elif isinstance(value, dict):
        for key, each in value.items():
            is_data = path in _COUNTS or _ID_OR_NUMBER.fullmatch(key)
            yield from fields(each, f"{path}.{'*' if is_data else key}")
    elif isinstance(value, list):
        for each in value:
            yield from fields(each, f"{path}[]")
    else:
        yield f"{path}: {_KINDS[type(value)]}"


def write_inputs() -> None:
    """Write small models and their inputs into the current folder."""
    affine_model(Path("affine.onnx"), width=2)
    rows = "".join(f"r{row},{row / 8},{1 - row / 4}\n" for row in range(10))
    Path("rows.csv").write_text(f"name,a,b\n{rows}")
    np.savez("rows.npz", x=np.linspace(-1, 1, 8, dtype=np.float32).reshape(4, 2))
    Path("passphrase").touch(0o600)
    Path("passphrase").write_text(PASSPHRASE)
    Path("about.md").write_text("# Vögel\n\nWhich birds sing at night?\n", "utf-8")
    pair_model(Path("ranker"), ["score"])
    text_model(Path("embedder"))
    text_model(Path("classifier"), pooled="logits")
    write_model(Path("decoder"))
    texts = "".join(f"{number},{text}\n" for number, text in enumerate(TEXTS))
    Path("texts.csv").write_text(f"number,text\n{texts}")
    pairs = "".join(f"red dog,{text}\n" for text in TEXTS if text)
    Path("pairs.csv").write_text(f"query,text\n{pairs}")
    whisper(Path("whisper"))
    wav(Path("talks/talk.wav"), bursts(2))
    picture_model(Path("colours"), side=224)
    Path("photos").mkdir()
    for row in range(260):  # two parts
        Image.new("RGB", (1, 1), (row % 256, row // 2, 90)).save(f"photos/{row}.bmp")


def stay_on_loopback(folder: str | Path, port: int = 0) -> None:
    """Make the node of ``folder`` listen on loopback only, and ignore the energy policy."""
    file = Path(folder) / "node.toml"
    text = re.sub(r"(?m)^(listen|mdns|upnp|page_listen) =.*$", "", file.read_text())
    file.write_text(LOOPBACK.format(port) + text.replace('based_on = "home"', 'based_on = "none"'))


def connect_device(folder: str | Path, secret: str) -> str:
    """Connect a tab with a code or a secret until the node lists it, and return its secret."""
    client = ControlClient(Path(folder))
    port = urlsplit(wait_until("it listens", lambda: client.call("devices")["url"])).port
    tab = ScriptedTab(("127.0.0.1", port), onnx_compute(), secret=secret)

    def accepted() -> bool:
        assert not tab.refused, tab.refused
        listed = client.call("devices")["paired"]
        return len(tab.secret) > CODE_LENGTH and any(one["state"] != "away" for one in listed)

    async def visit() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tab.run)
            await trio.to_thread.run_sync(wait_until, "it is accepted", accepted)
            nursery.cancel_scope.cancel()

    trio.run(visit)
    return tab.secret


class Session:
    """Runs command lines in this process, and keeps the fields of each under the line as given."""

    def __init__(self) -> None:
        self.found: dict[str, list[str]] = {}
        self.names: dict[str, str] = {}
        """Values for the placeholders, such as ``{job}``, in command lines."""

    def __call__(self, line: str, *, fails: bool = False, typed: str | None = None) -> Any:
        result = CliRunner().invoke(cli, self._words(line), typed, catch_exceptions=False)
        if self._lacks(line, result.output):
            return {}
        document = json.loads(result.stdout)
        assert fails == ("error" in document and result.exit_code > 0), f"{line}: {result.output}"
        return self._keep(line, document)

    @contextlib.contextmanager
    def running(self, line: str) -> Iterator[Any]:
        """Keep a command running in another process, and give the first document it prints."""
        command = [sys.executable, "-P", "-m", "p2pfleet.cli.main", *self._words(line)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                text = process.stdout.readline()
                while text.startswith("{\n") and not text.endswith("\n}\n"):
                    text += process.stdout.readline() or "\n}\n"
                yield {} if self._lacks(line, text) else self._keep(line, json.loads(text))
            finally:
                process.terminate()

    @contextlib.contextmanager
    def testnet(self) -> Iterator[None]:
        """Keep two volunteers running in ``net/``, and set ``data`` up for them."""
        self("testnet up --nodes 2 --dir net")
        try:
            self("init --profile publisher --network net/network.toml")
            stay_on_loopback("data")
            yield
        finally:
            self("testnet down --dir net")

    def short_of_budget(self, line: str) -> str:
        """Run a job that its budget must cut short, and return its id.

        One volunteer is paused meanwhile, because two can overdraw a budget with short units.
        """
        second = ControlClient(Path("net/node-1"))
        second.call("pause")
        job = self(line)["job"]
        second.call("resume")
        return job["id"]

    def _lacks(self, line: str, output: str) -> bool:
        lacks = bool(re.search("(?i)no such (command|option)", output))
        if lacks:
            print(f"left out: {line}", file=sys.stderr)
        return lacks

    def _words(self, line: str) -> list[str]:
        return [*shlex.split(line.format_map(self.names)), "--json"]

    def _keep(self, line: str, document: Any) -> Any:
        self.found[line] = sorted(set(fields(document)))
        return document


@contextlib.contextmanager
def session() -> Iterator[Session]:
    """Work in a temporary folder that has the inputs, with ``data`` as the default data folder."""
    with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
        os.environ["P2PFLEET_DATA_DIR"] = f"{work}/data"
        os.environ["P2PFLEET_LOCAL_DIR"] = f"{work}/kept"
        os.environ["XDG_CACHE_HOME"] = str(CACHE)  # it has the engine for tabs
        write_inputs()
        yield Session()


def administration(run: Session) -> None:
    """Run the commands that need no node."""
    owner, member = "--data-dir owner", "--data-dir member"
    run("network new lab --no-upnp --agree --data-dir first")
    run("network create open.toml --name open --puzzle-bits 0")
    run(f"network create lab.toml --name lab --closed {owner}")
    run(f"network invite lab.toml --name guest --output invitation {owner}")
    run.names["peer"] = run(f"network join invitation {member}")["peer"]
    run(f"network members add lab.toml {{peer}} --name desk {owner}")
    run("network members list lab.toml")
    run(f"network members list lab.toml {owner}")
    run(f"network members remove lab.toml {{peer}} {owner}")
    run(f"network require lab.toml --onnxruntime 1.20.0 {owner}")
    run("network add-bootstrap lab.toml /ip4/127.0.0.1/tcp/1/p2p/{peer}")
    run("network show lab.toml")
    run(f"identity show {member}")
    run(f"identity export identity --passphrase-file passphrase {member}")
    run("identity import identity --passphrase-file passphrase --data-dir imported")
    run("init --profile vehicle --agree --network open.toml --data-dir car")
    run("config check --data-dir car")
    run("status --data-dir car", fails=True)
    run("privacy --data-dir car")
    run("privacy --publisher --data-dir car")
    run("policy preview --day commuter --profile vehicle")
    run("service install --user --print --data-dir car")
    for line in ("agreement", "agreement withdraw", "agreement accept --yes"):
        run(f"{line} --data-dir car")


def publishing(run: Session) -> None:
    """Run the commands of a publisher whose node is running."""
    run("submit affine.onnx rows.npz --split 0:1 --dry-run")
    run.names["job"] = run("submit affine.onnx rows.npz --split 0:1 --output results")["job"]["id"]
    for line in (
        "submit affine.onnx rows.csv --columns a,b --split 0:1 --batch 4 --output rows.jsonl",
        "embed embedder texts.csv --column text --output vectors.jsonl",
        "classify classifier texts.csv --column text --output labels.jsonl",
        "generate decoder texts.csv --column text --max-tokens 3 --output answers.jsonl",
        "rerank ranker pairs.csv --query query --passage text --output scores.jsonl",
        "embed embedder texts.csv --column text --dry-run",
        TRUSTED,
        "verify vectors.jsonl",
        "job list",
        "job show {job}",
        "job watch {job}",
        "job results {job} --output again",
        "job results {job} --output again.npz",
        "job report {job} --html report.html",
        "verify results",
        "verify report.html",
        "unit run {job} 0",
        "reputation",
        "reputation {volunteer}",
        "credit",
        "peers",
        "peers --banned",
        "status",
    ):
        run(line)
    run.names["open"] = run("submit affine.onnx rows.npz --quorum 3")["job"]["id"]
    line = "submit affine.onnx rows.npz --split 0:2 --budget 2 --wait"
    run.names["short"] = run.short_of_budget(line)
    run("job show {short}")
    run("job retry {short}")


def volunteering(run: Session) -> None:
    """Run the commands of a volunteer that has worked."""
    for line, field in {"credit": "publishers", "energy": "jobs", "work": "jobs"}.items():
        wait_until(line, lambda a=line, b=field: run(f"{a} --data-dir net/node-0")[b])
    for line in (
        "status",
        "credit --export receipts.jsonl",
        "credit --verify receipts.jsonl --publisher {publisher}",
        "energy --job {job}",
        "telemetry watch --once",
        "doctor",
        "machines add desk {publisher}",
        "machines list",
        "machines remove desk",
        "work deny {peer}",
        "work allow {publisher}",
        "work share {publisher} 2",
        "work strangers no",
        "work subjects --only physics --not biology",
        "work reset",
        "finish",
        "pause --for 1h",
        "resume",
    ):
        run(f"{line} --data-dir net/node-0")


def quick(run: Session) -> None:
    administration(run)
    with run.testnet(), run.running("run") as node:
        run("testnet status --dir net")
        run.names["publisher"] = node["peer"]
        run.names["volunteer"] = run("identity show --data-dir net/node-0")["peer"]
        publishing(run)
        volunteering(run)
        run("job cancel {open}")
        run("job remove {open} --yes")
        with run.running("ui --no-open"):
            pass


def new_project(run: Session, name: str = "Birds") -> str:
    """Make the default data folder the owner of a project on loopback, and return its link."""
    run.names |= {"name": name, "port": str(free_port()), "page": str(free_port())}
    # A key would take a minute.
    with patch("p2pfleet.node.project.owner.new_network.DEFAULT_BITS", 8):
        made = run(
            "project new {name} --about about.md --contact birds@example.org --host 127.0.0.1 "
            "--port {port} --page-port {page} --no-upnp --agree"
        )
    stay_on_loopback(os.environ["P2PFLEET_DATA_DIR"], int(run.names["port"]))
    run.names["recovery"] = made["recovery_file"]
    run.names["address"] = f"/ip4/127.0.0.1/tcp/{run.names['port']}/p2p/{made['peer']}"
    run("project update --memory-mb 2048 --address {address}")
    return made["link"]


def project(run: Session) -> None:
    member = "--data-dir member"
    run.names["link"] = new_project(run)
    run("project show")
    with run.running("project serve --listen 127.0.0.1"):
        run(f"join {{link}} --agree --name Ann --no-start {member}")
    stay_on_loopback("member")
    with run.running("run"), run.running(f"run {member}"):
        made = run(f"devices pair --name phone {member}")
        connect_device("member", made["code"])
        wait_until("they meet", lambda: run("status")["peers"])
        run("project export site")
        for line in ("status", "devices list", "devices remove phone", "project share Birds 2"):
            run(f"{line} {member}")
        run.names["member"] = run(f"identity show {member}")["peer"]
        for line in ("volunteers", "ban {member} --reason wrong", "bans", "unban {member}"):
            run(f"project {line}")
    for line in ("project list", "identity renew", "leave Birds"):
        run(f"{line} {member}")
    run("project replace-key")
    run("project recover {link} --recovery-file {recovery} --host 127.0.0.1 --no-upnp --agree")


def host(run: Session) -> None:
    """Add a host to a project, and leave a task with it."""
    new_project(run)
    run.names |= {name: str(free_port()) for name in ("page", "port", "bulk")}
    made = run("project update --add-host http://127.0.0.1:{page} --add-host-port {port}")
    run.names["token"] = made["server"]["command"].partition(" project host ")[2]
    line = "project host {token} --no-service --no-visitors --bulk-port {bulk} --data-dir host"
    run(line, typed=made["server"]["key"] + "\n")
    stay_on_loopback("host", int(run.names["port"]))
    with run.running("run --data-dir host"):
        run("embed embedder texts.csv --column text --detach")
        run("status --data-dir host")
        run("project show")
    run("join data/project.json --agree --no-start --data-dir member")
    run("work gpu off --data-dir member")


def tasks(run: Session) -> None:
    """Run a transcription, labelling, ``--local``, a task in parts and a task with a retry."""
    run("embed embedder texts.csv --column text --local --output local.jsonl")
    run("embed embedder texts.csv --column text --local --limit 2 --output reused.jsonl")
    for line in ("verify reused.jsonl", "cache list", "cache remove --all --yes"):
        run(line)
    with run.testnet(), run.running("run"):
        run("transcribe whisper talks --subtitles srt --output said.jsonl")
        run("generate decoder texts.csv --column text --choices yes,no --output chosen.jsonl")
        run.names["parts"] = run("classify colours photos --output parts.jsonl")["job"]["id"]
        line = "embed embedder texts.csv --column text --budget 4 --output short.jsonl"
        run.names["retried"] = run.short_of_budget(line)
        run("job retry {retried} --output retried.jsonl")
        for name in ("parts", "retried"):
            run(f"job show {{{name}}}")
            run(f"job results {{{name}}} --output {name}")
            run(f"job report {{{name}}} --html {name}.html")
            for suffix in ("", ".jsonl", ".html"):
                run(f"verify {name}{suffix}")
        run("job list")


def slow(run: Session) -> None:
    run("demo --nodes 3 --liars 0")
    run("sim honest")
    run("sim fleet --vehicles 100")
    run("sim --scale 8")
    run("sim --home minilm --volunteers 2 --hours 0.01")
    run("sim --table credibility --quick")


if __name__ == "__main__":
    file, found = Path(sys.argv[1]).absolute(), {}
    for group in sys.argv[2:]:
        with session() as run:
            {one.__name__: one for one in (quick, slow, project, host, tasks)}[group](run)
        found[group] = run.found
    file.write_text(json.dumps(found, indent=0) + "\n")
