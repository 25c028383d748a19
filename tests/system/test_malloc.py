"""A node returns the memory of freed batches to the system."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import psutil
from p2pfleet.system.processes import tune_malloc

tune_malloc()
bytearray(30 * 2**20)  # by default, freeing this moves smaller blocks into the arena
before = psutil.Process().memory_info().rss
blocks = [b"x" * size for _ in range(10) for size in (10 * 2**20, 2**20)]
del blocks[::2]
print((psutil.Process().memory_info().rss - before) // 2**20)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's malloc is configured")
def test_large_blocks_between_live_ones_are_returned():
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM])) < 30
