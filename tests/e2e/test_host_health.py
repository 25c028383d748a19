"""The owner, an uptime monitor and the page see a host's trouble. A full disk cuts off nobody."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from tests.e2e.hosted import NAME, hosted_internet, stop, wants_pebble
from tests.e2e.hosted_locally import assert_right, executed
from tests.e2e.local import own_jobs
from tests.support.e2e.hosted_jobs import UNITS, job_files
from tests.support.e2e.key_changes import TEXTS
from tests.support.waiting import wait_until
from tests.tasks.tiny import text_model

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900), wants_pebble]

ONE_DISK = "import tempfile; tempfile._candidate_tempdir_list = lambda: ['.']"


def seen(owner):
    (host,) = owner.client.call("status")["hosts"]
    return [host["state"], *(one["kind"] for one in host["problems"])]


def fill(file):
    """Take every free block of the file system."""
    with suppress(OSError), file.open("ab", buffering=0) as opened:
        while True:
            opened.write(bytes(2**20))


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
def test_a_host_with_a_full_disk_keeps_its_peers_restarts_and_recovers(tmp_path):
    """All members are behind NAT, so no job ends without the host's relay."""
    model, files = job_files(tmp_path)
    with hosted_internet(tmp_path) as net:
        laptop, server = net.machine("laptop"), net.server()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "x", server.home], check=True)
        net.stack.callback(subprocess.run, ["umount", "--lazy", server.home], check=True)
        (server.home / "log").symlink_to(tmp_path / "journal")
        # A small server has no temporary folder on another disk.
        (site := tmp_path / "site").mkdir()
        (site / "sitecustomize.py").write_text(ONE_DISK)
        server.environment["PYTHONPATH"] = f"{site}:{os.environ.get('PYTHONPATH', '')}"
        other, (printed, link) = server.home / "other", net.new_project(laptop)
        node = net.host(server, printed)
        laptop.start("run")

        def volunteer(name):
            (one := net.machine(name)).fleet("join", link, "--agree")
            file = one.folder / "node.toml"
            file.write_text(file.read_text().replace('based_on = "home"', 'based_on = "none"'))
            one.start("run")
            return one

        def health():
            with suppress(OSError):
                status, _, body = laptop.get(NAME, 443, "/health")
                return [status, *json.loads(body)["problems"]]
            return None

        def warns():
            return b"disk is full" in laptop.get(NAME, 443, "/")[2]

        def public():
            return server.client.call("public", publishers=[laptop.client.call("ping")["peer"]])

        def job(name):
            before, out = sum(map(executed, volunteers)), tmp_path / f"{name}.npz"
            options = "--name", name, "--own-cores", "0", "--wait-for-peers", "--output", out
            said = laptop.fleet("submit", model, *files, "--batch", "1", *options).stderr
            assert_right(out, model, files)
            assert sum(map(executed, volunteers)) >= before + UNITS
            return said

        volunteers = [volunteer("ann")]
        wait_until("it is healthy", lambda: health() == [200] and seen(laptop) == ["connected"])
        other.write_bytes(bytes(shutil.disk_usage(server.home).free - 150 * 2**20))
        wait_until("nearly full", lambda: seen(laptop) == ["connected", "disk-low"])
        fill(other)
        volunteers.append(volunteer("bob"))
        for end in (None, signal.SIGKILL, signal.SIGTERM):
            if end:
                node.send_signal(end)
                node.wait()
                fill(other)
                node = server.start("run")
            wait_until("the monitor sees it", lambda: health() == [503, "disk-full"])
            wait_until("all are there", lambda: server.client.call("status")["peers"] == 3)
            wait_until("full", lambda: seen(laptop) == ["connected", "disk-full"])
            assert job(f"after {end}").count(f"warning: The host at https://{NAME} stores no") == 1
            assert (seen(laptop)[0], public()["online"]) == ("connected", 2)
            wait_until("the page says so", warns)
        laptop.fleet("project", "ban", "203.0.113.7")
        for one in volunteers:
            one.client.call("pause")
        laptop.spawn("p2pfleet", "submit", model, *files, "--own-cores", "0", "--detach")
        wait_until("a job is open", lambda: "stores no" in laptop.log().partition("warning:")[2])
        (last,) = (one["id"] for one in own_jobs(laptop.client) if one["state"] == "active")

        def hosted():
            return laptop.client.call("job", job=last)["custody"]["hosted"]

        assert not hosted()
        other.unlink()
        wait_until("it has recovered", lambda: health() == [200] and seen(laptop) == ["connected"])
        wait_until("all jobs count", lambda: len(public()["jobs"]) == 4)
        wait_until("the page is as before", lambda: not warns())
        wait_until("the ban is saved", (server.folder / "owner-bans.json").exists)
        wait_until("it has caught up with the open job", hosted)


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


def test_a_recovery_keeps_figures_and_bans_up_to_a_date(tmp_path):
    with hosted_internet(tmp_path) as net:
        laptop, server, new = net.machine("laptop"), net.server(), net.machine("new")
        key, model = tmp_path / "key", text_model(tmp_path / "model")
        printed, link = net.new_project(laptop, "--recovery-file", str(key))
        node = net.host(server, printed)
        lost = laptop.start("run")
        wait_until("it is connected", lambda: seen(laptop) == ["connected"])

        def shown():
            page = new.get(NAME, 443, "/")[2].decode()
            return set(re.findall(r"\b(\d+) texts", page))

        def banned(machine):
            return [one["block"] for one in machine.client.call("volunteers")["bans"]]

        def work(texts, block, total):
            (laptop.home / "in.txt").write_text("\n".join(texts))
            laptop.fleet("embed", model, "in.txt", "--output", f"{total}.csv")
            laptop.fleet("project", "ban", block)
            wait_until("the host has both", lambda: total in shown() and banned(server) == [block])

        work(TEXTS[:180], "12.0.0.0/24", "180")
        date = datetime.now(UTC).isoformat()
        laptop.fleet("project", "unban", "12.0.0.0/24")  # the thief
        work(TEXTS[180:200], "13.0.0.0/24", "200")
        stop(lost)

        recover = "project", "recover", link, "--recovery-file", key
        assert "--keep-before" in new.fleet(*recover).stderr
        wait_until("nothing is kept", lambda: not shown() and not banned(server))
        new.fleet(*recover, "--keep-before", date)
        wait_until("hers are", lambda: (shown(), banned(server)) == ({"180"}, ["12.0.0.0/24"]))
        new.start("run")
        wait_until("she has her ban", lambda: banned(new) == ["12.0.0.0/24"])
        new.fleet("project", "unban", "12.0.0.0/24")
        stop(node)
        server.start("run")
        wait_until("the page", new.certificate)
        wait_until("it is back", lambda: shown() == {"180"} and seen(new) == ["connected"])
        assert banned(new) == banned(server) == []
