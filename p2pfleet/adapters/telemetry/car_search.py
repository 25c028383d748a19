"""Find the cars that a product publishes on a broker.

Only set-up uses wildcards. Each stands for one level of a car's name, and every filter ends in a
fixed topic that tells no place, so a search cannot receive a location.
"""

import itertools
import re
from typing import Final, NamedTuple

import msgspec

from p2pfleet.adapters.telemetry import payloads
from p2pfleet.adapters.telemetry.broker import Search

NAME_CHARS: Final = 40
_AS_PATTERN: Final = str.maketrans({"{": "(", "}": ")", "+": "[^/]+", "*": "[^/]*"})


class Product(NamedTuple):
    """A profile as its owner knows it.

    Attributes:
        car_is: What identifies a car, as a phrase for people.
        bases: The filters for the base topic, the default first.
        cars: The filters for a car below the base. The level ``*`` may be empty.
        signs: Topics below the car that show that it exists.
        named_by: The one of those that holds the owner's name for the car.
        is_charger: It reports on the charger, so it can be used beside a source for the car itself.
    """

    name: str
    car_is: str
    bases: tuple[str, ...]
    cars: tuple[str, ...]
    signs: tuple[str, ...]
    named_by: str = ""
    is_charger: bool = False


PRODUCTS: Final = {
    "teslamate": Product(
        "TeslaMate", "the car's number in TeslaMate, such as 1", ("teslamate", "teslamate/+"),
        ("cars/{+}",), ("/state", "/healthy", "/display_name"), "/display_name",
    ),
    "fleet-telemetry": Product(
        "Tesla Fleet Telemetry", "the car's VIN", ("telemetry",), ("{+}",),
        ("/v/Soc", "/connectivity"),
    ),
    "ovms": Product(
        "OVMS", "the broker's user and the vehicle's id, such as joe/EV1", ("ovms",),
        ("{*/+}", "{+}"), ("/metric/v/b/soc", "/metric/s/v3/connected"),
    ),
    "evcc": Product(
        "evcc", "the number of the loadpoint, such as 1", ("evcc",), ("loadpoints/{+}",),
        ("/connected", "/title"), "/title", is_charger=True,
    ),
    "openevse": Product(
        "OpenEVSE", "the end of the charger's announcement topic, such as 7a1b", ("openevse",),
        ("announce/{+}",), ("",), is_charger=True,
    ),
}  # fmt: skip


class Car(msgspec.Struct, frozen=True, order=True):
    """A car on a broker. ``base`` is empty if it is the product's default."""

    base: str
    car: str


class CarSearch:
    """Collects in ``found`` each car of a profile with its name, which may be empty.

    Args:
        base: The only base topic to look below, if the owner gave one.
    """

    def __init__(self, profile: str, base: str) -> None:
        self._product = product = PRODUCTS[profile]
        self._base = base
        self.found: dict[Car, str] = {}
        # OpenEVSE announces itself at one place, whatever its base topic.
        self._bases = (base,) if base and profile != "openevse" else product.bases

    @property
    def search(self) -> Search:
        """The subscriptions for a :class:`BrokerLink`."""
        cars = [re.sub("[{}]", "", one).replace("*", "+") for one in self._product.cars]
        levels = itertools.product(self._bases, cars, self._product.signs)
        filters = (f"{base}/{car}{sign}" for base, car, sign in levels)
        return Search(tuple(filters), self._hear)

    def _hear(self, topic: str, payload: bytes) -> None:
        product = self._product
        car = "|".join(product.cars).translate(_AS_PATTERN)
        bases = "|".join(re.escape(base).replace(r"\+", "[^/]+") for base in self._bases)
        match = re.fullmatch(f"({bases})/(?:{car})({'|'.join(product.signs)})", topic)
        if match is None or not topic.isprintable():
            return
        base, name, sign = (one for one in match.groups() if one is not None)
        found = Car(self._base if base == product.bases[0] else base, name)
        self.found.setdefault(found, "")
        if product.named_by and sign == product.named_by:
            self.found[found] = (payloads.scalar(payload) or "")[:NAME_CHARS]
