"""Ctrl-C and Ctrl-Z on the terminal leave a task's helper programs unharmed."""

import os
import signal
import subprocess
import sys
import time

import psutil
import pytest

from p2pfleet.system.processes import run_helper
from p2pfleet.tasks.pages.pdf import PdfReader
from tests.support.jobs.pdf_files import pdf_file

posix = pytest.mark.skipif(sys.platform == "win32", reason="no such signals")
INTERRUPTED = """
import os, signal
from p2pfleet.system.processes import run_helper
signal.signal(signal.SIGINT, lambda *_: None)
print(run_helper(["sh", "-c", f"kill -s INT -- -{os.getpgrp()}; echo whole"], b"", 600).stdout)
"""
SUSPENDED = """
import signal, time, types
from p2pfleet.system.processes import time_limit
with time_limit(types.SimpleNamespace(kill=print), 2) as late:
    signal.raise_signal(signal.SIGSTOP)
    time.sleep(0.1)
print(late.is_set())
"""


def command(program):
    return subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, process_group=0
    )


@posix
def test_ctrl_c_does_not_reach_a_helper():
    assert command(INTERRUPTED).communicate()[0] == b"b'whole\\n'\n"


@posix
def test_a_suspension_does_not_use_up_a_time_limit():
    suspended = command(SUSPENDED)
    os.waitpid(suspended.pid, os.WUNTRACED)
    time.sleep(2.2)
    suspended.send_signal(signal.SIGCONT)
    assert suspended.communicate()[0] == b"False\n"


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
