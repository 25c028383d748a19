"""Save a car's source and the owner's decisions in ``node.toml``."""

import re
import secrets
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from p2pfleet.adapters.telemetry.car_search import PRODUCTS
from p2pfleet.adapters.telemetry.mqtt import MqttSource
from p2pfleet.adapters.telemetry.secret_files import Secret
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.config.toml_file import read_toml, write_file
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.core.model.energy import VEHICLE
from p2pfleet.node.car.answers import saved_sources
from p2pfleet.node.car.rules_text import CONDITIONS, is_on, setting
from p2pfleet.node.telemetry_setup import read_sources
from p2pfleet.resources import resource_path
from p2pfleet.system.files import give_to_owner_of

PASSWORD_FILE: Final = re.compile(r"broker-password-[0-9a-f]{8}")
_ANSWERED: Final = (
    "host", "port", "tls", "user", "password_file", "ca_file", "cert_file", "key_file", "base",
    "car", "announce",
)  # fmt: skip


def reloaded(config: NodeConfig, file: Path | None = None) -> NodeConfig:
    """Load a node's configuration file again, or ``file`` in its place."""
    return load_config(
        file or config.file,
        data_dir=config.data_dir,
        roles=config.roles,
        slots=config.slots,
        read_sections=read_sources,
    )


def displaced(config: NodeConfig, profile: str, only: bool = False) -> list[MqttSource]:
    """Return the saved sources that one of ``profile`` replaces, its own kind first.

    A charger and the car itself complement each other, unless the new source is to be the ``only``.
    """
    is_charger = PRODUCTS[profile].is_charger
    found = [
        one
        for one in saved_sources(config)
        if only or PRODUCTS[one.profile].is_charger == is_charger
    ]
    return sorted(found, key=lambda one: one.profile != profile)


def with_sources(config: NodeConfig, source: MqttSource, only: bool) -> NodeConfig:
    """Return ``config`` as it would be with ``source`` saved."""
    gone = displaced(config, source.profile, only)
    kept = (one for one in config.sources if one not in gone)
    return msgspec.structs.replace(config, sources=(*kept, source))


def check_rules(rules: Mapping[str, bool]) -> None:
    """Raise P2pfleetError unless each rule can be turned on (``True``) or off as asked."""
    for rule, on in rules.items():
        known = [one for one in CONDITIONS if not on or is_on(VEHICLE, one)]
        if rule not in known:
            raise usage_error(
                f"There is no rule {rule[:40]!r} to turn {'on' if on else 'off'}.",
                f"Choose from {', '.join(known)}.",
            )


def save(
    config: NodeConfig,
    source: MqttSource,
    password: Secret | None,
    rules: Mapping[str, bool],
    only: bool,
) -> NodeConfig:
    """Save ``source`` and turn ``rules`` on or off. Return the new configuration.

    A new password gets a new file. The one replacement of ``node.toml`` then changes the broker and
    its password together, so that not even a power cut pairs one with the other's predecessor.

    Raises:
        P2pfleetError: The file would be invalid or cannot be written. Nothing has changed.
    """
    from p2pfleet.config.editing import edited, replace_if_valid, with_source

    check_rules(rules)
    file = config.file or config.data_dir / NODE_FILE
    if file.resolve().is_relative_to(resource_path("nodes").resolve()):
        raise usage_error(
            "This node runs from a built-in profile, which cannot be changed.",
            suggest("Run '{}', and then the node without --profile.", "init --profile vehicle"),
        )
    config = reloaded(config)  # the owner may have edited it since the first question
    text, _ = read_toml(file)
    gone = displaced(config, source.profile, only)
    secret = file.with_name(f"broker-password-{secrets.token_hex(4)}")
    if password is not None:
        source = msgspec.structs.replace(source, password_file=str(secret))
    keys = _keys(source, file.parent)
    if gone and gone[0].profile != source.profile:
        keys["name"] = None
    places = [next(i for i, one in enumerate(config.sources) if one is old) for old in gone]
    changes = {r: setting(r, on) for r, on in rules.items() if on != is_on(config.energy, r)}
    text = with_source(edited(text, changes, config), keys, places)
    try:
        if password is not None:
            write_file(secret, password.value)
            give_to_owner_of(secret, config.data_dir)  # under sudo, for the service's account
        found = replace_if_valid(file, text, partial(reloaded, config))
        give_to_owner_of(file, config.data_dir)
        return msgspec.structs.replace(found, file=file)
    finally:
        _remove_unused(file, [secret, *(Path(one.password_file) for one in gone)])


def _keys(source: MqttSource, folder: Path) -> dict[str, Any]:
    """Return a section's keys. Files in ``folder`` get relative names, so that it can move."""
    keys: dict[str, Any] = {"kind": "mqtt", "profile": source.profile}
    for key in _ANSWERED:
        value = getattr(source, key)
        if key.endswith("_file") and value and Path(value).is_relative_to(folder):
            value = Path(value).relative_to(folder).as_posix()
        keys[key] = value or None
    return keys


def _remove_unused(file: Path, passwords: list[Path]) -> None:
    """Delete those of set-up's own password files that ``file`` does not name."""
    with suppress(OSError):
        text = file.read_bytes()
        for path in passwords:
            ours = path.parent == file.parent and PASSWORD_FILE.fullmatch(path.name)
            if ours and path.name.encode() not in text:
                path.unlink(missing_ok=True)
