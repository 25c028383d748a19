"""Resolve the data folder from the command's options, set it up, and bind it to a network."""

import functools
import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.config.machine_share import default_settings
from p2pfleet.config.network_file import NETWORK_FILE, load_network, save_network
from p2pfleet.config.node_file import NODE_FILE, default_data_dir
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.network import (
    DEFAULT_VOTES_A_SUBNET,
    NetworkFile,
    NetworkParameters,
)
from p2pfleet.core.model.puzzle import DEFAULT_BITS
from p2pfleet.durable_file import remedy_for
from p2pfleet.resources import resource_path
from p2pfleet.system.console import quote
from p2pfleet.system.files import make_private_folder

PROFILES = ("vehicle", "volunteer", "publisher", "bootstrap")
WORKER = "worker"
"""The profile of ``join`` and ``run`` that takes one of several data folders."""
WORKERS = "workers"
DEFAULT_NETWORK = NetworkFile(
    NetworkParameters("p2pfleet", puzzle_bits=DEFAULT_BITS, votes_a_subnet=DEFAULT_VOTES_A_SUBNET)
)


@dataclass(frozen=True)
class DataDir:
    """The values of ``--data-dir`` and ``--network``."""

    data_dir: Path | None
    network: Path | None

    @functools.cached_property
    def folder(self) -> Path:
        """The data folder that the options select.

        A network file without ``--data-dir`` selects the default folder if that belongs to the same
        network, and otherwise ``networks/<name>-<id>`` below it. So every network gets its own
        identity, jobs and reputation without a second option.
        """
        if self.data_dir is not None:
            return self.data_dir.expanduser().absolute()
        default = default_data_dir()
        if self.network is None:
            return default
        wanted = load_network(self.network)
        if is_on(default, wanted):
            return default
        return network_folder(default, wanted)


def network_folder(home: Path, network: NetworkFile) -> Path:
    """Return the separate data folder that ``network`` gets below ``home``."""
    return home / "networks" / f"{network.parameters.name}-{network.id.hex()[:8]}"


def pool_of(folder: Path) -> Path | None:
    """Return the pool of workers that a data folder is part of, if any."""
    return (
        folder.parent if folder.name.isdecimal() and folder.parent.parent.name == WORKERS else None
    )


def folder_option(folder: Path) -> str:
    """Return the option that selects ``folder`` in a command; empty for the default folder."""
    return "" if folder == default_data_dir() else f" --data-dir {quote(folder)}"


def check_network(place: DataDir, running: Mapping[str, Any]) -> None:
    """Raise :class:`P2pfleetError` if the running node is not on the network of ``--network``.

    ``running`` is the ``network`` field of its status.
    """
    if place.network is not None and load_network(place.network).id.hex() != running["id"]:
        raise usage_error(
            f"the node in {place.folder} is on the network {running['name']!r}, not the one in "
            f"{place.network}.",
            f"Omit {option('data_dir')}, or use another folder for that network.",
        )


def remembered_network(folder: Path) -> NetworkFile | None:
    """Return the network that ``folder`` belongs to, or ``None`` if it has none yet."""
    path = folder / NETWORK_FILE
    return load_network(path) if path.exists() else None


def is_on(folder: Path, network: NetworkFile) -> bool:
    """Whether ``folder`` belongs to ``network``."""
    known = remembered_network(folder)
    return known is not None and known.id == network.id


