"""Open the files that ``make_files.py`` wrote with each release, through the command line.

The results folder and reports of 0.1.0 are in ``tests/spec/format_1`` (opened by
``tests/cli/jobs/test_signed_results.py``), and its checkpoint is in ``tests/training/format_1``
(opened by ``tests/training/test_fit.py``). ``test_released_results.py`` has the later results.
"""

from __future__ import annotations

import re
import shutil
import tomllib
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.config.node_file import load_config
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from tests.compat.conftest import RELEASES
from tests.compat.json_fields import connect_device
from tests.compat.released import Release, command, folder_of, machine_paths, restricted
from tests.compat.releases import since
from tests.e2e import local
from tests.ports import free_port
from tests.support.jobs.training import learn
from tests.support.waiting import wait_until


def shown_project(release: Release) -> dict[str, object]:
    return {key: x for key, x in release.facts["project"]["show"].items() if key != "data_dir"}


def only(*names: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("release", names, indirect=True)


@pytest.fixture(params=RELEASES)
def release(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Release:
    found = Release(request.param)
    found.set_clock(monkeypatch)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setattr("p2pfleet.cli.jobs.reattach.CONNECT_S", 0.1)  # there are no peers to find
    return found


@only("0.1.0")
def test_the_data_folder_keeps_its_identity_and_both_jobs(release: Release, tmp_path: Path) -> None:
    release.unpack(tmp_path)
    assert command("identity", "show")["peer"] == release.facts["publisher"]
    jobs = {
        job["id"]: (job["name"], job["state"], job["settled"], job["units"])
        for job in command("job", "list")
    }
    assert jobs == {
        release.facts["finished"]: ("done", "completed", 3, 3),
        release.facts["unfinished"]: ("waiting", "active", 0, 2),
    }


@only(*since("0.2.0"))
def test_the_data_folder_keeps_its_identity_and_all_jobs(release: Release, tmp_path: Path) -> None:
    release.unpack(tmp_path)
    assert command("identity", "show")["peer"] == release.facts["publisher"]
    jobs = {job["id"]: job for job in command("job", "list")}
    waiting = jobs.pop(release.facts["unfinished"])
    assert (waiting["state"], waiting["units"], waiting["batch"]) == ("active", 10, 4)
    assert {job: each["state"] for job, each in jobs.items()} == {
        job["id"]: "completed"
        for name, job in release.facts["jobs"].items()
        if folder_of(name) == "data"
    }


@only(*since("0.2.0"))
def test_training_resumes_from_the_checkpoint(release: Release, tmp_path: Path) -> None:
    file = Path(shutil.copy(release.files / "checkpoint.safetensors", tmp_path))
    assert list(learn(1, file).losses) == release.facts["losses"][:2]
    assert learn(5, file).losses == pytest.approx(release.facts["losses"], rel=1e-4)


@only("0.1.0")
def test_the_finished_job_gives_signed_results(release: Release, tmp_path: Path) -> None:
    release.unpack(tmp_path)
    results = tmp_path / "results"
    command("job", "results", release.facts["finished"], "--output", results)
    assert command("verify", results)["publisher"] == release.facts["publisher"]
    outputs = [dict(np.load(file)) for file in sorted((results / "outputs").iterdir())]
    assert [each["channel"].tolist() for each in outputs] == [[1160], [1161], [1162]]
    assert [each["snr"].tolist() for each in outputs] == [[16 * 9 - 16]] * 3


@only(*since("0.3.0"))
def test_a_projects_owner_keeps_its_link_and_names_and_can_update_it(
    release: Release, tmp_path: Path
) -> None:
    release.unpack(tmp_path)
    facts = release.facts["project"]
    owner, ann = ("--data-dir", tmp_path / "birds"), ("--data-dir", tmp_path / "ann")
    old = shown_project(release)
    for folder in (owner, ann):
        assert restricted(command("project", "show", *folder), old) == old
    (named,) = command("project", "volunteers", *owner)["volunteers"]
    assert (named["peer"], named["name"]) == (facts["member"], "Ann")

    command("project", "update", "--name", "Songs", *owner)
    command("join", tmp_path / "birds" / "project.json", "--agree", "--no-start", *ann)
    shown = command("project", "show", *ann)
    assert (shown["name"], shown["link"]) == ("Songs", old["link"])


@only(*since("0.3.0"))
def test_the_saved_project_json_joins_the_same_project(release: Release) -> None:
    command("join", release.files / "project.json", "--agree", "--no-start")
    old = shown_project(release)
    assert restricted(command("project", "show"), old) == old


@pytest.mark.e2e
@only(*since("0.3.0"))
def test_a_member_keeps_its_projects_its_credit_and_its_paired_device(
    release: Release, tmp_path: Path
) -> None:
    release.unpack(tmp_path)
    facts, home = release.facts["project"], tmp_path / "ann"
    assert command("identity", "show", "--data-dir", home)["peer"] == facts["member"]
    old = [{**row, "folder": str(tmp_path / row["folder"].removeprefix("/example/"))}
           for row in facts["projects"]]  # fmt: skip
    assert restricted(command("project", "list", "--data-dir", home), old) == old
    devices = command("devices", "list", "--data-dir", home)["paired"]
    assert restricted(devices, facts["devices"]) == facts["devices"]

    config = home / "node.toml"
    config.write_text(f"devices_port = {free_port()}\n{config.read_text()}")
    with local.node(home, "run", "--data-dir", home) as node:
        assert connect_device(home, facts["device_secret"]) == facts["device_secret"]
        wait_until("both run", lambda: len(node.client.call("status")["projects"]) == 2)
        (credit,) = node.client.call("credit")["publishers"]
        assert credit["publisher"] == facts["show"]["owner"]


@only(*since("0.4.0"))
def test_a_member_joins_after_a_key_change_and_follows_a_recovery(
    release: Release, tmp_path: Path
) -> None:
    facts, member = release.facts["changed_key"], ("--data-dir", tmp_path / "member")
    joined = command("network", "join", release.files / "invitation-2.txt", *member)
    assert restricted(joined["network"], facts["network"]) == facts["network"]
    command("join", release.files / "project-2.json", "--agree", "--no-start", *member)
    assert command("project", "show", *member)["owner"] == facts["owner"]

    key = Path(shutil.copy(release.files / "recovery-key", tmp_path))
    key.chmod(0o600)
    link = re.sub(r":\d+", f":{free_port()}", facts["link"])
    place = ("--host", "127.0.0.1", "--port", free_port(), "--page-port", free_port(), "--no-upnp")
    recovered = command("project", "recover", link, "--recovery-file", key, *place, "--agree")
    assert (recovered["name"], recovered["link"]) == ("Moths", link)
    command("join", tmp_path / "data" / "project.json", "--agree", "--no-start", *member)
    assert command("project", "show", *member)["owner"] == recovered["owner"] != facts["owner"]


def test_the_identity_export_imports_with_its_network(release: Release, tmp_path: Path) -> None:
    secret = tmp_path / "passphrase"
    secret.touch(0o600)
    secret.write_text(release.facts["passphrase"])
    folder = ("--data-dir", tmp_path / "imported")
    command(
        "identity",
        "import",
        release.files / "identity.export",
        "--passphrase-file",
        secret,
        *folder,
    )
    shown = command("identity", "show", *folder)
    assert (shown["peer"], shown["network"]) == (release.facts["member"], release.facts["network"])
    assert shown["closed"]


def test_the_invitation_joins_the_network_of_the_network_file(
    release: Release, tmp_path: Path
) -> None:
    joined = command("network", "join", release.files / "invitation.txt")
    assert (joined["network"], joined["name"]) == (release.facts["network"], "guest")
    network = Path(shutil.copy(release.files / "network.toml", tmp_path))
    network.chmod(0o600)
    assert load_config(None, network=network).network.id.hex() == release.facts["network"]["id"]


@pytest.mark.parametrize("profile", ["bootstrap", "publisher", "vehicle", "volunteer"])
def test_node_toml_keeps_its_meaning(release: Release, profile: str, tmp_path: Path) -> None:
    file, network = (
        release.files / f"{profile}.toml",
        Path(shutil.copy(release.files / "network.toml", tmp_path)),
    )
    network.chmod(0o600)
    config, written = load_config(file, network=network), tomllib.loads(file.read_text())
    assert list(config.roles) == written["roles"]
    for key in ("slots", "memory_mb", "disk_mb", "custody_mb", "cpu_percent"):
        assert getattr(config, key) == written.get(key, getattr(config, key)), key
    for key, value in written.get("energy", {}).items():
        if type(value) in (int, float):
            assert getattr(config.energy, key) == value, key


@pytest.mark.parametrize("line", ["memory_mb = 2048", ""])
def test_a_volunteers_file_keeps_its_limit_for_a_unit(
    release: Release, line: str, tmp_path: Path
) -> None:
    text = (release.files / "volunteer.toml").read_text()
    text, count = re.subn(r"(?m)^memory_mb = 2048$", f"{line}\ntotal_memory_mb = 8192", text)
    (tmp_path / "node.toml").write_text(text)
    save_network(tmp_path / "network.toml", NetworkFile(NetworkParameters("in-earnest")))
    assert (count, load_config(None, data_dir=tmp_path).memory_mb) == (1, 2048)


def test_the_files_name_no_path_of_the_machine_that_wrote_them(
    release: Release, tmp_path: Path
) -> None:
    release.unpack(tmp_path)
    assert machine_paths(release.files) + machine_paths(tmp_path) == []
