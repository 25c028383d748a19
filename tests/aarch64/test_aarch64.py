"""The sandbox and a whole job on an emulated Raspberry Pi 4 processor, with a real arm64 kernel."""

from __future__ import annotations

import json
import shutil

import numpy as np
import onnxruntime
import pytest

from p2pfleet.resources import resource_path
from tests.aarch64.image import QEMU, boot

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not (shutil.which(QEMU) and shutil.which("apt-get")),
        reason="needs Debian and its package qemu-system-arm",
    ),
]

DIGITS = """
uname -m >/out/machine
as_pi 'p2pfleet doctor --json >/out/doctor.json'
as_pi '
p2pfleet network create net.toml --name arm --testnet --data-dir publisher
p2pfleet init --network net.toml --agree --data-dir node
sed -i "s/^based_on = .*/based_on = \\"none\\"/" node/node.toml
p2pfleet run --data-dir node --listen /ip4/127.0.0.1/tcp/4741 >run.log 2>&1 &
for _ in $(seq 120); do grep -q ^status: run.log && break; sleep 1; done
address=$(sed -n "s/^listening on //p" run.log | head -1)
p2pfleet network add-bootstrap net.toml $address --data-dir publisher
job=/project/testnet/jobs/digits
timeout 240 p2pfleet submit $job/digits.onnx $job/digits.npz --split 0:50 --quorum 1 --exact \
    --network net.toml --data-dir publisher --output /out/labels.npz </dev/null 2>&1 | cat
p2pfleet status --data-dir node --json >/out/status.json
kill $!; wait; cat run.log'
"""

LIMITED = """
echo '+cpu +memory' >/sys/fs/cgroup/cgroup.subtree_control
mkdir /sys/fs/cgroup/box; echo 900M >/sys/fs/cgroup/box/memory.max
echo $$ >/sys/fs/cgroup/box/cgroup.procs
echo 0 >/proc/sys/user/max_user_namespaces
as_pi 'p2pfleet doctor --json >/out/container.json'
"""
RASPBERRY_PI_OS = """
as_pi 'p2pfleet doctor --json >/out/doctor.json'
echo 0 >/proc/sys/user/max_user_namespaces
as_pi 'p2pfleet doctor --json >/out/container.json'
"""


def doctor_said(file):
    """Return whether the machine is fit, its sandbox grade, and the findings by check."""
    found = json.loads(file.read_text())
    return found["fit"], found["sandbox"]["grade"], {one["check"]: one for one in found["checks"]}


def test_without_landlock_the_grade_is_a_but_c_in_a_container(tmp_path):
    boot(RASPBERRY_PI_OS, tmp_path, "lsm=capability cgroup_disable=memory")
    fit, grade, checks = doctor_said(tmp_path / "doctor.json")
    assert (fit, grade) == (True, "A")
    assert "no Landlock" in checks["sandbox"]["seen"]
    assert "cgroup_enable=memory" in checks["memory"]["advice"]
    assert doctor_said(tmp_path / "container.json")[:2] == (False, "C")


def test_doctor_gives_grade_a_and_the_digits_job_has_the_result_of_this_machine(tmp_path):
    boot(DIGITS + LIMITED, tmp_path)
    assert (tmp_path / "machine").read_text() == "aarch64\n"
    assert doctor_said(tmp_path / "doctor.json")[:2] == (True, "A")
    fit, grade, checks = doctor_said(tmp_path / "container.json")
    assert (fit, grade) == (True, "B")
    assert checks["memory"]["seen"].startswith("900 MiB;")
    status = json.loads((tmp_path / "status.json").read_text())
    assert status["sandbox"]["grade"] == "A"
    job = resource_path("testnet", "jobs", "digits")
    session = onnxruntime.InferenceSession(job / "digits.onnx")
    (expected,) = session.run(None, dict(np.load(job / "digits.npz")))
    labels = np.load(tmp_path / "labels.npz")["label"]
    assert labels.tolist() == expected.tolist()
    assert (labels == np.load(job / "labels.npy")).sum() == 1791
