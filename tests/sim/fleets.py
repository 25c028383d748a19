"""Small fleets for tests, from the shipped assumptions with some values replaced."""

from __future__ import annotations

import tomllib
from typing import Any

import numpy as np

from p2pfleet.resources import resource_path
from p2pfleet.sim.fleet.assumptions import Assumptions, load_fleet, with_values
from p2pfleet.sim.fleet.cars import Cars, draw

PATH = resource_path("testnet", "scenarios", "fleet.toml")


def toml() -> dict[str, Any]:
    """The shipped file as a table that a test may change."""
    return tomllib.loads(PATH.read_text())


def assumed(**values: float) -> Assumptions:
    """Return the shipped assumptions with some values replaced; ``__`` stands for a key's dot."""
    return with_values(
        load_fleet(PATH), {place.replace("__", "."): value for place, value in values.items()}
    )


def crowd(assumptions: Assumptions, count: int, seed: int = 1, region: str = "us") -> Cars:
    """Cars of one region."""
    random = np.random.Generator(np.random.SFC64(seed))
    return draw(assumptions, assumptions.regions[region], count, random)
