"""Plan what joining changes on this machine without writing, and apply the plan after consent."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.config.network_file import NETWORK_FILE, save_network
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.core.model.capability import Grade
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import folder_option, is_on, profile_file, remembered_network, set_up
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import keep_project, pins, put_project
from p2pfleet.node.project.joining.invitation import store_admission
from p2pfleet.node.project.joining.offer import Offer
from p2pfleet.node.project.trust import give_trust


@dataclass(frozen=True)
class JoinPlan:
    """The state of a machine after joining.

    Attributes:
        home: The data folder.
        offer: The project, already checked.
        profile: The kind of node that the machine will be.
        member: The machine has joined this project before, and not left it.
        base: The configuration of ``profile``, or the one that the machine has.
        config: ``base`` with the browser and the GPU, if the owner chose them.
        trusted: The keys that the owner chose to trust.
        name: A new name for the public pages.
        share: A new weight for the project.
    """

    home: Path
    offer: Offer
    profile: str
    member: bool
    base: NodeConfig
    config: NodeConfig
    trusted: frozenset[PeerId] = frozenset()
    name: str | None = None
    share: int | None = None

    @property
    def settings(self) -> dict[str, bool | str]:
        """The keys of ``node.toml`` that the owner's choices set."""
        before, after = self.base.devices, self.config.devices
        found: dict[str, bool | str] = {} if self.name is None else {"display_name": self.name}
        found |= {"browser": True} if after.browser != before.browser else {}
        return found | ({"gpu": True} if after.gpu != before.gpu else {})

    @property
    def needs_restart(self) -> bool:
        """Whether something changes that a node reads only at its start."""
        return not self.member or bool(self.settings or self.trusted) or self.share is not None


@dataclass(frozen=True)
class Joined:
    """The project's ``folder``, and this machine's ``peer`` id there."""

    folder: Path
    peer: PeerId
    needs_restart: bool


def plan_join(home: Path, offer: Offer, profile: str) -> JoinPlan:
    """Return the plan without the owner's choices. ``profile`` applies to a new machine."""
    config = _preview(home, offer.network, profile)
    if (home / NODE_FILE).exists():
        profile = "volunteer" if config.slots else "publisher"
    member = any(is_on(one, offer.network) for one in folders.project_folders(home))
    return JoinPlan(home, offer, profile, member, config, config)


def apply_join(
    plan: JoinPlan,
    grade: Callable[[], Grade],
    make_identity: Callable[[Path], bytes],
    note: Callable[[str], None],
) -> Joined:
    """Write the project's folder and the settings. Every step can be repeated after a crash.

    Args:
        plan: What the owner has agreed to.
        grade: Returns that of the native sandbox, which decides whether trust can be given.
        make_identity: Returns the seed of a folder's identity, which it creates if needed.
        note: Shows which identity is used, if there is a choice.
    """
    from p2pfleet.adapters.store import peer_of
    from p2pfleet.config.editing import set_keys

    home, offer = plan.home, plan.offer
    admission = _admission(home, offer.network)
    folder = _make_folder(home, offer, note)
    if plan.share is not None:
        folders.set_share(folder, plan.share)
    peer = peer_of(make_identity(folder))
    if offer.invitation is not None:
        store_admission(folder, offer.invitation, peer)
    if not (home / NODE_FILE).exists():
        set_up(home, plan.profile, remembered_network(home) or offer.network)
    if plan.settings:
        set_keys(home, plan.settings)
    if plan.trusted:
        give_trust(plan.config, grade(), folder, plan.trusted)
    invited = offer.invitation is not None and admission != _admission(home, offer.network)
    return Joined(folder, peer, plan.needs_restart or invited)


def update_node(home: Path, joined: Joined) -> bool:
    """Make a running node adopt what was joined, and return whether there is one."""
    if joined.needs_restart:
        return folders.apply_projects(home)
    return folders.reload_network(joined.folder)


def _preview(home: Path, network: NetworkFile, profile: str) -> NodeConfig:
    """Return the configuration that ``home`` will have, without writing to it."""
    file = None if (home / NODE_FILE).exists() else profile_file(profile)
    with tempfile.TemporaryDirectory() as scratch:
        named = Path(scratch) / NETWORK_FILE
        save_network(named, NetworkFile(network.parameters))
        sized = file is not None and profile == "volunteer"
        return load_config(file, data_dir=home, network=named, sized=sized)


def _admission(home: Path, network: NetworkFile) -> list[bytes]:
    """Return what an invitation changes, and a node reads only at its start."""
    from p2pfleet.runtime.crypto.membership import ADMISSION_FILE

    files = [folders.place_for(home, network) / name for name in (NETWORK_FILE, ADMISSION_FILE)]
    return [one.read_bytes() for one in files if one.is_file()]


def _make_folder(home: Path, offer: Offer, note: Callable[[str], None]) -> Path:
    """Bind a folder to the project, and store its description and the address it came from."""
    member = is_on(folders.place_for(home, offer.network), offer.network)
    separate = folders.separate_folder(home, offer.network)
    folder = folders.make_place(home, offer.network)
    if separate is not None and not separate.exists():
        note("This machine takes part with the identity that you imported.")
    elif separate is not None:
        note(
            f"The identity in {separate} is not used here. To take part with that one, leave, and "
            f"join again with{folder_option(separate)}"
        )
    if offer.project is not None:  # after ``leave``, it also replaces conflicting key changes
        (keep_project if member else put_project)(folder, offer.project, None)
    if offer.link is not None and offer.link.place not in (known := pins(folder).load()):
        pins(folder).save((*known, offer.link.place))
    return folder
