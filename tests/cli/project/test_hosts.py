"""``--add-host`` and ``project host``. No node runs, and no DNS server or authority is asked."""

from __future__ import annotations

import io
import os
import shlex
import time
import zipfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.cli.project import host as host_command
from p2pfleet.cli.project import servers
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.ids import parse_peer, peer_text
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.wire.messages import SEQUENCE_MAX
from p2pfleet.node.project.description import (
    put_project,
    read_project,
    sign_description,
    sign_project,
)
from p2pfleet.node.project.owner import recovery
from p2pfleet.node.project.owner.host_texts import read_key, read_token
from p2pfleet.node.project.owner.hosts import Server
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.project.web import host_folder
from p2pfleet.node.project.web.project_keeper import moved
from p2pfleet.node.project.web.tls_certificate import LETS_ENCRYPT
from p2pfleet.runtime.crypto.membership import listed
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.service import systemd
from p2pfleet.service.systemd_unit import unit_text
from p2pfleet.ui.public.archive import MARK, Archive
from tests.cli.conftest import document
from tests.support.cli.projects import NEW, quick  # noqa: F401

NAME, OTHER = "voices.example.org", "b.example.org"
PAGE = f"https://{NAME}"
UPDATE = ("project", "update", "--json")
THIEF = Signer(b"t" * 32).peer


@pytest.fixture(autouse=True)
def delivered(monkeypatch, request):
    """The pages of the hosts to which each command would have delivered its change."""
    found = []

    def no_page(_):
        raise usage_error("no page", "")

    monkeypatch.setattr(
        "p2pfleet.cli.project.reach.deliver", lambda *a: found.append([one.page for one in a[4]])
    )
    monkeypatch.setattr(recovery, "fetch_project", no_page)
    monkeypatch.setattr(systemd, "has_systemd", lambda: False)
    monkeypatch.setattr(host_command, "listen", lambda *_: io.BytesIO())
    if "program" not in request.node.name:
        monkeypatch.setattr("p2pfleet.ui.public.archive.own_archive", lambda: Archive(MARK, ""))
    return found


@pytest.fixture
def made(invoke):
    return document(invoke(*NEW, "--add-host", NAME))


def host(server, *options, key=None, folder="server"):
    """Run the printed command of ``server``, or without one a repetition."""
    words = shlex.split(server["command"])[1:] if server else ["project", "host"]
    typed = key if key is not None else server["key"] if server else ""
    return CliRunner().invoke(cli, [*words, *options, "--data-dir", folder, "--json"], input=typed)


def config(folder="server"):
    return load_config(None, data_dir=Path(folder))


def pages(folder):
    return sorted(one.page for one in read_project(folder).hosts)


def test_the_laptop_names_the_host_serves_nothing_and_keeps_no_key(invoke, home):
    result = invoke(*NEW, "--add-host", "Voices.Example.org.")
    made = document(result)
    peer = made["server"]["peer"]
    assert (made["page"], made["hosts"]) == (PAGE, [{"peer": peer, "page": PAGE}])
    assert made["addresses"] == [f"/dns/{NAME}/tcp/4741/p2p/{peer}"]
    laptop = config(home)
    assert fits(laptop.network.terms, parse_peer(peer))
    assert (laptop.page.port, laptop.upnp, laptop.visitors) == (None, False, False)
    assert not [word for word in ("forward", "export", "Warning") if word in result.stderr]
    seed = read_key(made["server"]["key"], parse_peer(peer)).seed
    stored = b"".join(one.read_bytes() for one in home.parent.rglob("*") if one.is_file())
    assert not [one for one in (seed, seed.hex().encode()) if one in stored]
    assert made["server"]["key"].encode() not in stored
    token = read_token(made["server"]["command"].split()[3])
    assert (token.project, peer_text(token.peer)) == (read_project(home), peer)
    assert f"{PAGE} ({peer})" in invoke("project", "show").stdout


def test_the_server_gets_this_program(made, home):
    assert f"scp {home / 'p2pfleet.zip'} root@{NAME}:" in made["server"]["install"][0]
    assert "p2pfleet/install.py" in zipfile.ZipFile(home / "p2pfleet.zip").namelist()


