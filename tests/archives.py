"""Unpack the tar archives that tests make or ship."""

import io
import tarfile
from pathlib import Path


def extract(data: bytes, folder: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        archive.extractall(folder)
