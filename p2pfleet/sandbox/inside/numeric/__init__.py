"""Compute this machine's numeric class: a hash of its outputs for a fixed probe suite.

onnxruntime picks different kernels on different CPUs (AVX2, AVX-512, VNNI, fused multiply-add, ARM)
and math libraries vary, so results can differ in the last digits. Machines of one class are
*expected* to produce identical bytes. This is no proof: a few hundred outputs cannot reach every
kernel, and a node can claim any class. Machines of different classes may still agree on a job.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

from ..model import UNSIGNED_ENTRIES, open_session
from ..onnx_writer import Array
from .models import probes

SUITE = b"p2pfleet-numeric-1"
"""The name of the suite, hashed first: classes of different suites never look alike."""

_MACHINE = os.uname().machine if hasattr(os, "uname") else sys.version
ARM = bool(re.search("arm64|aarch64", _MACHINE, re.I))
WITHOUT_KLEIDIAI = b" without KleidiAI"
"""Hashed next on ARM. KleidiAI changes the results of 4-bit models even on processors where it
changes none of the suite, so a class that was stored with it must differ."""

OpenSession = Callable[[bytes], Any]
_OPEN: OpenSession = partial(open_session, entries=UNSIGNED_ENTRIES)
"""The suite runs as in every release, so that an upgrade keeps a machine's class."""


def numeric_class(open_session: OpenSession = _OPEN) -> bytes:
    """SHA-256 over name, dtype, shape and little-endian bytes of every output of the suite.

    The same in every run and process of one machine with one version of onnxruntime. All NaNs count
    as one, since their sign and payload differ between CPUs and mean nothing. Takes one session
    after the other, some tenths of a second and a few megabytes; whatever onnxruntime raises
    comes through, so that a suite that did not run never looks like a class.
    """
    digest = hashlib.sha256(SUITE + WITHOUT_KLEIDIAI if ARM else SUITE)
    for name, value in probe_results(open_session):
        array = np.asarray(value, order="C")
        digest.update(f"\n{name} {array.dtype.name} {list(array.shape)}\n".encode())
        digest.update(_canonical(array))
    return digest.digest()


def probe_results(open_session: OpenSession = _OPEN) -> Iterator[tuple[str, Array]]:
    """Every output of the suite in its order, named ``probe/output``."""
    for probe in probes():
        session = open_session(probe.model)
        names = [output.name for output in session.get_outputs()]
        values = session.run(names, probe.feeds)
        del session
        for name, value in zip(names, values, strict=True):
            yield f"{probe.name}/{name}", value


def _canonical(array: Array) -> bytes:
    """The elements in C order, little-endian, every NaN written as the same one."""
    if array.dtype.kind == "f":
        array = np.where(np.isnan(array), np.array(np.nan, array.dtype), array)
    return array.astype(array.dtype.newbyteorder("<"), copy=False).tobytes()
