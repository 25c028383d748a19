"""Prepare the installations, the models and the researcher's data, outside the namespaces."""

from __future__ import annotations

import csv
import os
import random
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import soundfile
from PIL import Image, ImageDraw, ImageFont

from p2pfleet import __version__
from p2pfleet.core.rules.required import RELEASE
from p2pfleet.ui.public.archive import ARCHIVE_FILE
from tests.archives import extract
from tests.compat.conftest import RELEASES
from tests.packaging import wheels
from tests.packaging.releases import release
from tests.sound import recordings
from tests.support.generation.reviews import reviews
from tests.support.jobs.pdf_files import book

ROOT = Path(__file__).parents[2]
CACHE = (ROOT / ".cache" / "rehearsal").resolve()
MODELS = {
    "HuggingFaceTB/SmolLM2-135M-Instruct": ("--precision", "int8"),
    "sentence-transformers/all-MiniLM-L6-v2": (),
    "openai/whisper-tiny": (),
    "dslim/bert-base-NER": (),
    "ibm-granite/granite-docling-258M": ("--precision", "int8", "--pictures"),
}
_MAJOR, _MINOR, _PATCH = RELEASE.match(__version__).group(1, 2, 3)
NEXT_VERSION = f"{_MAJOR}.{_MINOR}.{int(_PATCH) + 1}"
"""The version that she requires. The checkout is the old one."""
PACKAGES = {
    "PIP_NO_INDEX": "1",
    "UV_OFFLINE": "1",
    **dict.fromkeys(("PIP_FIND_LINKS", "UV_FIND_LINKS"), str(wheels.folder())),
}
"""These variables replace the package index, which the namespaces do not reach."""


def install(source: Path, prefix: Path, *options: str, **variables: str) -> Path:
    """Install a checkout as the README says, and return the folder of its programs."""
    command = [sys.executable, source / "install.py", "--prefix", prefix, "--keep-path"]
    subprocess.run([*command, *options], env=os.environ | variables, check=True)
    return prefix / "lib" / "p2pfleet" / "bin"


def install_next(prefix: Path) -> Path:
    """Install the checkout's code as ``NEXT_VERSION``."""
    with tempfile.TemporaryDirectory() as source:
        return install(release(Path(source), NEXT_VERSION, quick=False), prefix, **PACKAGES)


def install_outdated(prefix: Path, page: str) -> Path:
    """Install the checkout with the option by which a page's command makes it the source."""
    return install(ROOT, prefix, "--page", f"{page}/{ARCHIVE_FILE}", **PACKAGES)


def released(version: str) -> Path:
    """Install a release from the git history once, and return the folder of its programs."""
    command = CACHE / version / "bin" / "p2pfleet"
    if not command.exists():
        with tempfile.TemporaryDirectory() as source:
            archive = subprocess.check_output(["git", "archive", RELEASES[version]], cwd=ROOT)
            extract(archive, Path(source))
            install(Path(source), CACHE / version)
    return command.resolve().parent


def models(programs: Path) -> list[Path]:
    """Download and convert the models once, since the namespaces reach no hub."""
    folders = [CACHE / "models" / Path(name).name for name in MODELS]
    for (name, options), folder in zip(MODELS.items(), folders, strict=True):
        if not folder.exists():
            folder.parent.mkdir(parents=True, exist_ok=True)
            command = [programs / "p2pfleet", "convert", f"hf:{name}", folder, "--yes", *options]
            subprocess.run(command, check=True)
    return folders


class Table:
    """Film reviews, put together from real sentences and saved as a spreadsheet saves them.

    ``saved`` has every version of every row that the file has ever held.
    """

    def __init__(self, path: Path, seed: int) -> None:
        self.path, self._random, self._made = path, random.Random(seed), 0
        self.saved: set[tuple[str, ...]] = set()
        self.rows = [self._row() for _ in range(40)]
        self.rows[25] |= {"headline": "", "text": ""}
        self.rows[26] |= {"headline": 'Très "bien",\nnon? 良い {text}'}
        self.rows[27] = self.rows[3] | {"id": self.rows[27]["id"]}

    def _row(self) -> dict[str, str]:
        self._made += 1
        sentences = self._random.sample(reviews(), 8)
        headline = " ".join(sentences[0].split()[:10] + sentences[1].split()[:3])
        return {"id": f"{self._made:05}", "headline": headline, "text": " ".join(sentences)}

    def add(self, count: int) -> None:
        self.rows += [self._row() for _ in range(count)]
        self.saved |= {tuple(row.values()) for row in self.rows}
        with self.path.open("w", encoding="utf-8-sig", newline="") as file:
            writer = csv.DictWriter(file, list(self.rows[0]))
            writer.writeheader()
            writer.writerows(self.rows)

    def edit(self) -> None:
        """Delete ten rows, correct ten, sort all, and add twenty."""
        del self.rows[30:40]
        for row in self.rows[5:15]:
            row |= {"headline": f"not {row['headline']}", "text": f"Corrected: {row['text']}"}
        self.rows.sort(key=lambda row: row["text"][::-1])
        self.add(20)


class Recordings:
    """A folder of real speech in three formats, with one file that is no recording."""

    SECONDS = 9

    def __init__(self, path: Path) -> None:
        self.path, self._made = path, 0
        self._speech, _ = soundfile.read(recordings.long_recording()[0])
        path.mkdir()
        (path / "broken.wav").write_bytes(b"This is no sound.")

    def add(self, count: int) -> None:
        for number in range(self._made, self._made + count):
            start = 2 * number * recordings.RATE
            sound = self._speech[start : start + self.SECONDS * recordings.RATE]
            name = f"call {number:03}.{('wav', 'flac', 'mp3')[number % 3]}"
            soundfile.write(self.path / name, sound, recordings.RATE)
        self._made += count


class Scans:
    """A PDF with a sentence of a review on each page but the last, and a file that is no PDF."""

    def __init__(self, path: Path) -> None:
        self.path, self.sentences = path, []
        path.mkdir()
        (path / "broken.pdf").write_bytes(b"%PDF-1.4 and nothing more")

    def add(self, count: int) -> None:
        self.sentences = [" ".join(one.split()[:12]) for one in reviews()[:count]]
        pages = [Image.new("L", (1024, 1024), 245) for _ in range(count + 1)]
        for page, sentence in zip(pages, self.sentences, strict=False):
            text, font = textwrap.fill(sentence, 40), ImageFont.load_default(44)
            ImageDraw.Draw(page).text((80, 120), text, 30, font, spacing=20)
        first, *more = (page.rotate(0.7, Image.Resampling.BICUBIC, fillcolor=245) for page in pages)
        first.save(self.path / "letters.pdf", save_all=True, append_images=more, resolution=150)


class Papers:
    """A PDF with text, which names one city on each page, and a file that is no PDF."""

    CITIES = ("Lisbon", "Nairobi", "Oslo", "Chicago", "Hanoi", "Lima", "Cairo", "Sydney")

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()
        (path / "broken.pdf").write_bytes(b"%PDF-1.4 and nothing more")
        book(path / "tour.pdf", *(f"The film was first shown in {one}." for one in self.CITIES))
