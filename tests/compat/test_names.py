"""The commands, flags, keys, API names and import paths of the last release still exist."""

from __future__ import annotations

import json
import pickle
import re
from pathlib import Path

import pytest

import p2pfleet
from tests.compat import surface
from tests.compat.releases import PREVIOUS

RELEASED = json.loads((Path(__file__).parent / "data" / PREVIOUS / "names.json").read_text())
EARLIER_NAMES = re.compile(r"^p2pfleet kept|--(keep-|remove-)?server(-port)?$|\(patience_s")
"""The release listed these only as earlier names. The changelog names their removal."""
GONE = {"p2pfleet.core.model.needs:known_before_1_7", "p2pfleet.core.rules:shards.keepers"}
"""Only the release's generator of protocol vectors imports these."""


@pytest.mark.parametrize("kind", ["commands", "keys", "api"])
def test_no_released_name_is_missing(kind: str) -> None:
    released = {name for name in RELEASED[kind] if not EARLIER_NAMES.search(name)}
    assert len(released) > 200
    assert sorted(released - set(getattr(surface, kind)())) == []


def test_every_released_import_works() -> None:
    assert len(RELEASED["imports"]) > 200
    assert [
        name for name in RELEASED["imports"] if not (name in GONE or surface.exists(name))
    ] == []


@pytest.mark.parametrize(
    "path",
    [
        "api.generation.Completion",
        "api.terms.UnitFailed",
        "jobs.results.error_bound.ErrorBound",
        "jobs.tasks.sound.recordings.Recording",
    ],
)
def test_a_pickle_of_a_release_finds_the_class_of_its_results(path: str) -> None:
    module, _, name = path.rpartition(".")
    assert pickle.loads(f"cp2pfleet.{module}\n{name}\n.".encode()) is getattr(p2pfleet, name)
