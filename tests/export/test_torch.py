"""The exports from torch, with a torch: it is large, and lives in an environment of its own."""

from __future__ import annotations

import site
import subprocess
import sys
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[2]
ENVIRONMENT = CHECKOUT / ".cache" / "torch"
PACKAGES = ("torch==2.16.0", "onnxscript==0.7.2", "transformers==5.27.1", "peft==0.22.0")


def torch_python() -> Path:
    """The interpreter of an environment with torch, and with whatever this one has; it is made if
    need be, and kept."""
    python = ENVIRONMENT / "bin" / "python"
    ready = ENVIRONMENT / "ready"
    ours = site.getsitepackages()[0]
    made_of = "\n".join((*PACKAGES, ours))
    if not ready.exists() or ready.read_text() != made_of:
        subprocess.run([sys.executable, "-m", "venv", "--clear", ENVIRONMENT], check=True)
        (theirs,) = ENVIRONMENT.glob("lib/python3*/site-packages")
        (theirs / "ours.pth").write_text(f"import site; site.addsitedir({ours!r})\n")
        subprocess.run([python, "-m", "pip", "install", "--quiet", *PACKAGES], check=True)
        ready.write_text(made_of)
    return python


@pytest.mark.long
@pytest.mark.parametrize("file", ["torch_cases.py", "loss_cases.py", "lora_cases.py"])
def test_modules_and_training_steps_are_what_torch_computes(file: str) -> None:
    cases = Path(__file__).with_name(file)
    done = subprocess.run(
        [torch_python(), "-m", "pytest", "-q", "--durations=0", "-p", "no:cacheprovider", cases],
        cwd=CHECKOUT,
        capture_output=True,
        text=True,
        timeout=1200,
        check=False,
    )
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
