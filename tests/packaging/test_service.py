"""The systemd units as their user runs them: a real systemd starts each, and the node in it says
how well its sandbox holds. Hardening that costs the sandbox its grade is not worth it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.service.systemd_unit import unit_text
from p2pfleet.testnet.netns import obstacle
from tests.adapters.browser.real_tab import ENGINE, needs_tabs
from tests.packaging.conftest import CHECKOUT
from tests.support.installation import BOOT, LOOK, SYSTEMD
from tests.support.node.devices import loaded

PROFILES = ("vehicle", "volunteer", "publisher", "bootstrap")

pytestmark = [
    pytest.mark.long,
    pytest.mark.packaging,
    pytest.mark.skipif(not SYSTEMD.exists(), reason="wants Debian's package systemd"),
]

# The unit runs p2pfleet from /opt; here it is this checkout, which may lie where no service looks.
DROP_IN = """[Service]
ProtectHome=tmpfs
BindReadOnlyPaths={places}
Environment=PYTHONDONTWRITEBYTECODE=1 PYTHONPATH={checkout}
ExecStart=
ExecStart={command} run
StandardOutput=append:/out/log
StandardError=inherit
{more}
"""
TARGET = "[Unit]\nWants=p2pfleet.service look.service\n"
SCRIPT = """for second in $(seq 40); do
    {command} status --json --data-dir /var/lib/p2pfleet >/out/status.json &&
        ! grep -q "not been tested yet" /out/status.json && break
    sleep 4
done
stat -c '%U %a' /var/lib/p2pfleet/ /var/lib/p2pfleet/identity.key >/out/owners
systemctl stop p2pfleet
systemctl show p2pfleet -p Result -p NRestarts >/out/result
"""


def _within(place: Path) -> bool:
    """Whether a service sees it anyway."""
    return place.is_relative_to(CHECKOUT) or place.is_relative_to("/usr")


def boot(folder: Path, profile: str, more: str = "", gpu_unit: str = "") -> dict[str, Any]:
    """What the node says of itself that the unit of ``profile`` starts, ``more`` lines in it.

    A ``gpu_unit`` replaces the profile's, and turns the GPU on.
    """
    command = f"{sys.executable} -P -m p2pfleet.cli.main"
    units = folder / "units"
    (units / "p2pfleet.service.d").mkdir(parents=True)
    shutil.copy(CHECKOUT / "nodes" / profile / "p2pfleet.service", units)
    seen = [CHECKOUT, *(p for p in (Path(sys.prefix), Path(sys.base_prefix)) if not _within(p))]
    (folder / "places").write_text("".join(f"{place}\n" for place in seen))
    places = " ".join(f"/places{place}:{place}" for place in seen)
    (units / "p2pfleet.service.d" / "here.conf").write_text(
        DROP_IN.format(places=places, checkout=CHECKOUT, command=command, more=more)
    )
    (units / "probe.target").write_text(TARGET)
    (units / "look.service").write_text(LOOK)
    (units / "look.sh").write_text(SCRIPT.format(command=command))
    save_network(folder / "n.toml", NetworkFile(NetworkParameters("served", testnet=True)))
    # Set up by root and before the service exists, as in docs/reference/install.md.
    subprocess.run(
        [*command.split(), "init", "--profile", profile, "--network", folder / "n.toml",
         "--data-dir", folder / "state" / "p2pfleet"],
        check=True, capture_output=True, timeout=60,
    )  # fmt: skip
    if gpu_unit:
        (units / "p2pfleet.service").write_text(gpu_unit)
        file = folder / "state/p2pfleet/node.toml"
        file.write_text('gpu = true\nnetwork = "network.toml"\n[energy]\nbased_on = "none"\n')
    namespaces = ["--mount", "--pid", "--fork", "--uts", "--ipc", "--net", "--cgroup"]
    done = subprocess.run(
        ["unshare", *namespaces, "--kill-child", "bash", BOOT, folder],
        check=False, capture_output=True, text=True, timeout=900,
    )  # fmt: skip
    out = folder / "out"
    assert (out / "result").exists(), f"systemd failed: {done.returncode} {done.stderr[-1000:]}"
    assert (out / "status.json").read_text(), f"the node failed:\n{(out / 'log').read_text()}"
    found: dict[str, Any] = json.loads((out / "status.json").read_text())
    return found


@pytest.mark.parametrize("profile", PROFILES)
def test_a_unit_has_no_mistake(profile: str, tmp_path: Path) -> None:
    text = (CHECKOUT / "nodes" / profile / "p2pfleet.service").read_text()
    unit = tmp_path / "p2pfleet.service"
    unit.write_text(text.replace("/opt/p2pfleet/bin/p2pfleet", "/bin/true"))
    done = subprocess.run(
        ["systemd-analyze", "verify", unit], check=False, capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


@pytest.mark.skipif(bool(obstacle()) or os.geteuid() != 0, reason=obstacle() or "wants root")
@pytest.mark.parametrize("profile", PROFILES)
def test_started_at_boot_as_its_own_user_the_sandbox_has_grade_a(
    profile: str, tmp_path: Path
) -> None:
    status = boot(tmp_path, profile)
    assert status["sandbox"]["grade"] == "A", status["sandbox"]
    out = tmp_path / "out"
    assert (out / "owners").read_text() == "p2pfleet 700\np2pfleet 600\n"
    assert (out / "result").read_text().split() == ["Result=success", "NRestarts=0"]


@pytest.mark.skipif(bool(obstacle()) or os.geteuid() != 0, reason=obstacle() or "wants root")
def test_a_unit_that_denies_namespaces_costs_the_grade(tmp_path: Path) -> None:
    assert boot(tmp_path, "volunteer", "RestrictNamespaces=yes")["sandbox"]["grade"] == "B"


@pytest.mark.skipif(bool(obstacle()) or os.geteuid() != 0, reason=obstacle() or "wants root")
@pytest.mark.parametrize("release", ["current", "0.5.0"])
def test_the_hardened_unit_starts_the_browser_for_the_gpu(tmp_path: Path, release: str) -> None:
    needs_tabs()
    unit = unit_text(loaded(tmp_path, "gpu = true"), Path(sys.executable), system=True)
    unit, place = unit.replace(str(tmp_path), "/var/lib/p2pfleet"), "%C/p2pfleet/browser"
    if release == "0.5.0":
        cache = "Environment=XDG_CACHE_HOME=%C\nCacheDirectory=p2pfleet"
        unit, place = unit.replace(cache, "ProtectClock=yes"), "%S/p2pfleet/engine"
    # The machine reaches no registry, and its small disk is a test for the browser too.
    shutil.copytree(ENGINE, tmp_path / "state" / "engine")
    more = f"""ExecStartPre=+chmod -R a+rX %S/engine
ExecStartPre=cp -r %S/engine {place}"""
    status = boot(tmp_path, "volunteer", more, unit)
    found = status["devices"]["gpu"]
    assert (status["sandbox"]["grade"], found["problem"]) == ("A", None)
    assert "software adapter" in found["probe"]["verdict"]
