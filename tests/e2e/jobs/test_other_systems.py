"""The API on a Python that lacks what macOS lacks. tests/windows has a real Windows Python."""

from __future__ import annotations

import subprocess
import sys

import numpy as np
import onnxruntime
import pytest

from tests.e2e.local import affine_model, running_testnet
from tests.support.tiers import long_except

pytestmark = pytest.mark.e2e

# Libraries are imported first: on the real system they would choose their own implementation.
PRELUDE = """
import os, signal, socket, sys, time, select
import ctypes.util, subprocess, uuid, numpy, psutil, trio, platformdirs, click, httpx

def remove(module, *prefixes):
    for name in [name for name in vars(module) if name.startswith(prefixes)]:
        delattr(module, name)

def not_linux():
    remove(os, "sched_", "pidfd", "memfd", "MFD_", "posix_fa", "fdatasync", "O_PATH",
           "copy_file_range", "splice", "eventfd", "pipe2", "getrandom", "P_PIDFD", "SCHED_")
    remove(signal, "pidfd")
    remove(time, "CLOCK_BOOTTIME")
    remove(socket, "AF_NETLINK", "SO_PEERCRED", "TCP_KEEPIDLE", "TCP_USER_TIMEOUT", "TCP_CORK",
           "TCP_QUICKACK", "MSG_CMSG_CLOEXEC", "MSG_MORE", "SOCK_CLOEXEC")
"""
MACOS = """
import fcntl, sysconfig, zeroconf
from p2pfleet.adapters.network.lazy_imports import replace_missing_libraries
replace_missing_libraries()
import libp2p
for name in [name for name in sys.modules if name.startswith("p2pfleet")]:
    del sys.modules[name]
sysconfig.get_config_vars()
not_linux()
sys.platform = "darwin"
fcntl.F_FULLFSYNC = 51  # which Linux refuses, like some file systems of a Mac

def no_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir"):
        if str(arguments[0]).startswith(("/proc", "/sys")):
            frame = sys._getframe(1)
            while frame and not frame.f_globals["__name__"].startswith(("p2pfleet", "psutil")):
                frame = frame.f_back
            if frame and frame.f_globals["__name__"].startswith("p2pfleet"):
                raise FileNotFoundError(2, "No such file or directory", arguments[0])

sys.addaudithook(no_proc)
stat = os.stat
os.stat = lambda path, **how: no_proc("open", [path]) or stat(path, **how)
from p2pfleet import Client
with Client(network=sys.argv[1], data_dir="data") if sys.argv[1:] else Client.local(1) as client:
    rows = [{"x": numpy.full((1, 16), n / 8, "float32")} for n in range(3)]
    for output in client.map("model.onnx", rows, quorum=1):
        print(output.result()["y"].tobytes().hex())
"""


def python(code, folder, *arguments):
    done = subprocess.run(
        [sys.executable, "-c", PRELUDE + code, *arguments],
        cwd=folder, capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize("local", long_except([False, True], True))
def test_publishing_needs_no_linux_call(tmp_path, local):
    session = onnxruntime.InferenceSession(affine_model(tmp_path / "model.onnx"))
    if local:  # it tracks its nodes without /proc and pidfds; they themselves run as on Linux
        outputs = python(MACOS, tmp_path)
    else:
        with running_testnet(tmp_path / "net", nodes=1) as net:
            outputs = python(MACOS, tmp_path, net.network)
    rows = [{"x": np.full((1, 16), n / 8, "float32")} for n in range(3)]
    assert outputs == [session.run(["y"], row)[0].tobytes().hex() for row in rows]
