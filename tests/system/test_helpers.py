"""Ctrl-C and Ctrl-Z on the terminal leave a task's helper programs unharmed."""

import os
import signal
import subprocess
import sys
import time

import psutil
import pytest

from p2pfleet.system.helpers import run_helper
from p2pfleet.tasks.pages.pdf import PdfReader
from tests.support.jobs.pdf_files import pdf_file

posix = pytest.mark.skipif(sys.platform == "win32", reason="no such signals")
COMMAND = """
import signal
from p2pfleet.system.helpers import run_helper
signal.signal(signal.SIGINT, lambda *_: None)
print(run_helper(["sh", "-c", "echo >started; cat gate"], b"", 2).stdout.decode())
"""


@posix
@pytest.mark.parametrize(("key", "pause_s"), [("SIGINT", 0), ("SIGSTOP", 2.5)])
def test_a_helper_outlasts_the_key(tmp_path, key, pause_s):
    for name in ("started", "gate"):
        os.mkfifo(tmp_path / name)
    how = {"cwd": tmp_path, "stdout": subprocess.PIPE, "process_group": 0}
    with subprocess.Popen([sys.executable, "-c", COMMAND], **how) as command:
        (tmp_path / "started").read_text()
        with (tmp_path / "gate").open("w") as gate:
            os.killpg(command.pid, signal.Signals[key])
            time.sleep(pause_s)
            os.killpg(command.pid, signal.SIGCONT)
            time.sleep(0.2)  # a limit that counted the pause strikes now
            gate.write("whole")
        assert command.stdout.read() == b"whole\n"


def test_a_helper_that_hangs_is_ended():
    with pytest.raises(subprocess.TimeoutExpired):
        run_helper([sys.executable, "-c", "import time; time.sleep(600)"], b"", 0.1)


@posix
def test_the_pdf_reader_is_out_of_the_terminals_reach(tmp_path):
    reader, before = PdfReader(), psutil.Process().children()
    reader.count(pdf_file(tmp_path / "a.pdf", ""))
    (child,) = set(psutil.Process().children()).difference(before)
    group = os.getpgid(child.pid)
    reader.close()
    assert group != os.getpgrp()
