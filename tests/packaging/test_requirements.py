"""The pins: complete, hashed, free of hosts, and within what pyproject.toml allows."""

from __future__ import annotations

import ast
import importlib.metadata
import re
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import p2pfleet
from p2pfleet.convert.environment import PEFT_REQUIREMENTS, REQUIREMENTS
from p2pfleet.extras import PACKAGES

CHECKOUT = Path(__file__).parents[2]
PYPROJECT: dict[str, Any] = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())
FILES = ("release", "build", "dev", "peers", "converter", "peft")
PYTHONS = ((CHECKOUT / ".python-version").read_text().strip(),)


@dataclass(frozen=True)
class Pin:
    """One entry of a requirements file: what is pinned, and how many hashes stand below it."""

    requirement: Requirement
    hashes: int

    @property
    def name(self) -> str:
        return canonicalize_name(self.requirement.name)

    @property
    def version(self) -> str:
        (specifier,) = self.requirement.specifier
        assert specifier.operator == "=="
        return specifier.version

    def applies(self, python: str) -> bool:
        return _applies(self.requirement, python)


def _applies(requirement: Requirement, python: str, system: str = sys.platform) -> bool:
    environment = {
        "python_version": python,
        "python_full_version": f"{python}.0",
        "sys_platform": system,
    }
    return requirement.marker is None or requirement.marker.evaluate(environment)


def _file(name: str) -> Path:
    packaged = {"converter": REQUIREMENTS, "peft": PEFT_REQUIREMENTS}
    return packaged.get(name, CHECKOUT / "requirements" / f"{name}.txt")


def _pins(name: str) -> list[Pin]:
    text = _file(name).read_text()
    text = re.sub(r"^\s*#.*\n?", "", text, flags=re.MULTILINE).replace("\\\n", " ")
    pins = []
    for line in filter(None, map(str.strip, text.splitlines())):
        requirement, *hashes = line.split("--hash=")
        assert all(re.fullmatch(r"sha256:[0-9a-f]{64}\s*", item) for item in hashes), line
        pins.append(Pin(Requirement(requirement.strip()), len(hashes)))
    assert pins
    return pins


def _group(name: str) -> list[str]:
    found: list[str] = []
    for item in PYPROJECT["dependency-groups"][name]:
        found += _group(item["include-group"]) if isinstance(item, dict) else [item]
    return found


@pytest.mark.parametrize("name", FILES)
def test_every_pin_is_one_version_with_its_hashes(name: str) -> None:
    for pin in _pins(name):
        assert pin.version, pin
        assert pin.hashes > 0, f"{pin.name} has no hash"
        assert pin.requirement.url is None, f"{pin.name} names an address"


@pytest.mark.parametrize("name", FILES)
def test_no_requirements_file_names_a_host_or_an_index(name: str) -> None:
    text = _file(name).read_text()

    assert "://" not in text
    assert "index" not in text
    assert "find-links" not in text
    assert "trusted-host" not in text


@pytest.mark.parametrize("name", FILES)
def test_every_python_and_system_gets_the_same_version_of_a_package(name: str) -> None:
    names = [pin.name for pin in _pins(name)]

    assert sorted(set(names)) == sorted(names)


@pytest.mark.parametrize("python", PYTHONS)
@pytest.mark.parametrize(
    ("name", "wanted"),
    [
        ("release", PYPROJECT["project"]["dependencies"]),
        ("release", PYPROJECT["project"]["optional-dependencies"]["models"]),
        ("build", _group("build") + PYPROJECT["build-system"]["requires"]),
        ("dev", PYPROJECT["project"]["dependencies"] + _group("dev")),
        ("peers", PYPROJECT["project"]["optional-dependencies"]["peers"]),
        ("release", PYPROJECT["tool"]["uv"]["override-dependencies"]),
    ],
    ids=["release", "models", "build", "dev", "peers", "override"],
)
def test_the_pins_are_what_pyproject_allows(name: str, wanted: list[str], python: str) -> None:
    pins = _pins(name)

    for requirement in map(Requirement, wanted):
        if not any(_applies(requirement, python, system) for system in ("linux", "win32")):
            continue
        system = "linux" if _applies(requirement, python, "linux") else "win32"
        pinned = {p.name: p.version for p in pins if _applies(p.requirement, python, system)}
        version = pinned.get(canonicalize_name(requirement.name))
        assert version is not None, f"{requirement} is not pinned: run `make lock`"
        assert requirement.specifier.contains(version, prereleases=True), (
            f"{requirement.name} is pinned to {version}, not {requirement.specifier}: "
            "run `make lock`"
        )


@pytest.mark.parametrize("name", ["release", "build"])
def test_developers_run_what_a_release_ships(name: str) -> None:
    for python in PYTHONS:
        developed = {pin.name: pin.version for pin in _pins("dev") if pin.applies(python)}
        for pin in _pins(name):
            if pin.applies(python):
                assert developed.get(pin.name) == pin.version, pin.name


def test_people_are_told_to_install_what_the_extras_name() -> None:
    extras = PYPROJECT["project"]["optional-dependencies"]
    for extra, packages in PACKAGES.items():
        names = {Requirement(one).name for one in extras[extra]}
        assert names - {"protobuf"} == set(packages.values())  # onnx installs protobuf


def test_the_override_file_matches_pyproject() -> None:
    lines = (CHECKOUT / "requirements" / "overrides.txt").read_text().splitlines()

    assert [line for line in lines if not line.startswith("#")] == (
        PYPROJECT["tool"]["uv"]["override-dependencies"]
    )


def test_every_imported_package_is_declared() -> None:
    project = PYPROJECT["project"]
    extras = [one for name in PACKAGES for one in project["optional-dependencies"][name]]
    wanted = project["dependencies"] + extras
    declared = {canonicalize_name(Requirement(one).name) for one in wanted}
    imported = set()
    # These run in the converter's environment.
    converting = CHECKOUT.glob("p2pfleet/convert/**/*.py")
    mark = re.compile("(?m)^(import (torch|transformers)|    import exporter)$")
    exporters = {path for path in converting if mark.search(path.read_text())}
    on_gpu = {*CHECKOUT.glob("p2pfleet/sandbox/inside/device/*.py")}  # and these in PyTorch's
    for path in set((CHECKOUT / "p2pfleet").rglob("*.py")) - exporters - on_gpu:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                imported |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and not node.level:
                imported.add(node.module.partition(".")[0])
    providers = dict(importlib.metadata.packages_distributions())
    # pywin32 is not installed here.
    of_pywin32 = re.compile("(py)?win(32|types|error)|pythoncom")
    providers |= {one: ["pywin32"] for one in imported if of_pywin32.match(one)}

    undeclared = {
        module
        for module in imported - sys.stdlib_module_names - {"p2pfleet"}
        if declared.isdisjoint(map(canonicalize_name, providers.get(module, [module])))
    }

    assert "trio" in imported
    assert undeclared == set()


def test_the_package_and_its_metadata_agree_on_the_version() -> None:
    assert PYPROJECT["project"]["version"] == p2pfleet.__version__
