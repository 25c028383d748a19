"""Write the files of a release that every later version must open.

    PYTHONPATH=RELEASE_CHECKOUT python -P tests/compat/make_files.py tests/compat/data/0.1.0

It starts two volunteers on loopback. All keys are made for this purpose and protect nothing.
Never replace the files of an existing release: add a folder for each new one.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet import Client, Job
from p2pfleet.resources import resource_path

PASSPHRASE = "a passphrase for tests"
SETI = resource_path("testnet", "jobs", "seti")


def command(*words: object) -> Any:
    program = [sys.executable, "-P", "-m", "p2pfleet.cli.main", *map(str, words), "--json"]
    return json.loads(subprocess.run(program, stdout=subprocess.PIPE, check=True).stdout)


def noise(seed: int) -> dict[str, Any]:
    """A small unit for the seti model, with one signal that starts in channel 1,160 + seed."""
    power = np.ones((16, 2330), np.float32)
    power[np.arange(16), 1160 + seed + np.arange(16)] = 9
    scalars = {"median": 16, "deviation": 1, "threshold": 100}
    return {"power": power, **{name: np.array(x, np.float32) for name, x in scalars.items()}}


def data_folder(work: Path, to: Path) -> dict[str, Any]:
    """A publisher's folder with a finished job, and one whose quorum is out of reach."""
    net, data = work / "net", work / "data"
    command("testnet", "up", "--nodes", 2, "--dir", net)
    try:
        command(
            "init", "--profile=publisher", "--network", net / "network.toml", "--data-dir", data
        )
        with Client(data_dir=data, patience_s=None, exact=True) as client:
            finished = client.publish(Job(SETI / "seti.onnx", map(noise, range(3)), name="done"))
            assert finished.wait(200).settled == 3
            job = Job(SETI / "seti.onnx", map(noise, range(3, 5)), name="waiting", quorum=3)
            unfinished = client.publish(job)
    finally:
        command("testnet", "down", "--dir", net)
    # Tests must not dial the port of a volunteer that is gone, or see paths of this machine.
    network = data / "network.toml"
    network.write_text(re.sub(r'"/ip4/127[^"]*",?', "", network.read_text()))
    for request in (data / "submitted").iterdir():
        text = request.read_text().replace(str(SETI), "/example")
        request.write_text(text.replace(str(work), "/example"))

    def keep(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return None if member.name.endswith(".log") else member

    with tarfile.open(to / "data-folder.tar.xz", "w:xz") as archive:
        archive.add(data, "data", filter=keep)
    publisher = command("identity", "show", "--data-dir", data)["peer"]
    return {"publisher": publisher, "finished": finished.id, "unfinished": unfinished.id}


def membership(work: Path, to: Path) -> dict[str, Any]:
    """A closed network, an invitation to it, and the exported identity of a member."""
    owner, member, secret = work / "owner", work / "member", work / "passphrase"
    network, invitation = to / "network.toml", to / "invitation.txt"
    command("network", "create", network, "--name=lab", "--closed", "--data-dir", owner)
    command(
        "network", "invite", network, "--name=guest", "--uses=2", "--output", invitation,
        "--data-dir", owner,
    )  # fmt: skip
    joined = command("network", "join", invitation, "--data-dir", member)
    secret.touch(0o600)
    secret.write_text(PASSPHRASE)
    command(
        "identity", "export", to / "identity.export", "--passphrase-file", secret,
        "--data-dir", member,
    )  # fmt: skip
    return {"member": joined["peer"], "network": joined["network"], "passphrase": PASSPHRASE}


def main(to: Path) -> None:
    to.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as work:
        facts = data_folder(Path(work), to) | membership(Path(work), to)
    for profile in ("bootstrap", "publisher", "vehicle", "volunteer"):
        shutil.copy(resource_path("nodes", profile, "node.toml"), to / f"{profile}.toml")
    facts["written_ns"] = time.time_ns()
    (to / "facts.json").write_text(json.dumps(facts, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
