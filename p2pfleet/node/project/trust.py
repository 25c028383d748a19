"""Give and end the owner's trust in a project's publishers (``docs/reference/volunteering.md``).

Trust is stored with the project in which it was given, and holds for that key on the whole machine.
"""

from collections.abc import Collection, Iterable
from pathlib import Path

from p2pfleet import system
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.capability import Grade
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.description.files import project_lock, read_project
from p2pfleet.node.project.description.trust_file import read_trust, write_trust
from p2pfleet.node.project.folders import home_of, project_folders


def keeps_a_sandbox(config: NodeConfig) -> bool:
    """Whether all trusted models still run in a sandbox, if only a weak one."""
    return system.HAS_NAMESPACES and not config.devices.gpu_native


def trusted_confinement(config: NodeConfig) -> str:
    """Return the words that complete "trusted models run"."""
    if keeps_a_sandbox(config):
        return "in a sandbox of grade C"
    return "without a sandbox" + (" on the GPU" if system.HAS_NAMESPACES else "")


def trust_risk(config: NodeConfig) -> str:
    """Return the warning that goes with every offer of trust."""
    past = " that gets past its system call filter" if keeps_a_sandbox(config) else ""
    return (
        f"A trusted publisher's models run {trusted_confinement(config)}. A harmful model{past}, "
        "from that publisher or from a thief of its key, could read, change or send your files and "
        "run programs as you."
    )


def trust_obstacle(config: NodeConfig, grade: Grade) -> P2pfleetError | None:
    """Return why trust is not offered here, if it is not. ``grade`` is the native sandbox's."""
    if keeps_a_sandbox(config) and grade != "C":
        return usage_error(
            "on Linux, trust is offered only for a native GPU, or where the native sandbox has "
            f"grade C. Here it has grade {grade}.",
            suggest("If jobs do not run in it, see '{}'.", "doctor"),
        )
    if not config.slots or config.devices.only:
        return usage_error(
            "trust would change nothing, because this machine itself runs no units.",
            "See slots and devices_only in node.toml.",
        )
    return None


def publishers_of(project: Project | None, network: NetworkFile) -> frozenset[PeerId]:
    """Return the keys that trusting a project means now. A plain network has only its owner's."""
    if project is not None:
        return project.trustable
    return frozenset(() if network.owner is None else (network.owner,))


def trusted_in(folders: Iterable[Path]) -> frozenset[PeerId]:
    """Return the keys that were trusted in any of these projects."""
    return frozenset(key for folder in folders for key in read_trust(folder))


def give_trust(config: NodeConfig, grade: Grade, folder: Path, keys: Collection[PeerId]) -> None:
    """Trust ``keys`` in the project of ``folder``.

    Raises:
        P2pfleetError: Trust is not offered here, or the project does not list a key.
    """
    if obstacle := trust_obstacle(config, grade):
        raise obstacle
    with project_lock(folder):
        project = read_project(folder)
        if project is not None and (others := set(keys) - project.trustable):
            raise usage_error(
                f"{peer_text(min(others))} is not one of the project's publishers.",
                suggest("Nothing was changed. '{}' lists them.", "project show"),
            )
        write_trust(folder, read_trust(folder).union(keys))


def end_trust(folder: Path, keys: Collection[PeerId] | None = None) -> None:
    """End the trust in ``keys``, or in all publishers of this project, on the whole machine."""
    if keys is None:
        project = read_project(folder)
        keys = read_trust(folder).union(project.trustable if project else ())
    for one in {folder, *project_folders(home_of(folder))}:
        if read_trust(one).intersection(keys):
            with project_lock(one):
                write_trust(one, read_trust(one).difference(keys))
