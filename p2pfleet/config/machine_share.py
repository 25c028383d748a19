"""The cores and the memory that a volunteer gets when its owner has not chosen any."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from p2pfleet.system import usable_cores, usable_memory

AGREEMENT_FILE: Final = "agreement.json"
MAX_SLOTS: Final = 1024
UNIT_MB: Final = 2048
"""The limit of one unit in a ``node.toml`` that names none."""
LARGE_UNIT_MB: Final = 5632
"""Enough for a language model of 3 billion weights at int4, natively or on a GPU."""
SMALL_UNIT_MB: Final = 512
"""The lowest memory limit that publishers fit to a job."""
NODE_MB: Final = 384
"""The least that a worker leaves for the node itself."""

Megabytes = Annotated[int, Meta(ge=64, le=2**20)]


class MachineShare(msgspec.Struct, frozen=True):
    """Values for the ``node.toml`` keys of the same names."""

    slots: Annotated[int, Meta(ge=1, le=MAX_SLOTS)]
    memory_mb: Megabytes
    total_memory_mb: Megabytes


class _Answer(msgspec.Struct, frozen=True):
    """The part of the stored agreement that says what it covers."""

    version: int = 0
    share: MachineShare | None = None


def share_of(cores: int, memory_mb: int) -> MachineShare:
    """Return all cores but one, and half of the memory, all of which one unit may use.

    A small machine gives up to three quarters of its memory, so that a usual unit fits. There are
    no more slots than small units fit into the memory.
    """
    total_mb = max(memory_mb // 2, min(UNIT_MB, memory_mb * 3 // 4))
    total_mb = min(max(64, total_mb // 64 * 64), 2**20)
    slots = max(1, min(cores - 1, total_mb // SMALL_UNIT_MB, MAX_SLOTS))
    return MachineShare(slots, total_mb, total_mb)


def allocation() -> tuple[int, int]:
    """Return the cores and the MiB that this process may use.

    Slurm's variables count too, since many clusters do not enforce them. The tasks that ``srun``
    starts on one machine divide its part of the job.
    """

    def slurm(name: str) -> int:
        text = os.environ.get(f"SLURM_{name}", "").strip()
        return int(text) if text.isdecimal() and len(text) < 16 else 0

    cores, memory_mb = usable_cores(), usable_memory().total // 2**20
    tasks = os.environ.get("SLURM_GTIDS", "").count(",") + 1
    given = slurm("CPUS_PER_TASK") or max(1, (slurm("CPUS_ON_NODE") or cores) // tasks)
    asked_mb = slurm("MEM_PER_NODE") // tasks or slurm("MEM_PER_CPU") * given
    return min(cores, given), min(memory_mb, asked_mb or memory_mb // tasks)


def worker_settings(limits: Mapping[str, Any]) -> dict[str, int]:
    """Return a worker's share of its :func:`allocation`, within the ``limits`` of its file."""
    cores, memory_mb = allocation()
    total_mb = max(64, min(memory_mb * 3 // 4, memory_mb - NODE_MB) // 64 * 64)
    total_mb = min(total_mb, limits.get("total_memory_mb", 2**20))
    slots = min(cores, max(1, total_mb // SMALL_UNIT_MB), limits.get("slots", MAX_SLOTS))
    unit_mb = min(total_mb, limits.get("memory_mb", total_mb))
    return msgspec.structs.asdict(MachineShare(slots, unit_mb, total_mb))


def default_settings(folder: Path) -> dict[str, int]:
    """Return the settings of a volunteer in ``folder`` that replace those of the profile.

    Once the owner has answered the agreement, they are the ones that its text named, so that
    neither an upgrade nor a larger machine makes the node use more. Until then they suit the cores
    and the memory that this process may use.
    """
    try:
        answer = msgspec.json.decode((folder / AGREEMENT_FILE).read_bytes(), type=_Answer)
    except FileNotFoundError:
        answer = _Answer()
    except OSError, msgspec.DecodeError:
        return {}  # reported when the node asks for consent
    share = answer.share
    if not answer.version:
        share = share_of(usable_cores(), usable_memory().total // 2**20)
    return {} if share is None else msgspec.structs.asdict(share)
