"""``project host`` as root under a real systemd, with pebble on loopback as the authority."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.hosted import NAME, wants_pebble
from tests.packaging.conftest import CHECKOUT
from tests.support.installation import BOOT, LOOK, SYSTEMD

pytestmark = [
    pytest.mark.long,
    pytest.mark.packaging,
    wants_pebble,
    pytest.mark.skipif(not SYSTEMD.exists() or os.geteuid() != 0, reason="wants systemd and root"),
]

# All of this changes only the copy-on-write disk. A service sees neither /tmp nor a home folder.
SCRIPT = """set -ex; exec >/out/script 2>&1; cd /out; export HOME=/root
mkdir /opt/clone /opt/base
mount --bind {checkout} /opt/clone; mount --bind {base} /opt/base
python3=/opt/base/bin/python{version}
find /opt/base/lib -maxdepth 1 -name 'libpython{version}.so*' -exec cp -t /usr/lib {{}} +; ldconfig
$python3 -m venv --without-pip /opt/venv
printf '%s\\n' /opt/clone /opt/clone/{packages} >/opt/venv/lib/python{version}/site-packages/a.pth
fleet="/opt/venv/bin/python -P -m p2pfleet.cli.main"
echo 127.0.0.1 localhost {name} >/etc/hosts
openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out pem -subj /CN=localhost \\
    -addext subjectAltName=DNS:localhost
cat pem >>/etc/ssl/certs/ca-certificates.crt; cp pem /etc/ssl/certs/pebble.pem; openssl rehash
echo '{{"pebble": {{"listenAddress": "127.0.0.1:14000", "certificate": "pem", "privateKey": "key",
    "httpPort": 80, "tlsPort": 443}}}}' >pebble.json
PEBBLE_VA_NOSLEEP=1 pebble -config pebble.json >pebble.log &
echo About >about.md
/opt/venv/bin/python -P -c 'from p2pfleet.node.project.owner import description as d
d.DEFAULT_BITS = 8
from p2pfleet.cli.main import main; main()' project new Voices --about about.md --contact a@b.org \\
    --add-host {name} --data-dir /root/laptop >printed
host() {{
    grep ^p2pfleet-secret printed | $fleet $(sed -n 's/^p2pfleet project/project/p' printed) "$@"
}}
host --acme-directory https://localhost:14000/dir --accept-terms >first
$fleet project host --disk-mb 777 --json >repeated.json
$fleet project update --add-host {name} --data-dir /root/laptop >printed
host --json >replaced.json
$fleet status --json --data-dir /var/lib/p2pfleet >status.json
curl -fsSk https://{name}/project.json >project.json
pid=$(systemctl show p2pfleet -p MainPID --value)
nsenter -t $pid -m -S $(stat -c %u /proc/$pid) touch /var/cache/p2pfleet/engine
echo $(systemctl is-enabled p2pfleet) $(awk '/^Uid/ {{print $2 != 0}}' /proc/$pid/status) >done
"""


def test_root_gets_an_unprivileged_service_with_a_certificate(tmp_path: Path) -> None:
    units, version = tmp_path / "units", "{}.{}".format(*sys.version_info)
    for folder in (units / "p2pfleet.service.d", tmp_path / "state"):
        folder.mkdir(parents=True)
    (tmp_path / "places").write_text("")
    (units / "p2pfleet.service.d" / "log.conf").write_text(
        "[Service]\nStandardOutput=append:/out/log\nStandardError=inherit\n"
    )
    (units / "probe.target").write_text("[Unit]\nWants=look.service\n")
    (units / "look.service").write_text(LOOK)
    packages = Path(sys.prefix).relative_to(CHECKOUT) / f"lib/python{version}/site-packages"
    (units / "look.sh").write_text(
        SCRIPT.format(
            checkout=CHECKOUT, base=sys.base_prefix, version=version, packages=packages, name=NAME
        )
    )
    namespaces = ["--mount", "--pid", "--fork", "--uts", "--ipc", "--net", "--cgroup"]
    subprocess.run(
        ["unshare", *namespaces, "--kill-child", "bash", BOOT, tmp_path],
        check=False, capture_output=True, timeout=900,
    )  # fmt: skip
    out = tmp_path / "out"
    assert (out / "done").exists(), (out / "script").read_text()[-3000:]
    assert (out / "done").read_text() == "enabled 1\n"
    assert "the host renews it" in (out / "first").read_text()
    repeated, replaced, status = (
        json.loads((out / f"{name}.json").read_text())
        for name in ("repeated", "replaced", "status")
    )
    assert repeated["certificate_until_ms"] == replaced["certificate_until_ms"]
    assert repeated["peer"] != replaced["peer"] == status["peer"]
    assert (status["limits"]["disk_mb"], status["sandbox"]["grade"]) == (777, "A")
    assert status["peer"] in (out / "project.json").read_text()
