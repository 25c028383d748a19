"""The instruction sets that this machine can mask."""

from __future__ import annotations

import platform
import sys

import pytest

from tests.masked_cpus.package import build

# Where the copy can be built; elsewhere the recordings stand for it.
here = pytest.mark.skipif(
    (sys.platform, platform.machine()) != ("linux", "x86_64"),
    reason="imitates x86-64 CPUs on Linux on x86-64 only",
)


@pytest.fixture(scope="module")
def older_cpu(tmp_path_factory):
    folder = tmp_path_factory.mktemp("avx")
    build("avx", folder)
    return folder
