"""Describe what a configured machine can do for a project, and its two choices: trust and GPU."""

from collections.abc import Set
from typing import Final

from msgspec.structs import replace

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.capability import Grade
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.trust import keeps_a_sandbox, publishers_of, trust_obstacle, trust_risk
from p2pfleet.node.tabs.own_browser import browser_obstacle, jobs_bytes
from p2pfleet.ports.replies.node import AbilitiesView
from p2pfleet.ports.replies.sandbox import ProbeView
from p2pfleet.ports.sandbox import Backend
from p2pfleet.runtime.abilities import Gpu, Setup, Trust, Where, abilities

GPU_RISK: Final = (
    "Models stay in a browser's sandbox, but reach the GPU's driver, where a bug could freeze the "
    "screen or let a model out. Energy figures and energy limits leave the GPU out."
)


def with_gpu(config: NodeConfig) -> NodeConfig:
    """Return ``config`` with the GPU on. Raises :class:`P2pfleetError` if it cannot be used."""
    config = replace(config, devices=replace(config.devices, gpu=True)).with_room_for_gpu()
    if obstacle := browser_obstacle(config):
        raise obstacle
    return config


def abilities_view(
    config: NodeConfig,
    backend: Backend,
    project: Project | None,
    network: NetworkFile,
    *,
    trusted: Set[PeerId],
    confines: bool,
    grade: Grade,
    probe: ProbeView | None = None,
) -> AbilitiesView:
    """Describe a volunteer's part in one project.

    Args:
        config: The machine's settings.
        backend: Where strangers' models run.
        project: Its description, if ``network`` has one.
        network: The project's network.
        trusted: The keys that the owner has trusted outside ``node.toml``.
        confines: Whether that back end works, and may be given strangers' models.
        grade: That of the native sandbox.
        probe: The GPU's last probe.
    """
    offered, configured = trust_obstacle(config, grade) is None, set(config.trusted_publishers)
    native = configured.union(trusted if offered else ())
    keys = publishers_of(project, network).union(() if project else native)
    where: Where = "browser" if backend.in_browser else "native" if backend.open else "tabs"
    trust: Trust = "none" if offered else "unavailable"
    if keys & native and where != "tabs":
        trust = "all" if project is not None and keys <= native else "some"
    gpu: Gpu = "unprobed" if probe is None else "passed" if probe["passed"] else "failed"
    setup = Setup(
        where if confines else "nowhere",
        trust,
        gpu if config.devices.gpu else "off",
        config.memory_mb,
        jobs_bytes(config) >> 20,
    )
    sizes = (project.description.download_mb, project.description.memory_mb) if project else ()
    found: AbilitiesView = {
        "work": abilities(setup, *sizes),
        "gpu": {"on": config.devices.any_gpu, "risk": GPU_RISK},
        "trust": None,
    }
    if offered:
        found["trust"] = {
            "trusted": sorted(map(peer_text, keys & native - configured)),
            "configured": sorted(map(peer_text, keys & configured)),
            "untrusted": sorted(map(peer_text, keys - native)),
            "risk": trust_risk(config),
            "sandboxed": keeps_a_sandbox(config),
        }
    else:
        for one in found["work"]:
            one["remedies"] = [remedy for remedy in one["remedies"] if remedy != "trust"]
    return found
