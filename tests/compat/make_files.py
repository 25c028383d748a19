"""Write the files of a release that every later version must open.

    PYTHONPATH=RELEASE_CHECKOUT python tests/compat/make_files.py tests/compat/data/0.7.0

Some files name the working folder, so set ``TMPDIR`` to a tmpfs at ``/srv``, in a mount namespace.

It starts a few nodes on loopback. All keys are made for this purpose and protect nothing. The
files of 0.1.0 were written by this script as commit 14400b0 has it, those of 0.2.0 as 645a7a3 has
it, those of 0.3.0 as 150d2d1 has it, and those of 0.4.0 as bfcd60c has it. Never replace the files
of an existing release: add a folder for each new one.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sqlite3
import sys
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from json_fields import (
    PASSPHRASE,
    Session,
    connect_device,
    new_project,
    session,
    stay_on_loopback,
)

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.resources import resource_path
from tests.adapters.browser.scripted_tab import onnx_compute
from tests.e2e.tabs.gateway import scripted_tabs
from tests.generation import tiny
from tests.support.jobs.training import learn
from tests.support.waiting import wait_until
from tests.tasks.tiny import picture_model

ROWS = "affine.onnx rows.csv --columns a,b --split 0:1"
JOBS = {
    "plain": "submit affine.onnx rows.npz --split 0:2",
    "batched": f"submit {ROWS} --batch 4",
    "private": f"submit {ROWS} --batch 5 --private",
    "embed": "embed embedder texts.csv --column text",
    "classify": "classify classifier texts.csv --column text --top 2",
    "generate": "generate decoder texts.csv --column text --max-tokens 4",
    "rerank": "rerank ranker pairs.csv --query query --passage text",
    "choices": "generate decoder texts.csv --column text --choices yes,no",
    "transcribe": "transcribe whisper talks",
    "reused": "embed embedder more.csv --column text",
}
"""The jobs of the open network. The third text is empty, which `generate` reports as an error."""


def finished_job(run: Session, name: str, line: str) -> dict[str, Any]:
    """Run a job, and write its results in each form into ``written/NAME``."""
    return written(run, name, run(f"{line} --output first-{name}")["job"]["id"])


def written(run: Session, name: str, job: str) -> dict[str, Any]:
    folder = f"written/{name}"
    Path(folder).mkdir(parents=True)
    run(f"job results {job} --output {folder}/results")
    for form in ("jsonl", "csv", "npz", "parquet"):
        run(f"job results {job} --output {folder}/rows.{form}")
    run(f"job report {job} --html {folder}/report.html")
    return {"id": job, "publisher": run("identity show")["peer"]}


def open_network(run: Session) -> dict[str, Any]:
    """Fill ``data`` with the finished ``JOBS``, and with one whose quorum is out of reach."""
    Path("more.csv").write_text("text\nblue cat\nred cat\nblue cat\ncat\n")  # equal and known rows
    with run.testnet():
        with run.running("run") as node:
            jobs = {name: finished_job(run, name, line) for name, line in JOBS.items()}
            unfinished = run(f"submit {ROWS} --batch 4 --quorum 3 --name waiting")["job"]["id"]
        groups = job_groups(run)
    return {"publisher": node["peer"], "jobs": jobs, "groups": groups, "unfinished": unfinished}


def job_groups(run: Session) -> dict[str, Any]:
    """Fill ``groups`` with a task in parts, a task with a retry, and a task with both."""
    os.environ["P2PFLEET_DATA_DIR"] = os.path.abspath("groups")
    run("init --profile publisher --network net/network.toml")
    stay_on_loopback("groups")
    picture_model(Path("small"))
    Path("photos/1x.bmp").write_text("no picture")
    classify, client = "classify small photos/[1-4]?.bmp", ControlClient(Path("groups"))
    small_parts = {"FIRST_PART_PICTURES": 15, "LARGE_UNIT_PIXELS": 8**2}

    def cancel_once_prepared() -> None:
        def prepared() -> list[Any]:
            return [x for x in client.call("jobs") if x["name"] == "both" and x.get("prepared")]

        client.call("cancel", job=wait_until("all parts are published", prepared)[0]["id"])

    with run.running("run"), patch.multiple("p2pfleet.tasks.pictures.encoder", **small_parts):
        whole = run(f"{classify} --output parts.csv")["job"]
        assert len(whole["parts"]) > 1
        jobs = {"parts": whole["id"]}
        short = run(f"{JOBS['embed']} --quorum 2 --budget 4 --output short.csv")
        jobs["retried"] = short["job"]["id"]
        run(f"job retry {jobs['retried']} --wait")
        with ThreadPoolExecutor(1) as pool:
            pool.submit(cancel_once_prepared)
            both = run(f"{classify} --anew --quorum 3 --name both --output both.csv")["job"]["id"]
        run(f"job retry {both} --own-cores 1 --wait")
        jobs["retried-parts"] = both
        groups = {name: written(run, name, job) for name, job in jobs.items()}
    for name, group in groups.items():
        forms = ("results", "rows.jsonl", "report.html")
        group["verify"] = {form: run(f"verify written/{name}/{form}") for form in forms}
    return groups


def changed_key(run: Session, to: Path) -> dict[str, Any]:
    """Write a closed project's recovery key, and its description and an invitation in format 2."""
    os.environ["P2PFLEET_DATA_DIR"] = os.path.abspath("moths")
    link = new_project(run, "Moths --closed")
    owner = run("project replace-key")["owner"]
    for address in run("project show")["addresses"]:  # tests must not dial them
        run(f"project update --remove-address {address}")
    network = Path("moths/network.toml")
    network.write_text(re.sub(r'"/ip4/127[^"]*",?', "", network.read_text()))
    run(f"network invite {network} --name guest --output invitation-2.txt")
    shutil.copyfile("invitation-2.txt", to / "invitation-2.txt")
    shutil.copyfile("moths/project.json", to / "project-2.json")
    shutil.copyfile(run.names["recovery"], to / "recovery-key")
    return {"link": link, "owner": owner, "network": run("identity show")["network"]}


