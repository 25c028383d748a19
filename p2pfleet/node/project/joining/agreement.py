"""The owner's stored answer to the volunteer agreement. One answer covers all projects.

A volunteer node starts only after its owner has accepted the agreement. The answer is stored in the
data folder with ``VERSION``, not with the text, so rewording does not invalidate it.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from p2pfleet.config.machine_share import AGREEMENT_FILE, MachineShare
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.data_dir import make_folder
from p2pfleet.node.project.folders import PROJECTS
from p2pfleet.system.files import give_to_owner_of

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile

VERSION: Final = 1
"""Increase when a node may do more than before: every volunteer then stops until it agrees again.

Describing what has always applied, such as a car's limits or what peers see, is no such change.
"""
How = Literal["terminal", "--agree", "node.toml"]


class Agreement(msgspec.Struct, frozen=True):
    """The owner's stored answer.

    Attributes:
        version: The agreement's version that was answered; 0 if none was.
        told: The owner was told that peers see this machine's address.
        upnp: The text or notice mentioned UPnP. If it did not, the answer holds, but no port is
            mapped by default.
        share: The cores and the memory that the text named, if there was a total for the memory.
            They apply to a folder without ``node.toml``; ``None`` means one slot.
    """

    version: int = 0
    agreed: bool = False
    by: Literal["", "terminal", "--agree", "node.toml"] = ""
    at_ms: int = 0
    told: bool = False
    upnp: bool = False
    share: MachineShare | None = None


def may_start(config: NodeConfig) -> bool:
    """Whether the node can start without asking for consent."""
    return config.network.parameters.testnet or not config.slots or has_agreed(config)


def has_agreed(config: NodeConfig) -> bool:
    """Whether the owner consents: by the stored answer, or without one by ``node.toml``."""
    known = answer_file(config.data_dir).load()
    if known.version == 0:
        return config.agreed
    return known.agreed and known.version == VERSION


def upnp_told(config: NodeConfig) -> bool:
    """Whether the owner has seen the notice about UPnP."""
    return answer_file(config.data_dir).load().upnp


def accepted(config: NodeConfig, how: How) -> Agreement:
    share = None
    if config.slots and config.total_memory_mb is not None:
        share = MachineShare(config.slots, config.memory_mb, config.total_memory_mb)
    now_ms = time.time_ns() // 10**6
    return Agreement(VERSION, True, how, now_ms, told=True, upnp=bool(config.upnp), share=share)


def answer_file(folder: Path) -> JsonFile[Agreement]:
    from p2pfleet.adapters.store import JsonFile

    return JsonFile(folder / AGREEMENT_FILE, Agreement(), "Delete it to be asked again.")


def save_answer(folder: Path, answer: Agreement) -> None:
    make_folder(folder)
    answer_file(folder).save(answer)
    give_to_owner_of(folder / AGREEMENT_FILE, folder)  # under sudo, for the service's account


def save_consent(config: NodeConfig, how: How) -> bool:
    """Save a yes, and return whether it counts. Only one from a terminal replaces an answer."""
    counts = how == "terminal" or not answer_file(config.data_dir).load().version
    if counts:
        save_answer(config.data_dir, accepted(config, how))
    return counts


def save_withdrawal(folder: Path) -> None:
    """Save a no. A damaged file does not prevent that."""
    share = None
    with suppress(P2pfleetError):
        share = answer_file(folder).load().share
    now_ms = time.time_ns() // 10**6
    save_answer(folder, Agreement(VERSION, False, "terminal", now_ms, told=True, share=share))


def answering_folder(folder: Path) -> Path:
    """Return the folder whose answer covers ``folder``: for a further project, the machine's."""
    home = folder.parent.parent
    return home if folder.parent.name == PROJECTS and (home / AGREEMENT_FILE).exists() else folder


def choose_browser(folder: Path) -> None:
    """Save ``browser = true`` in the folder's ``node.toml``."""
    from p2pfleet.config.editing import set_keys

    set_keys(folder, {"browser": True})
