"""Turn the owner's answers about a broker into a telemetry source.

A saved password or certificate belongs to the broker and the user that it was given for. With any
other host, port, TLS setting or user it is left out.
"""

import ipaddress
import re
from dataclasses import dataclass
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from p2pfleet.adapters.telemetry.broker import Broker, Short
from p2pfleet.adapters.telemetry.car_search import PRODUCTS, Car
from p2pfleet.adapters.telemetry.mqtt import MqttSource
from p2pfleet.adapters.telemetry.secret_files import MAX_SECRET_BYTES, Secret
from p2pfleet.adapters.telemetry.topics import MAX_TOPIC_CHARS, check_topic
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import usage_error
from p2pfleet.ports.replies.car import SavedSource

TLS_PORT: Final = 8883
SCHEMES: Final = {"mqtt": False, "tcp": False, "mqtts": True, "ssl": True, "tls": True}
"""The schemes with which MQTT's programs write a broker, and whether each means TLS."""
ANNOUNCED: Final = "openevse/announce/"
_ADDRESS: Final = re.compile(r"(?:\[(?P<v6>[^]]+)\]|(?P<name>[\w.-]+))(?::(?P<port>[0-9]{1,5}))?")
_FORM: Final = "Write it like 192.168.1.20, broker.lan:1883 or mqtts://broker.example."


class Answers(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The answers of both front ends. None names a file, which a web page must not get to read.

    Attributes:
        source: A profile, such as ``teslamate``.
        broker: A host, with a port and a scheme if needed.
        password: Empty for none, or for the one that is saved for this broker and user.
        car: Empty for the saved car, or else the only one on the broker.
    """

    source: Short
    broker: Annotated[str, Meta(max_length=300)]
    tls: bool = False
    user: Short = ""
    password: str = ""
    car: Short = ""
    base: Short = ""

    def __repr__(self) -> str:
        return "Answers(...)"


@dataclass(frozen=True)
class Connection:
    """Checked answers. ``password`` is a new one; ``car`` is ``None`` until one is found."""

    profile: str
    broker: Broker
    password: Secret | None
    base: str
    car: Car | None

    def source(self, car: Car) -> MqttSource:
        """Return the source for ``car``. Raises ValueError if that is no car of this profile."""
        named = {"car": car.car}
        if self.profile == "openevse":
            named = {"announce": car.car if "/" in car.car or not car.car else ANNOUNCED + car.car}
        given: dict[str, Any] = msgspec.structs.asdict(self.broker) | named
        return MqttSource(**given, profile=self.profile, base=car.base)  # type: ignore[arg-type]


def saved_sources(config: NodeConfig) -> list[MqttSource]:
    """Return the sources that set-up can change, the car's own before a charger's."""
    found = [s for s in config.sources if isinstance(s, MqttSource) and s.profile in PRODUCTS]
    return sorted(found, key=lambda one: PRODUCTS[one.profile].is_charger)


def car_of(source: MqttSource) -> Car:
    """Return the car that a saved source listens to."""
    if source.profile == "openevse":
        return Car(source.base, source.announce.removeprefix(ANNOUNCED))
    return Car(source.base, source.car or "1")


def described(source: MqttSource) -> SavedSource:
    """Return the answers that give a saved source, without its password."""
    return {
        "source": source.profile,
        "broker": source.where,
        "tls": source.tls,
        "user": source.user,
        "has_password": bool(source.password_file),
        "car": car_of(source).car,
        "base": source.base,
    }


def connection(answers: Answers, config: NodeConfig, ca_file: str = "") -> Connection:
    """Check ``answers``, and complete them with what is saved for the same broker.

    Raises:
        P2pfleetError: An answer is invalid. The message never repeats a password.
    """
    if answers.source not in PRODUCTS:
        raise usage_error(
            f"There is no source {answers.source[:40]!r}.", f"Choose from {', '.join(PRODUCTS)}."
        )
    host, port, tls = _address(answers.broker, answers.tls or bool(ca_file))
    user, base, car = answers.user.strip(), answers.base.strip().rstrip("/"), answers.car.strip()
    if max(map(len, (user, base, car))) > MAX_TOPIC_CHARS:
        raise usage_error(
            f"A user, a car or a base topic has at most {MAX_TOPIC_CHARS} characters.",
            "Check them.",
        )
    _check_login(user, answers.password)
    broker = Broker(host=host, port=port, tls=tls, user=user)
    here = [s for s in saved_sources(config) if (s.where.lower(), s.tls) == (broker.where, tls)]
    here.sort(key=lambda one: one.profile != answers.source)
    kept: dict[str, Any] = {"ca_file": ca_file or next((one.ca_file for one in here), "")}
    for one in [one for one in here if one.user == user][:1]:
        kept |= {key: getattr(one, key) for key in ("password_file", "cert_file", "key_file")}
    before = next((car_of(one) for one in here if one.profile == answers.source), None)
    if before is not None and base not in ("", before.base):
        before = None
    found = Connection(
        answers.source,
        msgspec.structs.replace(broker, **kept),
        Secret(answers.password) if answers.password else None,
        base,
        Car(base, car) if car else before,
    )
    try:
        if base:
            check_topic(base, asked="")
        if found.car is not None:
            found.source(found.car)
    except ValueError as error:
        raise usage_error(f"That cannot be used: {error}.") from None
    return found


def _address(text: str, tls: bool) -> tuple[str, int | None, bool]:
    """Parse a broker's address. Errors do not quote it, because it may hold a password."""
    if "@" in text:
        raise usage_error(
            "The broker's address must not hold a user or a password.", "Give those separately."
        )
    scheme, _, rest = text.strip().lower().rpartition("://")
    if scheme and scheme not in SCHEMES:
        raise usage_error(
            "That is not an MQTT broker's address; web pages and WebSockets cannot be used.", _FORM
        )
    rest = rest.rstrip("/")
    match = _ADDRESS.fullmatch(f"[{rest}]" if rest.count(":") > 1 and "[" not in rest else rest)
    if match is None or not _is_host(match["v6"], match["name"]):
        raise usage_error("The broker's address is not a host name or an IP address.", _FORM)
    port = int(match["port"]) if match["port"] else None
    if port is not None and not 1 <= port <= 65535:
        raise usage_error("A port is a number from 1 to 65535.", _FORM)
    return match["v6"] or match["name"], port, tls or SCHEMES.get(scheme, port == TLS_PORT)


def _is_host(v6: str | None, name: str) -> bool:
    try:
        return bool(ipaddress.IPv6Address(v6)) if v6 else len(name.encode("idna")) <= 253
    except ValueError:
        return False


def _check_login(user: str, password: str) -> None:
    """Line breaks would not survive the password's file, and could pass for another protocol."""
    if not user.isprintable() or re.search(r"[\x00-\x1f\ud800-\udfff\ufeff]", password):
        raise usage_error("The user or the password has a control character.", "Type it again.")
    if len(password.encode()) > MAX_SECRET_BYTES:
        raise usage_error(f"A password has at most {MAX_SECRET_BYTES:,} bytes.", "Type it again.")
    if password and not user:
        raise usage_error("A password needs a user.", "Give the broker's user too.")