def closed_network(run: Session, to: Path) -> dict[str, Any]:
    """Publish from ``closed``, an invited member, to the network's owner."""
    run("network create lab.toml --name lab --closed --data-dir owner")
    run("network invite lab.toml --name guest --uses 2 --output invitation.txt --data-dir owner")
    for name, file in {"network.toml": "lab.toml", "invitation.txt": "invitation.txt"}.items():
        shutil.copyfile(file, to / name)
    run("init --agree --network lab.toml --data-dir owner")
    stay_on_loopback("owner")
    with run.running("run --data-dir owner"):
        address = run("status --data-dir owner")["addresses"][0]
        os.environ["P2PFLEET_DATA_DIR"] = os.path.abspath("closed")
        joined = run(f"network join invitation.txt --profile publisher --bootstrap {address}")
        stay_on_loopback("closed")
        with run.running("run"):
            job = finished_job(run, "closed", f"submit {ROWS} --batch 4 --quorum 1 --own-cores 0")
    run(f"identity export {to}/identity.export --passphrase-file passphrase")
    return {"member": joined["peer"], "network": joined["network"], "job": job}


def project(run: Session, to: Path) -> dict[str, Any]:
    """Write ``birds``, a project's owner, and ``ann``, a member with a device and two projects.

    The owner has the job ``visited``, which its visitors' tabs computed.
    """
    os.environ["P2PFLEET_DATA_DIR"] = os.path.abspath("stars")
    new_project(run, "Stars")
    run("project update --remove-address {address}")
    os.environ["P2PFLEET_DATA_DIR"] = os.path.abspath("birds")
    link, config = new_project(run), Path("birds/node.toml")
    if not re.search("(?m)^visitors = true", config.read_text()):
        config.write_text(f"visitors = true\n{config.read_text()}")
    owner = SimpleNamespace(data_dir=Path("birds").absolute(), client=ControlClient(Path("birds")))
    with run.running("project serve --listen 127.0.0.1"):
        run(f"join {link} --agree --name Ann --share 3 --no-start --data-dir ann")
    run("join stars/project.json --agree --no-start --data-dir ann")
    stay_on_loopback("ann")
    with run.running("run"):
        with scripted_tabs(SimpleNamespace(gateway=owner), [onnx_compute()] * 2):
            job = finished_job(run, "visited", f"submit {ROWS} --batch 2 --own-cores 0")
        with run.running("run --data-dir ann") as member:
            # A name needs credit.
            run("submit affine.onnx rows.npz --split 0:1 --quorum 1 --own-cores 0 --wait")
            made = run("devices pair --name phone --data-dir ann")
            secret = connect_device("ann", made["code"])
            wait_until("the name is saved", Path("birds/names.json").exists)
    run("project update --remove-address {address}")  # tests must not dial it
    run("join birds/project.json --agree --no-start --data-dir ann")
    shutil.copyfile("birds/project.json", to / "project.json")
    facts = {
        "show": run("project show"),
        "member": member["peer"],
        "projects": run("project list --data-dir ann"),
        "devices": run("devices list --data-dir ann")["paired"],
        "device_secret": secret,
    }
    return {"project": facts, "visited": job}


def archive(file: Path, *folders: str) -> None:
    def keep(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return None if member.name.endswith(".log") else member

    with tarfile.open(file, "w:xz") as files:
        for folder in folders:
            files.add(folder, filter=keep)


def main(to: Path) -> None:
    to.mkdir(parents=True, exist_ok=True)
    tiny.POSITIONS = 80  # the decoder's tables of angles would be most of the data folder
    with session() as run:
        facts = open_network(run) | closed_network(run, to) | project(run, to)
        facts["changed_key"] = changed_key(run, to)
        facts["jobs"] |= {"closed": facts.pop("job"), "visited": facts.pop("visited")}
        for name, job in facts["jobs"].items():
            folder = {"closed": "closed", "visited": "birds"}.get(name, "data")
            job["show"] = run(f"job show {job['id']} --data-dir {folder}")
        # Tests must not dial the port of a node that is gone, or see paths of this machine.
        for folder in map(Path, ("data", "groups", "closed", "birds", "ann")):
            with closing(sqlite3.connect(folder / "node.sqlite")) as store, store:
                store.execute("DELETE FROM addresses")
            notes = [*folder.glob("submitted/*.json"), *folder.glob("submitted/*.parts")]
            for file in (folder / "network.toml", *notes):
                text = re.sub(r'"/ip4/127[^"]*",?', "", file.read_text())
                file.write_text(text.replace(os.getcwd(), "/example"))
        archive(to / "data-folder.tar.xz", "data", "groups", "closed", "birds", "ann")
        archive(to / "results.tar.xz", "written")
        facts = json.loads(json.dumps(facts).replace(os.getcwd(), "/example"))
    for profile in ("bootstrap", "publisher", "vehicle", "volunteer"):
        shutil.copy(resource_path("nodes", profile, "node.toml"), to / f"{profile}.toml")
    learn(2, to / "checkpoint.safetensors")
    facts |= {"passphrase": PASSPHRASE, "losses": learn(5).losses, "written_ns": time.time_ns()}
    (to / "facts.json").write_text(json.dumps(facts, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
