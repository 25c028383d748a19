"""Rows reach only those who compute them: a search of real nodes' disks and traffic."""

from __future__ import annotations

import re
import sys

import numpy as np
import pytest

from p2pfleet.adapters.store.folder_reader import FolderReader
from p2pfleet.config.network_file import load_network
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.runtime.crypto.signing import Signer, stored_manifest
from tests.e2e.hosted_locally import LocalProject
from tests.e2e.local import NodeProcess, document, p2pfleet
from tests.e2e.tapped_node import traffic
from tests.support.e2e.marked_data import INPUT, OUTPUT, UNITS, count, job_files
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


class TappedProject(LocalProject):
    """A project whose nodes record their traffic."""

    def run(self, folder):
        node = NodeProcess(folder)
        tapped = sys.executable, "-m", "tests.e2e.tapped_node", folder.with_suffix(".traffic")
        node._arguments = [*map(str, (*tapped, "run", "--data-dir", folder))]
        self.callback(node.stop)
        node.start()
        return node


def rows_at(node):
    """Return the numbers of inputs and outputs on a node's disk, and in its traffic."""
    passed = traffic(node.data_dir.with_suffix(".traffic"))
    in_traffic = (len(set(re.findall(pattern, passed))) for pattern in (INPUT, OUTPUT))
    return {"disk": (count(INPUT, node), count(OUTPUT, node)), "traffic": tuple(in_traffic)}


NOTHING = {"disk": (0, 0), "traffic": (0, 0)}
ALL = {"disk": (UNITS, UNITS), "traffic": (UNITS, UNITS)}


def peer_of(node):
    return node.client.call("status")["peer"]


def computed(project, tmp_path):
    """Detach a job, and let two volunteers compute it. Return its id and them."""
    model, files = job_files(tmp_path, 4096)
    for number, file in enumerate(files):  # a search would miss a row that is only compressed
        arrays = dict(np.load(file))
        arrays["x"][16:] = np.random.default_rng(number).integers(0, 255, 4080)
        np.savez(file, **arrays)
    job = project.owner("submit", model, *files[:UNITS], "--batch", "1", "--detach")["job"]["id"]
    volunteers = [project.volunteer(name) for name in ("ann", "bob")]
    host = project.hosts[0].client
    wait_until(
        "the host has all", lambda: host.call("job", job=job)["custody"]["outputs_kept"] == UNITS
    )
    return job, volunteers


def collect(project, job, folder):
    project.owner("job", "results", job, "--output", folder)
    rows = [np.load(one)["y"].tobytes() for one in folder.rglob("*.npz")]
    assert len(set(re.findall(OUTPUT, b"".join(rows)))) == UNITS
    assert document("verify", folder, "--data-dir", project.laptop)["problems"] == []


def test_a_bystander_gets_no_row_and_job_show_names_those_who_did(tmp_path):
    with TappedProject(tmp_path) as project:
        (host,) = project.hosts
        bystander = project.volunteer("eve")
        bystander.client.call("pause", for_ms=None)
        job, volunteers = computed(project, tmp_path)
        wait_until("she knows the job", lambda: bystander.client.call("jobs"))
        asked = p2pfleet("unit", "run", job, "0", "--data-dir", bystander.data_dir)
        assert "only to a volunteer that has claimed" in " ".join(asked.stderr.split())
        found = {node.data_dir.name: rows_at(node) for node in (bystander, volunteers[0], host)}
        print(found)  # a volunteer has the inputs from a host only in memory
        assert found == {"eve": NOTHING, "ann": ALL | {"disk": (0, UNITS)}, "host-0": ALL}

        collect(project, job, tmp_path / "out")
        assert rows_at(bystander) == NOTHING
        account = project.owner("job", "show", job)["account"]
        ann, bob, keeper = map(peer_of, (*volunteers, host))
        assert account["readers"] == {ann: UNITS, bob: UNITS, keeper: UNITS}
        assert account["claimed"] == {ann: UNITS, bob: UNITS, keeper: 0}
        shown = p2pfleet("job", "show", job, "--data-dir", project.laptop).stdout
        print(shown)
        assert re.search(rf"{keeper}\s+{UNITS}\s+0\n", shown)


def test_a_closed_projects_host_gets_no_row_and_no_key(tmp_path):
    """The members join after the laptop has left, so their invitations open the job."""
    with TappedProject(tmp_path, closed=True) as project:
        (host,) = project.hosts
        job, volunteers = computed(project, tmp_path)
        found = {node.data_dir.name: rows_at(node) for node in (volunteers[0], host)}
        print(found)  # a volunteer has rows only in memory, and passes them to its sandbox
        assert found == {"ann": ALL | {"disk": (0, 0)}, "host-0": NOTHING}
        collect(project, job, tmp_path / "out")  # after which the host deletes its copies
        assert rows_at(host) == NOTHING

        key = load_network(volunteers[0].data_dir / "network.toml").members_key
        either = b"|".join([re.escape(key), key.hex().encode()])
        assert (count(either, volunteers[0]), count(either, host)) == (1, 0)
        assert not re.search(either, traffic(host.data_dir.with_suffix(".traffic")))
        with FolderReader(project.laptop) as reader:
            manifest = stored_manifest(reader.store.job(bytes.fromhex(job)).manifest)
            boxes = decode_table(reader.read(manifest.table)[0]).boxes
        assert [peer_text(one.recipient) for one in boxes] == [peer_text(Signer(key).peer)]
        readers = project.owner("job", "show", job)["account"]["readers"]
        assert readers == dict.fromkeys(map(peer_of, volunteers), UNITS)
