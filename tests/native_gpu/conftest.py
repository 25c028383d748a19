from __future__ import annotations

import pytest

from tests.native_gpu.environment import PYTHON


@pytest.fixture(autouse=True)
def _needs_pytorch():
    if PYTHON is None:
        pytest.skip("needs PyTorch: python -m tests.fetch pytorch")
