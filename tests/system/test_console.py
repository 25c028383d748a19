"""Arguments, quoting, encodings and signals, as Windows needs them."""

from __future__ import annotations

import io
import os
import signal
import sys
import time
from pathlib import Path

import pytest

from p2pfleet.system import console, signals


@pytest.mark.parametrize(
    ("word", "quoted"),
    [
        (r"C:\Users\ada\data", r"C:\Users\ada\data"),
        (r"C:\My Data\R&D, Zoë's", '"C:\\My Data\\R&D, Zoë\'s"'),
        (r"C:\$Recycle's", r"'C:\$Recycle''s'"),
        ("C:\\My Data\\", "'C:\\My Data\\'"),
        ("%PATH%", "'%PATH%'"),
        ("", '""'),
    ],
)
def test_a_word_stays_one_literal_argument_on_windows(word, quoted):
    assert console.quote_for_windows(word) == quoted


def test_wildcards_are_expanded_only_where_files_match(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("b.npz", "a.npz", "[x] 1.npy"):
        Path(name).touch()
    words = ["*.npz", "[x] ?.npy", "why?", "%PATH%", "~x", "~/a"]
    home = os.path.expanduser("~/a")
    assert console.expanded(words) == ["a.npz", "b.npz", "[x] 1.npy", "why?", "%PATH%", "~x", home]


def test_output_in_a_code_page_escapes_what_it_lacks(monkeypatch):
    output = io.TextIOWrapper(io.BytesIO(), "cp1252")
    monkeypatch.setattr(sys, "stdout", output)
    console.escape_unprintable_output()
    print("Zoë 日", end="", flush=True)
    assert output.buffer.getvalue() == b"Zo\xeb \\u65e5"


def test_the_alarm_repeats_until_it_is_cancelled():
    rang = []
    before = signal.signal(signals.ALARM, lambda *_: rang.append(1))
    try:
        signals.set_alarm(0.01, 0.01)
        while len(rang) < 2:
            time.sleep(0.01)
    finally:
        signals.set_alarm(0, 0)
        time.sleep(0.05)  # for one that is under way
        signal.signal(signals.ALARM, before)
    assert len(rang) >= 2
