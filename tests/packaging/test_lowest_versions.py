"""The lower bounds in ``pyproject.toml`` can be installed together, and they work."""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
from packaging.requirements import Requirement

from tests.packaging.conftest import CHECKOUT
from tests.support.installation import FOLDERS, MODEL, TEST_TOOLS, TEXTS, run

pytestmark = [pytest.mark.packaging, pytest.mark.long]


def lowest_pins() -> list[str]:
    """Pin each bound itself: a resolver's "lowest" mode would skip one that cannot be installed."""
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    pins = []
    for one in map(Requirement, project["dependencies"] + extras["models"] + extras["sklearn"]):
        (lowest,) = (bound.version for bound in one.specifier if bound.operator in (">=", "=="))
        if one.marker is None or one.marker.evaluate():
            pins.append(f"{one.name}=={lowest}")
    return pins


@pytest.fixture(scope="module")
def oldest(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The scripts of an environment with the lowest dependencies."""
    venv, uv = tmp_path_factory.mktemp("lowest"), (sys.executable, "-m", "uv")
    run(*uv, "venv", "--python", sys.executable, venv)
    wheels = "--only-binary=:all:", "--no-binary=varint", "--no-binary=python-baseconv"
    run(*uv, "pip", "install", "--python", venv, *wheels, wheel, *lowest_pins(), *TEST_TOOLS)
    return venv / "bin"


def test_a_hub_model_gives_the_same_vectors_as_with_the_pinned_versions(
    oldest: Path, tmp_path: Path
) -> None:
    (tmp_path / "texts.csv").write_text("\n".join(["text", *TEXTS]))

    def embed(scripts: Path, name: str) -> np.ndarray:
        words = "embed", MODEL, "texts.csv", "--local", "--normalize"
        env = {key: str(tmp_path / key) for key in FOLDERS}
        run(scripts / "p2pfleet", *words, "--output", f"{name}.parquet", folder=tmp_path, **env)
        table = pq.read_table(tmp_path / f"{name}.parquet").to_pydict()
        assert table["text"] == TEXTS
        return np.array(table["embedding"])

    # The old client comes first, so that it finds the cache empty.
    cat, kitten, rates = vectors = embed(oldest, "old")

    assert vectors.shape == (3, 384)
    assert cat @ kitten > 0.5 > cat @ rates
    np.testing.assert_allclose(vectors, embed(Path(sys.executable).parent, "new"), atol=1e-4)


def test_settings_pictures_and_commands_pass_their_own_tests(oldest: Path, tmp_path: Path) -> None:
    """They use recent features of msgspec, Pillow and click, which embedding texts does not."""
    suites = "tests/config", "tests/tasks/test_deep_pictures.py", "tests/cli/test_commands.py"
    options = "-m", "not long", "-W", "ignore", "--basetemp", tmp_path
    assert " passed" in run(oldest / "python", "-m", "pytest", *options, *suites)
