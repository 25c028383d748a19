"""Plan what joining changes on this machine without writing, and apply the plan after consent."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NODE_FILE, NodeConfig
from p2pfleet.core.model.capability import Grade
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import (
    PROFILES,
    folder_option,
    is_on,
    profile_file,
    remembered_network,
    set_up,
)
from p2pfleet.node.profiles import (
    ProfileChange,
    change_profile,
    check_keeps_car_rules,
    config_of,
    plan_change,
    profile_of,
)
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import keep_project, pins, put_project
from p2pfleet.node.project.joining.invitation import take_identity
from p2pfleet.node.project.joining.offer import Offer
from p2pfleet.node.project.trust import give_trust


@dataclass(frozen=True)
class JoinPlan:
    """The state of a machine after joining.

    Attributes:
        home: The data folder.
        offer: The project, already checked.
        member: The machine has joined this project before, and not left it.
        base: The configuration that the machine has, or that of its new profile.
        config: ``base`` with the browser and the GPU, if the owner chose them.
        change: The change of profile, if a configured machine was asked for another one.
        trusted: The keys that the owner chose to trust.
        name: A new name for the public pages.
        share: A new weight for the project.
    """

    home: Path
    offer: Offer
    member: bool
    base: NodeConfig
    config: NodeConfig
    change: ProfileChange | None = None
    trusted: frozenset[PeerId] = frozenset()
    name: str | None = None
    share: int | None = None

    @property
    def profile(self) -> str:
        """The kind of node that the machine will be."""
        return profile_of(self.base)

    @property
    def settings(self) -> dict[str, bool | str]:
        """The keys of ``node.toml`` that the owner's choices set."""
        before, after = self.base.devices, self.config.devices
        found: dict[str, bool | str] = {} if self.name is None else {"display_name": self.name}
        found |= {"browser": True} if after.browser != before.browser else {}
        found |= after.native_keys if after.gpu_native != before.gpu_native else {}
        return found | ({"gpu": True} if after.gpu != before.gpu else {})

    @property
    def needs_restart(self) -> bool:
        """Whether something changes that a node reads only at its start."""
        chosen = self.change or self.settings or self.trusted or self.share is not None
        return not self.member or bool(chosen)


@dataclass(frozen=True)
class Joined:
    """The project's ``folder``, and this machine's ``peer`` id there."""

    folder: Path
    peer: PeerId
    needs_restart: bool


def plan_join(home: Path, offer: Offer, profile: str | None) -> JoinPlan:
    """Return the plan without the owner's choices.

    Without a ``profile``, a machine keeps the one that it has, and a new one is a volunteer.

    Raises:
        P2pfleetError: The machine cannot change to ``profile``, or would lose a car's rules.
    """
    network, change = offer.network, None
    if not (home / NODE_FILE).exists():
        config = config_of(home, profile_file(profile or "volunteer"), network)
    elif profile in PROFILES and (change := plan_change(home, profile, network)):
        check_keeps_car_rules(change)
        config = change.config
    else:
        config = config_of(home, network=network)
    member = any(is_on(one, network) for one in folders.project_folders(home))
    return JoinPlan(home, offer, member, config, config, change)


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
        note: Shows what became of an earlier identity or configuration.
    """
    from p2pfleet.config.editing import set_keys

    home, offer = plan.home, plan.offer
    admission = _admission(home, offer.network)
    if plan.change:  # first, so that an interruption leaves no car in a project without its rules
        copy = change_profile(home, plan.profile)
        note(f"The previous configuration is in {copy}.")
    folder = _make_folder(home, offer, note)
    if plan.share is not None:
        folders.set_share(folder, plan.share)
    peer = take_identity(folder, make_identity(folder), offer.invitation)
    if not (home / NODE_FILE).exists():
        set_up(home, plan.profile, remembered_network(home) or offer.network)
    if plan.settings:
        set_keys(home, plan.settings)
    if plan.trusted:
        give_trust(plan.config, grade(), folder, plan.trusted)
    invited = offer.invitation is not None and admission != _admission(home, offer.network)
    return Joined(folder, peer, plan.needs_restart or invited)


def update_node(plan: JoinPlan, joined: Joined) -> bool:
    """Make a running node adopt what was joined, and return whether there is one."""
    if joined.needs_restart:
        return folders.apply_projects(plan.home, certain=plan.change is not None)
    return folders.reload_network(joined.folder)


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
