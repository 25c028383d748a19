"""The owner, an uptime monitor and the page see a host's trouble. A full disk cuts off nobody."""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import suppress

import httpx
import pytest

from tests.e2e.hosted import NAME, hosted_internet, stop, wants_pebble
from tests.e2e.hosted_locally import LocalProject, assert_right, executed
from tests.e2e.jobs.test_through_a_host import UNITS, job_files
from tests.e2e.local import p2pfleet, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]


def seen(owner):
    (host,) = owner.client.call("status")["hosts"]
    return [host["state"], *(one["kind"] for one in host["problems"])]


@pytest.fixture
def disk(tmp_path):
    """Give the first host a file system. Yields a foreign file there, and what makes it grow."""
    if os.geteuid():
        pytest.skip("mounting needs root")
    (folder := tmp_path / "host-0").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m,mode=700", "x", folder], check=True)

    def fill():
        """Take every block, also those that the node has freed since the last call."""
        with suppress(OSError), (folder / "other").open("ab", buffering=0) as file:
            while True:
                file.write(bytes(2**20))

    yield folder / "other", fill
    subprocess.run(["umount", "--lazy", folder], check=True)


def test_a_host_with_a_full_disk_keeps_its_peers_restarts_and_recovers(tmp_path, disk):
    (other, fill), (model, files) = disk, job_files(tmp_path)
    with LocalProject(tmp_path) as project:
        (host,), page = project.hosts, project.link.partition("#")[0]
        volunteers = [project.volunteer(name) for name in ("ann", "bob")]
        laptop = project.run(project.laptop)

        def health():
            with suppress(httpx.HTTPError):
                answer = httpx.get(f"{page}/health", trust_env=False, timeout=30)
                return [answer.status_code, *answer.json()["problems"]]
            return None

        def text():
            return httpx.get(page, trust_env=False, timeout=30).text

        def public():
            return host.client.call("public", publishers=[laptop.client.call("ping")["peer"]])

        def job(name):
            before, out = sum(map(executed, volunteers)), tmp_path / f"{name}.npz"
            options = "--name", name, "--batch", "1", "--quorum", "2", "--output", out
            done = p2pfleet("submit", model, *files, *options, "--data-dir", project.laptop)
            assert done.returncode == 0, done.stderr
            assert_right(out, model, files)
            assert sum(map(executed, volunteers)) >= before + UNITS
            return done.stderr

        wait_until("it is healthy", lambda: health() == [200])
        assert "The host" not in job("before")
        other.write_bytes(bytes(250 * 2**20))
        wait_until("nearly full", lambda: seen(laptop) == ["connected", "disk-low"])
        for end in (None, host.kill, host.stop):
            if end:
                end()
            fill()
            if end:
                host.start()
            wait_until("full", lambda: seen(laptop) == ["connected", "disk-full"])
            wait_until("the monitor sees it", lambda: health() == [503, "disk-full"])
            wait_until("all are there", lambda: host.client.call("status")["peers"] == 3)
            said = job(end.__name__ if end else "full")
            assert said.count(f"warning: The host at {page} stores no further") == 1
            assert (seen(laptop)[0], public()["online"]) == ("connected", 2)
            wait_until("the page says so", lambda: "disk is full" in text())
        volunteers.append(project.volunteer("newcomer"))
        project.owner("project", "ban", "203.0.113.7")

        other.unlink()
        wait_until("it has recovered", lambda: health() == [200] and seen(laptop) == ["connected"])
        wait_until("all jobs count", lambda: sum(one["counted"] for one in public()["jobs"]) == 4)
        wait_until("the page is as before", lambda: "disk is full" not in text())
        wait_until("the ban is saved", (host.data_dir / "owner-bans.json").exists)
        for one in volunteers:
            one.client.call("pause")
        assert project.owner("submit", model, *files, "--detach")["job"]["custody"]["hosted"]


@wants_pebble
def test_the_owner_is_told_of_a_failing_renewal_and_a_dead_host_but_not_while_offline(tmp_path):
    with hosted_internet(tmp_path, lifetime_s=100) as net:
        laptop, server = net.machine("laptop"), net.server()
        node = net.host(server, net.new_project(laptop)[0])
        stop(net.pebble)

        def doctor():
            return laptop.fleet("doctor", check=False).stdout

        wait_until("the monitor sees it", lambda: laptop.get(NAME, 443, "/health")[0] == 503)
        assert json.loads(laptop.get(NAME, 443, "/health")[2])["problems"] == ["certificate"]
        assert "its certificate" in doctor(), "also without a node"
        laptop.start("run")
        wait_until("the owner sees it", lambda: seen(laptop) == ["connected", "certificate"])
        node.kill()
        wait_until("it is down", lambda: seen(laptop) == ["down", "down"])
        assert f"https://{NAME} is down" in laptop.fleet("status").stdout
        said = doctor()
        assert (said.count("is down"), "needs attention" in said.splitlines()[-1]) == (1, True)

        laptop.shell("ip route del default")
        wait_until("no alarm", lambda: seen(laptop) == ["unknown"])
        assert (laptop.notices(), "seems to be offline" in doctor()) == ("", True)
