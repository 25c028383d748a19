"""Change a data folder's profile. Its identity, projects and the owner's own settings stay."""

import secrets
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import asdict, replace

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.machine_share import share_of
from p2pfleet.config.network_file import NETWORK_FILE, save_network
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.config.toml_file import ConfigError, read_toml, write_file
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import (
    DEFAULT_NETWORK,
    PROFILES,
    WORKER,
    is_volunteer_profile,
    profile_text,
    remembered_network,
)
from p2pfleet.ports.replies.node import SETTINGS
from p2pfleet.system import usable_cores, usable_memory
from p2pfleet.system.files import give_to_owner_of

VEHICLE = "vehicle"


@dataclass(frozen=True)
class ProfileChange:
    """A change from the profile ``before`` to the one ``after``.

    Attributes:
        text: The new ``node.toml``.
        config: Its configuration.
        kept: The owner's own settings that it has.
        dropped: Those that do not fit the new profile.
        ends_car_rules: The rules for driving, charge and range no longer apply.
    """

    before: str
    after: str
    text: str
    config: NodeConfig
    kept: tuple[str, ...]
    dropped: tuple[str, ...]
    ends_car_rules: bool


def profile_of(config: NodeConfig) -> str:
    """Name the profile by the settings in force, since a file's heading outlives any edit."""
    if config.worker:
        return WORKER
    if config.slots:
        return VEHICLE if config.based_on == VEHICLE else "volunteer"
    if "publisher" in config.roles:
        return "publisher"
    return "host" if config.page.url else "bootstrap"


def config_of(
    home: Path, file: Path | None = None, network: NetworkFile | None = None
) -> NodeConfig:
    """Return the configuration of ``home`` if it had this ``file`` and ``network``.

    Unlike ``load_config``, this also works before the first project and after the last.
    """
    network = network or remembered_network(home) or DEFAULT_NETWORK
    with tempfile.TemporaryDirectory() as scratch:
        named = Path(scratch) / NETWORK_FILE
        save_network(named, NetworkFile(network.parameters))
        return load_config(file, data_dir=home, network=named, sized=is_volunteer_profile(file))


def plan_change(
    home: Path, profile: str, network: NetworkFile | None = None
) -> ProfileChange | None:
    """Work out what ``profile`` changes in a configured folder; ``None`` if it has that profile.

    Raises:
        P2pfleetError: The folder is a worker's or a host's, its file has mistakes, or its running
            node reads another file.
    """
    from p2pfleet.config.own_settings import carry_settings

    _check_node_follows(home)
    present = config_of(home, network=network)
    before = profile_of(present)
    if before == profile:
        return None
    if before not in PROFILES:
        raise usage_error(
            f"{home} belongs to a {before}, which cannot change its profile.",
            f"For a {profile} node on this machine, choose another --data-dir.",
        )
    table = read_toml(home / NODE_FILE)[1]
    carried = carry_settings(table, _default_text(home, before), _default_text(home, profile))
    config = _config_with(home, carried.text, network)
    ends_car_rules = present.based_on == VEHICLE and profile != VEHICLE
    return ProfileChange(
        before, profile, carried.text, config, carried.kept, carried.dropped, ends_car_rules
    )


def change_profile(home: Path, profile: str, *, drop_car_rules: bool = False) -> Path | None:
    """Give ``home`` the profile. A running node adopts it when it restarts.

    Returns:
        A copy of the previous file, with the owner's comments; ``None`` if nothing had to change.

    Raises:
        P2pfleetError: As :func:`plan_change`, or a car would lose its rules without
            ``drop_car_rules``. Nothing has changed.
    """
    from p2pfleet.config.editing import replace_if_valid

    if (change := plan_change(home, profile)) is None:
        return None
    if not drop_car_rules:
        check_keeps_car_rules(change)
    file = home / NODE_FILE
    copy = home / f"{NODE_FILE}.{change.before}-{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}"
    write_file(copy, read_toml(file)[0])
    replace_if_valid(file, change.text, lambda candidate: config_of(home, candidate))
    for written in (copy, file):
        give_to_owner_of(written, home)  # under sudo, for the service's account
    return copy


def check_keeps_car_rules(change: ProfileChange) -> None:
    """Raise :class:`P2pfleetError` if ``change`` would take a car's safety rules away."""
    if change.ends_car_rules:
        raise usage_error(
            f"this machine is set up as a car, and the profile {change.after} has no rules for "
            "driving, charge or range.",
            suggest(
                "Nothing was changed. If it no longer runs in or beside a car: {}",
                f"profile {change.after} --drop-car-rules",
            ),
        )


def _check_node_follows(home: Path) -> None:
    settings = None
    with suppress(P2pfleetError):  # no node runs
        settings = SETTINGS.call_sync(ControlClient(home))
    if settings and Path(settings["file"]).resolve() != (home / NODE_FILE).resolve():
        raise usage_error(
            f"the running node reads {settings['file']}, so a profile in {home / NODE_FILE} would "
            "not apply to it.",
            "Nothing was changed. Stop the node, repeat this, and start it without --profile.",
        )


def _default_text(home: Path, profile: str) -> str:
    """Size a volunteer for the machine, not by the stored agreement, which may have own limits."""
    share = share_of(usable_cores(), usable_memory().total // 2**20)
    return profile_text(home, profile, asdict(share) if profile == "volunteer" else None)


def _config_with(home: Path, text: str, network: NetworkFile | None) -> NodeConfig:
    candidate = home / f".{NODE_FILE}.{secrets.token_hex(8)}.new"  # its paths are relative to it
    write_file(candidate, text)
    try:
        return replace(config_of(home, candidate, network), file=home / NODE_FILE)
    except ConfigError as error:
        advice = f"Nothing was changed. Remove that setting from {home / NODE_FILE}, and try again."
        raise ConfigError("the new profile with your settings", error.mistakes, advice) from error
    finally:
        candidate.unlink()
