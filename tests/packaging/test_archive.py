"""The archive that a project's page carries, made from an installation without a clone."""

from __future__ import annotations

import zipfile
from pathlib import Path

import pytest

from p2pfleet.ui.public.archive import own_archive, pack
from tests.support.browser.public_page import names

pytestmark = pytest.mark.packaging


def test_the_wheel_has_all_that_the_archive_needs(wheel: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(wheel) as built:
        built.extractall(tmp_path)
    packed = names(pack(tmp_path / "p2pfleet").content)
    assert {"install.py", "requirements/release.txt"} <= names(own_archive().content) <= packed