def test_a_host_is_set_up_only_once_the_terms_are_accepted(made):
    refused = host(made["server"])
    assert (refused.exit_code, Path("server").exists()) == (2, False)
    assert "letsencrypt.org/repository" in refused.stderr
    assert "--accept-terms" in refused.stderr
    done = document(host(made["server"], "--accept-terms"))
    assert (done["ports"], done["link"]) == ([80, 443, 4741, 4742], made["link"])
    assert done["next"].startswith("p2pfleet run")
    found = config()
    assert (found.roles, found.slots, found.relay, found.visitors) == (
        ("bootstrap",),
        0,
        "on",
        True,
    )
    assert (found.mdns, found.upnp, found.announce) == (False, False, (f"/dns/{NAME}/tcp/4741",))
    assert (found.page.port, found.page.acme, found.page.url) == (443, LETS_ENCRYPT, PAGE)
    told = CliRunner().invoke(cli, ["privacy", "--data-dir", "server", "--json"])
    assert [one["to"] for one in document(told)["services"]] == [LETS_ENCRYPT]
    assert peer_text(folder_key(Path("server")).peer) == made["server"]["peer"]


@pytest.mark.parametrize(("answer", "code"), [(True, 0), (False, 1)])
def test_a_terminal_is_asked_about_the_terms(made, monkeypatch, answer, code):
    monkeypatch.setattr(host_command, "can_ask", lambda _: True)
    monkeypatch.setattr("click.confirm", lambda *_, **__: answer)
    assert (host(made["server"]).exit_code, Path("server").exists()) == (code, answer)


def test_a_repetition_needs_no_key_and_changes_only_what_is_given(made):
    document(host(made["server"], "--behind-proxy", "--disk-mb", "777", "--page-port", "9000"))
    before = config()
    assert (before.page.listen, before.page.port, before.page.acme) == ("127.0.0.1", 9000, "")
    assert "proxy_pass http://127.0.0.1:9000/" in document(host(made["server"], key=""))["proxy"]
    assert config() == before
    assert not document(host(None, "--no-visitors"))["visitors"]
    assert host(None, "--no-proxy").exit_code == 2  # the terms were never accepted
    document(host(None, "--no-proxy", "--accept-terms"))
    assert (config().page.port, config().disk_mb, config().visitors) == (443, 777, False)


def test_a_wrong_paste_is_named_and_changes_nothing(invoke, made):
    server = made["server"]
    other = document(invoke(*UPDATE, "--add-host", OTHER))["server"]
    command, key = server["command"], server["key"]
    for line, typed, words in (
        (command[:-1], key, "cut off"),
        (command[:200], key, "cut off"),
        (command + "AAAA", key, "cut off"),
        (f"p2pfleet project host {key}", key, "does not belong on a command line"),
        (f"p2pfleet project host {made['link']}", key, "does not start with"),
        ("p2pfleet project host", key, "needs its TOKEN"),
        (command, key[:-3], "cut off"),
        (command, command, "the command's argument"),
        (command, "", "No key"),
        (command, other["key"], "another host"),
    ):
        refused = host({"command": line}, "--behind-proxy", key=typed)
        assert (refused.exit_code, words in refused.stderr) == (2, True), words
        assert key[20:40] not in refused.output
        assert not Path("server").exists()
    wrapped = {"command": f"{command[:99]} {command[99:]}"}
    assert host(wrapped, "--behind-proxy", key=f" {key}\r\n").exit_code == 0


def test_the_command_leaves_the_laptops_folder_alone(made, home):
    before = (home / "identity.key").read_bytes()
    assert "not a host" in host(made["server"], "--behind-proxy", folder=str(home)).stderr
    assert (home / "identity.key").read_bytes() == before
    assert not (home / "identity.next").exists()


@pytest.mark.parametrize(
    ("taken", "remedy"),
    [(80, "--behind-proxy"), (443, "ip_unprivileged_port_start"), (4741, "--add-host-port"),
     (4742, "--bulk-port")],
)  # fmt: skip
def test_a_port_that_cannot_be_opened_is_named_first(made, monkeypatch, taken, remedy):
    def listen(_, __, port, advice):
        if port == taken:
            raise usage_error("taken.", advice)
        return io.BytesIO()

    monkeypatch.setattr(host_command, "listen", listen)
    assert remedy in host(made["server"], "--accept-terms").stderr
    assert not Path("server").exists()


