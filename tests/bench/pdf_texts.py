"""Compare the reading of PDF texts with pypdfium2: ``python -m tests.bench.pdf_texts FILE...``.

The files' pages are repeated in one file of 1,000 pages, and in one of ten times as many. The sides
run at the same time on one core. Time and memory include a side's start and its children.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

WRITE = """
import itertools, sys, pypdfium2
path, pages, *files = sys.argv[1:]
whole, parts = pypdfium2.PdfDocument.new(), itertools.cycle(files)
while left := int(pages) - len(whole):
    part = pypdfium2.PdfDocument(next(parts))
    whole.import_pages(part, list(range(min(len(part), left))))
whole.save(path)
"""
PLAIN = """
import sys, pypdfium2
for page in pypdfium2.PdfDocument(sys.argv[1]):
    page.get_textpage().get_text_range()
    page.close()
"""
OURS = """
import sys
class WithoutPandas:  # as in the commands; pyarrow would import it
    def find_spec(name, *_):
        if name == "pandas":
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, WithoutPandas)
from p2pfleet.tasks.pages.media import text_medium
from p2pfleet.tasks.sources import read_source
medium = text_medium(sys.argv[1])
files = read_source(sys.argv[1], {"column": None}, [], medium=medium)
for chunk in medium.load(medium.split(files)):
    pass
"""


def measure(file):
    """Return each side's processor seconds, and the MB of its largest process."""
    for child in [subprocess.Popen([sys.executable, "-c", one, file]) for one in (PLAIN, OURS)]:
        _, child.returncode, used = os.wait4(child.pid, 0)
        assert child.returncode == 0
        yield used.ru_utime + used.ru_stime, used.ru_maxrss / 1024


def main():
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    with tempfile.TemporaryDirectory() as folder:
        for pages in (1_000, 10_000):
            file = Path(folder, f"{pages}.pdf")  # a child would inherit this process's peak
            subprocess.run(
                [sys.executable, "-c", WRITE, file, str(pages), *sys.argv[1:]], check=True
            )
            (plain, plain_mb), (ours, our_mb) = measure(file)
            print(f"{pages:,} pages: {ours:.1f} s, {ours / plain:.2f} times pypdfium2's", end="; ")
            print(f"{our_mb:.0f} MB against {plain_mb:.0f} MB")


if __name__ == "__main__":
    main()
