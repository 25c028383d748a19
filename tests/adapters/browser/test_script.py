"""The script's types, and its pure modules in Node against their counterparts in Python."""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.adapters.browser.site import SCRIPT
from tests.interop import guest
from tests.sandbox.models import bundle

from . import typecheck

pytestmark = pytest.mark.skipif(
    bool(reason := guest.missing(typecheck.PROJECT)), reason=reason or ""
)


def in_node(folder: Path, module: str, function: str, cases: list) -> list:
    """Apply ``function``, which sees the module as ``m``, to each case. Bytes travel as hex."""
    shutil.copytree(SCRIPT, folder, dirs_exist_ok=True)
    (folder / "package.json").write_text('{"type": "module"}')
    (folder / "test.js").write_text(f"""
        import * as m from "./{module}"; import fs from "node:fs";
        const bytes = (hex) => new Uint8Array(Buffer.from(hex, "hex"));
        Object.defineProperty(globalThis, "crypto", {{ value: undefined }});
        const cases = JSON.parse(fs.readFileSync(0));
        console.log(JSON.stringify(await Promise.all(cases.map({function}))));
    """)
    given = json.dumps(cases, default=bytes.hex).encode()
    return json.loads(subprocess.check_output(["node", folder / "test.js"], input=given))


def test_the_types_hold() -> None:
    result = typecheck.check()
    assert (result.returncode, result.stdout) == (0, "")


def test_sha256_without_webcrypto(tmp_path: Path) -> None:
    cases = [np.random.default_rng(size).bytes(size) for size in (*range(130), 70_000)]
    found = in_node(tmp_path, "sha256.js", "(hex) => m.hexDigest(bytes(hex))", cases)
    assert found == [hashlib.sha256(case).hexdigest() for case in cases]


def test_bundles_are_written_canonically(tmp_path: Path) -> None:
    sizes = (0, 127, 128, 255, 256, 65_535, 65_536)
    cases = [
        *(bundle(x=np.ones(size, np.uint8)) for size in sizes),
        *(bundle(**{name: 1.0}) for name in ("a" * 31, "a" * 32, "é" * 128, "\ufeffa")),
        *(bundle(**{f"x{n}": True for n in range(count)}) for count in (0, 15, 16, 300)),
        bundle(x=np.ones((1,) * 16), y=np.ones((0, 2**32))),
    ]
    again = "(hex) => Buffer.from(m.writeBundle(m.readBundle(bytes(hex)))).toString('hex')"
    assert in_node(tmp_path, "bundle.js", again, cases) == [case.hex() for case in cases]


def test_the_gpu_is_compared_as_the_protocol_compares(tmp_path: Path) -> None:
    nan, inf = np.nan, np.inf
    pairs = [
        ([100, 0], [100, 1.4], True), ([100, 0], [100, 1.6], False), ([0], [0.4], True),
        ([nan, inf], [nan, inf], True), ([nan], [1], False), ([1], [nan], False),
        ([inf], [-inf], False), ([inf, 1], [inf, 9], False), ([1], [-1], False),
        ([1, 1], [[1, 1]], False),
    ]  # fmt: skip
    cases = [
        (bundle(y=np.array(one, dtype)), bundle(y=np.array(other, dtype)), same)
        for dtype in ("float16", "float32", "float64")
        for one, other, same in pairs
    ]
    cases += [(bundle(y=[1000]), bundle(y=[other]), other == 1000) for other in (1000, 1001)]
    agree = "([a, b]) => m.agree(bytes(a), bytes(b), [[0.5, 0.01]])"
    assert in_node(tmp_path, "compare.js", agree, cases) == [same for *_, same in cases]