@pytest.mark.parametrize(
    ("server", "words"),
    [("203.0.113.7", "Point a name"), ("10.0.0.1", "Point a name"), ("2001:db8::1", "Point a name"),
     ("myserver", "Point a name"), ("box.local", "Point a name"), ("a.test", "Point a name"),
     ("root@a.org", "not a server's name"), ("*.a.org", "not a server's name"),
     ("", "not a server's name"), ("a.org:4741", "both"), (f"a.org/{'b' * 150}", "limit")],
)  # fmt: skip
def test_a_server_that_cannot_work_is_refused_with_the_remedy(invoke, home, server, words):
    refused = invoke(*NEW, "--add-host", server)
    assert (refused.exit_code, words in refused.stderr, home.exists()) == (2, True, False)


@pytest.mark.parametrize("url", ["https://a.org/voices", "https://a.org:8443", "https://10.0.0.1"])
def test_a_url_with_a_port_or_path_is_for_a_proxy(invoke, url):
    server = document(invoke(*NEW, "--add-host", url, "--no-visitors"))["server"]
    assert server["command"].endswith(" --behind-proxy --no-visitors")
    assert "Give --behind-proxy" in host(server, "--no-proxy", "--accept-terms").stderr
    assert (document(host(server))["page"], config().visitors) == (url, False)


def test_a_closed_projects_host_is_a_member_and_its_swarm_key_is_not_in_the_command(invoke, home):
    server = document(invoke(*NEW, "--add-host", NAME, "--closed"))["server"]
    document(host(server, "--behind-proxy"))
    peer = parse_peer(server["peer"])
    assert config().network.swarm_key == config(home).network.swarm_key
    assert read_token(server["command"].split()[3]).project.network.swarm_key is None
    assert (listed(config().network)[peer].admitted, config().visitors) == (True, False)
    again = document(invoke(*UPDATE, "--add-host", NAME))["server"]
    assert not listed(config(home).network)[peer].admitted
    assert host(again).exit_code == 0


def test_hosts_get_their_own_ports_and_are_removed_together(invoke, home, delivered):
    first = document(invoke(*NEW, "--add-host", NAME, "--add-host-port", 5001))
    assert "/tcp/5001/" in first["addresses"][0]
    document(invoke(*UPDATE, "--add-host", OTHER, "--add-host-port", 5002))
    last = document(invoke(*UPDATE, "--add-host", "c.example.org", "--add-host-port", 5003))
    assert sorted(one.split("/")[4] for one in last["addresses"]) == ["5001", "5002", "5003"]
    assert invoke(*UPDATE, "--remove-host", OTHER, "--remove-host", "c.example.org").exit_code == 0
    assert pages(home) == [PAGE]


def test_hosts_are_added_replaced_and_removed(invoke, home, made, delivered):
    added = invoke(*UPDATE, "--add-host", OTHER)
    assert (document(added)["link"], "The link stays" in added.stderr) == (made["link"], True)
    again = document(invoke(*UPDATE, "--add-host", NAME))
    assert (again["link"], len(again["hosts"]), len(again["addresses"])) == (made["link"], 2, 2)
    assert made["server"]["peer"] not in str(again)
    removed = invoke(*UPDATE, "--remove-host", NAME)
    assert document(removed)["page"] == f"https://{OTHER}"
    assert "The link is now" in removed.stderr
    assert delivered == [[PAGE], [f"https://{OTHER}"], [f"https://{OTHER}", PAGE]]
    last = document(invoke(*UPDATE, "--remove-host", OTHER, "--host", "me.example.org"))
    assert (last["hosts"], last["page"]) == ([], f"http://me.example.org:{config(home).page.port}")
    assert [one.split("/")[2] for one in last["addresses"]] == ["me.example.org"]


