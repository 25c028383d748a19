"""Real volunteers spread over two hosts, are refused by a full one, and pass a model on."""

import shutil

import pytest

from p2pfleet.core.model.ids import parse_peer
from p2pfleet.core.rules.hosts import needless_hosts
from tests.e2e.hosted_locally import LocalProject, assert_right, executed
from tests.e2e.local import affine_model, document, inputs, p2pfleet
from tests.support.e2e.hosted_jobs import UNITS, assert_only_audited, custody, detach, job_files
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]


def status(node):
    return node.client.call("status")


def volunteer_of(project, host, name):
    """Start a volunteer whose rendezvous order begins with ``host``."""
    first = parse_peer(status(host)["peer"])
    hosts = [parse_peer(status(one)["peer"]) for one in project.hosts]
    while True:
        # Its address leads nowhere, so it meets other volunteers only through the hosts.
        hidden = {"announce": '["/ip4/127.0.0.1/tcp/1"]', "display_name": f'"{name}"'}
        folder = project.join(name, slots=1, **hidden)
        me = parse_peer(document("identity", "show", "--data-dir", folder)["peer"])
        if needless_hosts(me, hosts, first.__eq__):
            return project.run(folder)
        shutil.rmtree(folder)


@pytest.mark.parametrize(("shards", "lost"), [(1, None), (1, 0), (2, 1)])
def test_the_results_of_volunteers_at_different_hosts_are_collected(tmp_path, shards, lost):
    model, files = job_files(tmp_path)
    with LocalProject(tmp_path, hosts=2, places=8) as project:
        hosts = project.hosts
        volunteers = [
            volunteer_of(project, hosts[0], "ann"),
            volunteer_of(project, hosts[1], "bob"),
        ]

        def spread():
            online = [host.client.call("public", publishers=[])["online"] for host in hosts]
            peers = [status(one)["peers"] for one in (*hosts, *volunteers)]
            return (online, peers) == ([2, 2], [2, 2, 1, 1])

        for one in volunteers:
            one.client.call("pause")
        job = detach(project, model, files, "--shards", str(shards))
        wait_until("each host has one volunteer, and counts both", spread, 120)
        for one in volunteers:
            one.client.call("resume")

        def copied():
            views = [custody(host, job) for host in hosts]
            return all(
                one and one["outputs"] == UNITS == one["mine"] - one["blobs"] for one in views
            )

        wait_until("both hosts have every certified output", copied, 400)
        wait_until("they are still apart", spread, 120)
        if lost is None:  # a withdrawal reaches the host that the volunteer has left
            assert volunteers[0].client.call("withdraw_name", wait_s=50)["pages"] == []
        else:
            hosts.pop(lost).kill()
            wait_until("both use the other host", lambda: status(hosts[0])["peers"] == 2
                       and all(status(one)["peers"] for one in volunteers), 120)  # fmt: skip
        for one in volunteers:
            assert executed(one) >= UNITS
            one.stop()
            shutil.rmtree(one.data_dir)
        project.owner("job", "results", job, "--output", tmp_path / "out.npz")
        assert_right(tmp_path / "out.npz", model, files)
        assert_only_audited(project, job)


def test_a_refused_volunteer_the_owner_and_the_host_all_say_that_it_is_full(tmp_path):
    with LocalProject(tmp_path, places=8) as project:
        (host,), laptop = project.hosts, project.run(project.laptop)
        volunteers = [project.run(project.join(f"v{n}", slots=1)) for n in range(8)]

        def says(node, phrase):
            return phrase in node.log() and (
                phrase in p2pfleet("status", "--data-dir", node.data_dir).stdout
            )

        remedy = "it is full. This node keeps trying. If it lasts, ask a@example.org"
        wait_until("one is told", lambda: any(says(one, remedy) for one in volunteers), 200)
        for node in (host, laptop):
            wait_until("it says so", lambda n=node: says(n, "is full, with 8 places"), 200)
            assert node.log().count("is full") == 1
        wait_until("one waits", lambda: project.owner("status")["host_places"][0]["waiting"], 200)


@pytest.mark.parametrize("together", [True, False])
def test_volunteers_pass_a_model_on(tmp_path, together, latency):
    model, files = (
        affine_model(tmp_path / "m.onnx", width=4096),
        inputs(tmp_path / "in", 2, 1, 4096),
    )
    count, size = 5, model.stat().st_size
    with LocalProject(tmp_path) as project:
        (host,), laptop = project.hosts, project.run(project.laptop)
        volunteers = [project.volunteer(f"v{n}") for n in range(count * together)]
        wait_until("all have met", lambda: all(status(v)["peers"] > count for v in volunteers), 120)
        terms = ("--batch", "1", "--quorum", str(count + 1), "--own-cores", "0")
        job = project.owner("submit", model, *files, *terms)["job"]["id"]
        for number in range(count):
            one = volunteers[number] if together else project.volunteer(f"v{number}")
            wait_until("it has the model", lambda v=one: executed(v), 200)
        # Transfers are compressed, so the laptop's traffic is the measure of one copy.
        at_host, once = (status(one)["traffic_today"]["used_mb"] for one in (host, laptop))
        sent = laptop.client.call("job", job=job)["upload"]["sent_bytes"] / size
        print(f"copies: {at_host / once - 1:.2f} by the host, {sent:.2f} by the laptop")
        assert sent < 1.1
        latency(at_host / once - 1, 3)  # slow neighbours are passed over
