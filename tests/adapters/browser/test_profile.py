"""The place of the browser's profile, and the obstacles of a snap or a service."""

from __future__ import annotations

import errno
import os
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfleet.adapters.browser import current_chromium, run_chromium
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.doctor.gpu import gpu
from p2pfleet.node.tabs import gpu_probe, own_pages
from p2pfleet.ports.tabs import GpuAdapter
from p2pfleet.service.systemd_unit import unit_text
from p2pfleet.system import browsers
from p2pfleet.system.linux import snaps
from tests.sandbox.guarded import guarded
from tests.support.node.devices import loaded
from tests.support.node.own_browser import NativeTab

TELLS_PROFILE = 'for one; do case $one in --user-data-dir=*) echo "$one" >&2;; esac; done'


def program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


@pytest.fixture
def ubuntu(tmp_path, monkeypatch):
    """An ordinary user, and Ubuntu's two ways to its snap beside an ordinary browser."""
    (link := tmp_path / "snap/bin/chromium").parent.mkdir(parents=True)
    link.symlink_to(program(tmp_path / "bin/snap", TELLS_PROFILE))
    program(tmp_path / "bin/chromium-browser", f'exec {link} "$@"')
    program(tmp_path / "bin/google-chrome", TELLS_PROFILE)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("CHROMIUM", str(link))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(snaps, "STATUS", tmp_path / "status")
    monkeypatch.setattr(own_pages, "fetch_engine", dict)
    return tmp_path


@pytest.mark.parametrize("name", ["snap/bin/chromium", "bin/chromium-browser", "bin/google-chrome"])
@guarded()
async def test_node_and_doctor_use_a_folder_that_the_browser_can_write(ubuntu, monkeypatch, name):
    monkeypatch.setenv("CHROMIUM", str(ubuntu / name))
    monkeypatch.setattr("p2pfleet.doctor.gpu.open_executors", lambda *_, **how: nullcontext())
    (data := ubuntu / "home/.local/share/p2pfleet").mkdir(parents=True)
    with pytest.raises(P2pfleetError) as raised:
        async with run_chromium("http://127.0.0.1/", data / "browser"):
            pass
    said = raised.value.message, (await gpu(data))[0].seen
    node, doctor = (Path(one.partition("=")[2].rstrip(".")) for one in said)
    place = data if "google" in name else ubuntu / "home/snap/chromium/common"
    assert (node.parent, doctor.parent, node != doctor) == (place, place, True)
    assert os.listdir(place) == ["browser"] * (place == data)


def test_another_browser_is_preferred_to_a_snap(ubuntu, monkeypatch):
    monkeypatch.delenv("CHROMIUM")
    monkeypatch.setenv("PATH", str(ubuntu / "bin"))
    assert current_chromium().endswith("google-chrome")


def test_only_a_users_service_may_start_a_snap(ubuntu, monkeypatch):
    def restricted(system):
        return "NoNewPrivileges" in unit_text(loaded(ubuntu, ""), Path("/python"), system=system)

    assert (restricted(system=False), restricted(system=True)) == (False, True)
    snaps.STATUS.write_text("Name:\tpython\nNoNewPrivs:\t1\n")
    with pytest.raises(P2pfleetError, match="service install"):
        current_chromium()
    monkeypatch.setenv("CHROMIUM", str(ubuntu / "bin/google-chrome"))
    assert current_chromium()
    assert restricted(system=False)


def test_the_lock_of_a_browser_under_another_host_name_is_removed(ubuntu):
    (lock := ubuntu / "SingletonLock").symlink_to("old-name-4242")
    with browsers.profile(ubuntu):
        assert not lock.is_symlink()


@pytest.mark.parametrize("key", ["gpu", "browser"])
def test_the_system_unit_allows_for_the_browser(tmp_path, key):
    text = unit_text(loaded(tmp_path, f"{key} = true"), Path("/python"), system=True)
    assert ("CacheDirectory" in text, "MemoryDenyWriteExecute" in text) == (True, False)
    assert ("ProtectClock" in text) == ("PrivateDevices=yes" in text) == (key != "gpu")


@pytest.mark.parametrize(("code", "remedy"), [(errno.EPERM, "install"), (errno.EACCES, "group")])
@guarded()
async def test_the_verdict_names_a_device_that_is_closed(tmp_path, monkeypatch, code, remedy):
    with monkeypatch.context() as patch:
        patch.setattr(browsers, "_devices", lambda: [tmp_path / "renderD128"])
        patch.setattr(os, "open", Mock(side_effect=OSError(code, "")))
        found = await gpu_probe.probe(NativeTab(None, GpuAdapter("", software=False)), None)
    assert remedy in found["verdict"].partition("renderD128")[2]
