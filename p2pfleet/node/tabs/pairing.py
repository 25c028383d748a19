"""One-time pairing codes, and the list of paired devices with the hashes of their secrets."""

import hashlib
import hmac
import secrets
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pfleet.adapters.store import JsonFile
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.ports.replies.sandbox import DeviceView

DEVICES_FILE: Final = "devices.json"
DEVICES_MAX: Final = 16
NAME_MAX: Final = 40
CODE_MS: Final = 600_000
CODE_LENGTH: Final = 8
GUESSES_MAX: Final = 5
_ALPHABET: Final = "23456789ABCDEFGHJKMNPQRSTUVWXYZ"  # a car has no camera, so codes are typed too
_SECRET_BYTES: Final = 32


def new_secret() -> str:
    """Return a secret that is too long to guess."""
    return secrets.token_urlsafe(_SECRET_BYTES)


def hashed(secret: str) -> str:
    """Return what is stored of a secret."""
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


class Code:
    """A code that pairs one device, named ``name``, until it expires or is guessed at too often."""

    def __init__(self, now_ms: int, name: str = "") -> None:
        if len(name) > NAME_MAX or not name.isprintable():
            raise usage_error(
                f"{name[:80]!a} is not a name for a device.",
                f"Use at most {NAME_MAX} printable characters.",
            )
        self.text = "".join(secrets.choice(_ALPHABET) for _ in range(CODE_LENGTH))
        self.name = name.strip()
        self.expires_ms = now_ms + CODE_MS
        self._tries = GUESSES_MAX

    def is_open(self, now_ms: int) -> bool:
        """Whether it can still pair a device."""
        return self._tries > 0 and now_ms < self.expires_ms

    def redeem(self, given: str, now_ms: int) -> bool:
        """Return whether ``given`` is the code, and use it up if so.

        A text of another length, such as the secret of a removed device, is no guess.
        """
        if len(given) != CODE_LENGTH or not self.is_open(now_ms):
            return False
        right = hmac.compare_digest(hashed(given.upper()), hashed(self.text))
        self._tries = 0 if right else self._tries - 1
        return right


class Device(msgspec.Struct):
    """A paired device. ``units`` counts those that it has computed."""

    id: str
    name: str
    secret_sha256: str
    paired_ms: int
    seen_ms: int
    units: int = 0

    def view(self) -> DeviceView:
        """Describe it for JSON, as it is while it has no connection."""
        return DeviceView(
            id=self.id, name=self.name, paired_ms=self.paired_ms, seen_ms=self.seen_ms,
            units=self.units, state="away", job=None, gpu=False, skips=None,
        )  # fmt: skip


class Paired(msgspec.Struct):
    """The content of ``DEVICES_FILE``. ``port`` is where the devices expect the node."""

    port: Annotated[int, Meta(ge=0, le=65535)] = 0
    devices: list[Device] = []

    def add(self, name: str, now_ms: int) -> tuple[Device, str]:
        """Add a device, and return it with its secret."""
        secret = new_secret()
        self.devices.append(Device(secrets.token_hex(4), name, hashed(secret), now_ms, now_ms))
        return self.devices[-1], secret

    def holder(self, secret: str) -> Device | None:
        """Return the device with this secret."""
        digest = hashed(secret)
        return next((one for one in self.devices if one.secret_sha256 == digest), None)

    def without(self, which: str) -> tuple[Paired, Device]:
        """Return the list without the device of this id or name, and that device.

        Raises:
            P2pfleetError: There is no such device, or several have the name.
        """
        found = [one for one in self.devices if one.id == which]
        found = found or [one for one in self.devices if one.name == which]
        if len(found) != 1:
            how_many = "several paired devices are" if found else "no paired device is"
            raise usage_error(
                f"{how_many} called {which[:80]!a}.",
                suggest("Give an id that '{}' lists.", "devices list"),
            )
        return Paired(self.port, [one for one in self.devices if one is not found[0]]), found[0]


def devices_file(folder: Path) -> JsonFile[Paired]:
    """Return the list of the devices that are paired with the node in ``folder``."""
    return JsonFile(folder / DEVICES_FILE, Paired(), "Delete it, and pair your devices again.")