def join_network(folder: Path, network: NetworkFile) -> None:
    """Bind ``folder`` to ``network`` permanently, creating it with mode 0700 if needed.

    Bootstrap addresses, the requirement and the members may change between calls.

    Raises:
        P2pfleetError: The folder belongs to another network, where alone its identity, jobs and
            reputation count; the owner did not sign the requirement or the members; or the folder's
            identity does not fit the network.
    """
    known = remembered_network(folder)
    if known is not None and known.id == network.id and network.members_key is None:
        network = msgspec.structs.replace(network, members_key=known.members_key)
    if known == network:
        return
    if known is not None and known.id != network.id:
        raise usage_error(
            f"{folder} belongs to the network {known.parameters.name!r} "
            f"({known.id.hex()[:8]}), not to {network.parameters.name!r} "
            f"({network.id.hex()[:8]}).",
            f"Choose another {option('data_dir')} for this network.",
        )
    replaced = bool(network.changes or (known is not None and known.changes))
    if network.requirement is not None or network.pages or replaced:
        from p2pfleet.runtime.crypto.membership import check_signatures, merged_pages

        check_signatures(network)
        if known is not None and (network.pages or replaced):
            network = merged_pages(known, network)
    make_folder(folder)
    if known is None and os.path.lexists(folder / "identity.key"):
        from p2pfleet.adapters.store import load_or_create_identity

        load_or_create_identity(folder / "identity.key", network.terms)
    save_network(folder / NETWORK_FILE, network)


def set_up(
    folder: Path, profile: str, network: NetworkFile, settings: Mapping[str, Any] | None = None
) -> None:
    """Make ``folder`` a data folder of ``network``, configured by :func:`profile_text`.

    The configuration is written last, so that an interrupted setup can be repeated.

    Raises:
        P2pfleetError: The folder already has a configuration.
    """
    if (folder / NODE_FILE).exists():
        raise P2pfleetError(
            f"{folder} is already set up.",
            f"Edit {folder / NODE_FILE}, or choose another {option('data_dir')}.",
        )
    text = profile_text(folder, profile, settings)
    join_network(folder, network)
    write_file(folder / NODE_FILE, text)


def profile_text(folder: Path, profile: str, settings: Mapping[str, Any] | None = None) -> str:
    """Return the ``node.toml`` of ``profile``; a volunteer's has its share of this machine.

    ``settings`` replace the profile's lines for those keys, commented out or not.
    """
    text = resource_path("nodes", profile, NODE_FILE).read_text(encoding="utf-8")
    share = default_settings(folder) if profile == "volunteer" else {}
    for key, value in {**share, **(settings or {})}.items():
        line = re.search(rf"^(# )?{key} = .*$", text, re.MULTILINE)
        assert line is not None
        text = f"{text[: line.start()]}{key} = {json.dumps(value)}{text[line.end() :]}"
    return text


def ready_folder(place: DataDir) -> None:
    """Bind the folder to its network, and configure a new one as a publisher only.

    A later ``p2pfleet run`` that continues a job must not start computing for others.
    """
    known = remembered_network(place.folder)
    wanted = load_network(place.network) if place.network is not None else known
    if wanted is None:
        return  # load_config says what to do
    if known is None and not (place.folder / NODE_FILE).exists():
        set_up(place.folder, "publisher", wanted)
    else:
        join_network(place.folder, wanted)


def make_folder(folder: Path) -> None:
    """Create ``folder`` and its missing parents with mode 0700."""
    try:
        for missing in reversed([one for one in (folder, *folder.parents) if not one.exists()]):
            make_private_folder(missing)
        if not folder.is_dir():
            raise NotADirectoryError(20, "it is not a folder")
    except OSError as error:
        raise P2pfleetError(
            f"the folder {folder} cannot be created: {error.strerror or error}.",
            remedy_for(error, folder, option("data_dir"))
            or "Check its name, or choose another one.",
        ) from error


def is_volunteer_profile(file: Path | None) -> bool:
    """Whether ``file`` is the built-in volunteer profile, which is sized for the machine."""
    return file == resource_path("nodes", "volunteer", NODE_FILE)


def profile_file(profile: str) -> Path:
    """Resolve ``--profile``, which is a path or one of ``PROFILES``."""
    if profile in (*PROFILES, WORKER) and not Path(profile).is_file():
        return resource_path("nodes", profile, NODE_FILE)
    return Path(profile)