def test_removing_an_absent_last_host_reports_what_holds_afterwards(
    invoke, home, made, monkeypatch
):
    def node_that_reaches_nobody(*_):
        known, signer = read_project(home), folder_key(home, existing=True)
        here = (f"/ip4/127.0.0.1/tcp/4999/p2p/{peer_text(signer.peer)}",)
        sign_project(home, known.parameters, signer, time.time_ns() // 10**6, addresses=here)

    monkeypatch.setattr("p2pfleet.cli.project.reach.deliver", servers.deliver)
    monkeypatch.setattr("p2pfleet.local.embedded.supervise", node_that_reaches_nobody)
    removed = invoke(*UPDATE, "--remove-host", NAME, "--page", "http://127.0.0.1:8742")
    assert [one.split("/")[4] for one in document(removed)["addresses"]] == ["4999"]
    assert f"{PAGE} was not reached" in removed.stderr
    assert "only on this machine" in removed.stderr


def test_a_server_takes_its_new_key_and_then_refuses_the_old_command(invoke, made):
    document(host(made["server"], "--behind-proxy"))
    again = document(invoke(*UPDATE, "--add-host", NAME))["server"]
    assert document(host(again))["peer"] == document(host(None))["peer"] == again["peer"]
    assert "removed or replaced" in host(made["server"]).stderr


@pytest.mark.parametrize(
    ("first", "moves"), [(("--host", "192.168.1.5"), True), (("--page", "https://a.org"), False)]
)
def test_the_first_host_takes_over_the_owners_page_but_not_another(invoke, first, moves):
    before = document(invoke(*NEW, "--host", "192.168.1.5", *first))
    after = document(invoke(*UPDATE, "--add-host", NAME))
    assert after["page"] == (PAGE if moves else before["page"])
    assert after["addresses"] == [f"/dns/{NAME}/tcp/4741/p2p/{after['server']['peer']}"]


def test_a_change_that_would_break_a_host_or_have_no_effect_is_refused(invoke, home, made):
    for number in range(3):
        document(invoke(*UPDATE, "--add-host", f"h{number}.example.org"))
    before = read_project(home)
    for options, words in (
        (("--add-host", OTHER), "limit"),
        (("--remove-host", OTHER), "names no host"),
        (("--remove-address", made["addresses"][0]), "--remove-host"),
        (("--publisher", made["server"]["peer"]), "cannot publish"),
        (("--no-visitors",), "p2pfleet project host --no-visitors"),
        (("--visitors",), "p2pfleet project host --visitors"),
        (("--source", "page"), "p2pfleet project host --source"),
    ):
        refused = invoke(*UPDATE, *options)
        assert (refused.exit_code, words in refused.stderr) == (2, True), options
    assert read_project(home) == before


def test_every_other_change_keeps_the_hosts_and_reaches_them(invoke, home, made, delivered):
    document(invoke(*UPDATE, "--add-host", OTHER))
    before = read_project(home)
    many = [f"--address=/dnsaddr/n{number}.org" for number in range(12)]
    for words in (
        ("update", "--name", "Other", *many),
        ("update", "--host", "me.example.org"),
        ("replace-key",),
        ("recover", made["link"], "--recovery-file", made["recovery_file"]),
    ):
        delivered.clear()
        assert invoke("project", *words).exit_code == 0
        after = read_project(home)
        assert (set(after.hosts), after.link) == (set(before.hosts), before.link), words
        assert set(before.addresses) <= set(after.addresses)
        assert [sorted(one) for one in delivered] == [pages(home)]
    assert (set(after.addresses), config(home).page.port) == (set(before.addresses), None)


def steal(home):
    """Sign, as a thief would, a last description with a further host."""
    known, owner = read_project(home), folder_key(home)
    entries = (*known.description.addresses, *Server("https://thief.org", 4741).entries(THIEF))
    fields = {"name": "a", "page": PAGE, "addresses": entries, "sequence": SEQUENCE_MAX}
    stolen = type(known)(known.parameters, sign_description(known.parameters, owner, 1, fields))
    put_project(home, stolen, owner.peer)
    return stolen


def test_a_new_key_drops_a_thiefs_host(invoke, home, made):
    steal(home)
    assert invoke("project", "replace-key").exit_code == 0
    assert pages(home) == [PAGE]


@pytest.mark.parametrize(("flag", "vouched"), [("", ()), ("--keep-host", (OTHER,))])
def test_recovery_elsewhere_keeps_the_links_host_and_the_named_ones(
    invoke, home, made, monkeypatch, flag, vouched
):
    document(invoke(*UPDATE, "--add-host", OTHER))
    stolen = steal(home)
    monkeypatch.setattr(recovery, "fetch_project", lambda _: (stolen, True))
    done = invoke(
        "project", "recover", made["link"], "--recovery-file", made["recovery_file"],
        "--data-dir", "new", *(f"{flag}={one}" for one in vouched),
    )  # fmt: skip
    assert pages(Path("new")) == [f"https://{one}" for one in (*vouched, NAME)]
    assert "https://thief.org is left out" in done.stderr
    assert config("new").page.port is None


def test_a_laptop_with_a_host_does_not_list_its_changing_addresses(home, made):
    here = [f"/ip4/{one}/tcp/4001/p2p/{made['peer']}" for one in ("192.168.1.5", "11.0.0.9")]
    assert moved(read_project(home).description, here, here, set()) == {}


def test_a_project_that_nobody_can_reach_says_so(invoke):
    told = [invoke(*NEW, "--host", "192.168.1.5", "--page", "https://a.org")]
    told.append(invoke("project", "export", "site"))
    join = ("join", "site/project.json", "--profile", "publisher", "--data-dir", "ana")
    told.append(invoke(*join))
    assert ["--add-host NAME" in one.stderr and not one.exit_code for one in told] == [True] * 3
    assert "--add-host NAME\n" in told[0].stderr, "a command to copy ends its line"
    document(invoke(*UPDATE, "--add-host", NAME))
    assert "Warning" not in invoke("project", "export", "site").stderr + invoke(*join).stderr


@pytest.mark.skipif(os.name != "posix", reason="systemd")
def test_only_a_system_unit_that_needs_low_ports_may_bind_them(made):
    def unit(system):
        return unit_text(config(), Path("/usr/bin/python3"), system=system).splitlines()

    document(host(made["server"], "--behind-proxy"))
    assert {"AmbientCapabilities=", "DynamicUser=yes", "CacheDirectory=p2pfleet"} < set(unit(True))
    assert {"MemoryMax=90%", "LimitNOFILE=65536"} < set(unit(True))
    document(host(None, "--no-proxy", "--accept-terms"))
    assert "AmbientCapabilities=CAP_NET_BIND_SERVICE" in unit(True)
    assert not [one for one in unit(False) if "Capabilit" in one]


@pytest.mark.skipif(os.name != "posix", reason="symbolic links")
def test_root_follows_no_link_out_of_the_services_folder(tmp_path, monkeypatch):
    folder, outside, given = tmp_path.resolve() / "server", tmp_path / "outside", []
    for one in (folder / "acme", outside / "packs"):
        one.mkdir(parents=True)
    for link in ("acme/a", "identity-a"):
        (folder / link).symlink_to(outside)
    monkeypatch.setattr(host_folder, "give_to_owner_of", lambda path, _: given.append(path))
    host_folder.hand_over(folder)
    assert given == [folder / "acme"]


@pytest.mark.parametrize(("given", "netloc"), [("11.0.0.1",) * 2, ("2a01:4f8::1", "[2a01:4f8::1]")])
def test_a_public_address_needs_no_proxy(invoke, given, netloc):
    done = invoke(*NEW, "--add-host", given)
    assert "six days" in done.stderr
    assert document(host(document(done)["server"], "--accept-terms"))["proxy"] is None
    assert (config().page.url, config().page.acme) == (f"https://{netloc}", LETS_ENCRYPT)


def test_a_recoverys_date_is_checked_signed_and_outlasts_later_changes(invoke, home, made):
    words = "project", "recover", made["link"], "--recovery-file", made["recovery_file"], "--json"
    before = read_project(home)
    for wrong in ("", "yesterday", "03/04/2026", "2026-02-30", "0001-01-01", "2999-01-01"):
        assert invoke(*words, "--keep-before", wrong).exit_code == 2
    assert read_project(home) == before
    assert "Dropped: the old key's figures" in invoke(*words).stderr
    done = invoke(*words, "--keep-before", "2025-01-02+02:00")
    assert "before 2025-01-01 22:00 UTC" in done.stderr
    assert "days ago" in done.stderr
    assert document(invoke(*UPDATE, "--name", "Other"))
    later = document(invoke("project", "replace-key", "--json"))
    assert document(done)["kept_before_ms"] == later["kept_before_ms"] == 1_735_768_800_000
    assert read_project(home).addresses == before.addresses
