"""The picture and the profile say what was measured."""

from __future__ import annotations

from xml.etree import ElementTree

from parts import TINY_RATE
from picture import BAR, picture
from profiles import AREAS, LOOP, tally
from rows import Row, Series


def test_bars_are_as_long_as_the_medians() -> None:
    peers = (Series("NATS", (500.0,)), Series("no peer", (9e9,)))
    row = Row(TINY_RATE, (50.0, 100.0, 400.0), peers=peers)
    _, *bars = ElementTree.fromstring(picture([row, Row("other", (1.0,))])).findall("{*}rect")
    assert [int(bar.attrib["width"]) for bar in bars] == [BAR // 5, BAR]


def test_a_sample_counts_once_for_its_area_and_for_our_innermost_function() -> None:
    areas, functions = tally(
        "run (/p2pfleet/runtime/driver.py:1);"
        "apply (/p2pfleet/core/state/job/intake.py:2);f (/x.py:3) 5\n"
        "main (/p2pfleet/cli/main.py:1);run (/site-packages/trio/_run.py:2) 3\n"
    )
    assert areas == {AREAS["p2pfleet/core/state/"]: 5, LOOP: 3}
    assert functions == {"`core/state/job/intake.py` `apply`": 5}
