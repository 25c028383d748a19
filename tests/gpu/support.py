"""Models, nodes and changed scripts for tests on Chromium's software adapter."""

from __future__ import annotations

import contextlib
import csv
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

import onnx
import psutil

from p2pfleet.adapters.browser.site import SCRIPT
from p2pfleet.convert import quantiser
from p2pfleet.node.tabs.gpu_probe import SOFTWARE_VARIABLE
from tests.adapters.browser.real_tab import CACHE, needs_tabs
from tests.e2e import small_network as small
from tests.e2e.local import COMMAND, p2pfleet
from tests.generation import tiny
from tests.support.waiting import wait_until

FAULTY_ATTENTION = {"device.js": ("/subgroup/", "/nothing/")}
VERBOSE = {"worker.js": ("logSeverityLevel: 3", "logSeverityLevel: 0")}


def int4(folder, **how):
    """Write the tiny decoder as the converter would at int4, and return its file."""
    model = onnx.load_from_string(tiny.decoder("genai", **how))
    quantiser.write_model(model, {}, quantiser.Rounding("int4"), folder)
    return folder / "model.onnx"


def changed_script(folder, changes):
    """Return a copy of the script's folder, in which texts are replaced."""
    copy = shutil.copytree(SCRIPT, folder / "script")
    for name, (old, new) in changes.items():
        source = (copy / name).read_text(encoding="utf-8")
        assert old in source
        (copy / name).write_text(source.replace(old, new), encoding="utf-8")
    return copy


def volunteer(net, system="windows", script=SCRIPT, forced=True, **keys):
    """Start ``volunteer.py`` with one slot."""
    needs_tabs()
    ordinary = small._node
    variables = f"PYTHONPATH={CACHE.parent}", f"XDG_CACHE_HOME={CACHE}"
    variables += (f"{SOFTWARE_VARIABLE}={forced:d}",)
    program = ["env", *variables, sys.executable, "-m", "tests.gpu.volunteer", system, str(script)]

    def node(*arguments, **more):
        process = ordinary(*arguments, **more)
        process._arguments = [*program, *process._arguments[len(COMMAND) :]]
        return process

    with patch.object(small, "_node", node):
        return net.volunteer(**{"slots": 1, **keys})


def in_background(net, folder, *command):
    """Start a task that writes ``out.csv``; return its job, and the future of the command."""

    def jobs():
        return {one["id"] for one in net.owner.client.call("jobs")}

    command += "--data-dir", net.owner.data_dir, "--wait-for-peers", "--output", "out.csv"
    before, pool = jobs(), ThreadPoolExecutor(1)
    done = pool.submit(p2pfleet, *command, cwd=folder, timeout_s=7200, fresh=True)
    pool.shutdown(wait=False)
    wait_until("the job is published", lambda: jobs() - before or done.done(), 900)
    assert jobs() - before, done.result().stderr
    return (jobs() - before).pop(), done


def browser_of(one):
    devices = one.status()["devices"]
    return devices["browser"] or devices["gpu"]


def gpu_processes(parent):
    found = []
    for one in parent.children(recursive=True):
        with contextlib.suppress(psutil.Error):
            found += [one] * ("--type=gpu-process" in " ".join(one.cmdline()))
    return found


def rows_of(path):
    return list(csv.DictReader(Path(path).read_text().splitlines()))
