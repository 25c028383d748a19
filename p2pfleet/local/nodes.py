"""Size and configure the nodes of ``--local`` and ``Client.local()``."""

import math

from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.config.toml_file import write_file
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.term_groups import LEAST_LIMITS, VOLUNTEER_MEMORY_MB
from p2pfleet.system import usable_cores, usable_memory

MAX_VOLUNTEERS = 4
SLOTS_A_VOLUNTEER = 8
"""Up to this, more cores become more slots: every further node costs time and memory."""
CONFIDENCE_VOLUNTEERS = 6
"""With ``--confidence``, unknown volunteers need several votes for each unit."""
DISK_MB = 2**20
"""No quota in effect: kept folders have their own limit, and nodes notice a full disk."""
ALONE = "offline = true\nheard_days = 0\n"
"""The further settings of a publisher without volunteers."""
BESIDE_GPU = 'listen = ["/ip4/127.0.0.1/tcp/0"]\nheard_days = 0\n'
"""Those of a publisher whose only volunteer has this machine's GPU."""


def wants_volunteers(request: SubmitRequest) -> bool:
    """Return whether a request has an option that means nothing without volunteers."""
    asked = (
        request.checking.quorum,
        request.checking.confidence,
        request.checking.replicas_max,
        request.schedule.shards,
    )
    return (
        any(asked)
        or bool(request.checking.ringers)
        or (request.schedule.own_cores == 0 and not request.gpu)
    )


def network_size(request: SubmitRequest, cores: int, memory_mb: int) -> tuple[int, int]:
    """Return the number of nodes that compute a job, and the slots of each.

    Without volunteers, that is the publisher. It gets the cores that the smallest job could use,
    and its worker pool leaves out those for which the fitted memory does not suffice. Volunteers
    have no pool in common, so each slot of theirs counts as the largest usual unit.
    """
    if not wants_volunteers(request):
        fit = memory_mb // (request.limits.memory_mb or int(LEAST_LIMITS["memory_mb"]))
        return 1, max(1, min(request.schedule.own_cores or cores, cores, fit))
    votes = CONFIDENCE_VOLUNTEERS if request.checking.confidence else request.checking.least_votes
    fit = memory_mb // (request.limits.memory_mb or VOLUNTEER_MEMORY_MB)
    volunteers = max(votes, min(math.ceil(min(cores, fit) / SLOTS_A_VOLUNTEER), MAX_VOLUNTEERS))
    return volunteers, max(1, min(math.ceil(cores / volunteers), fit // volunteers))


def size_here(request: SubmitRequest) -> tuple[int, int]:
    """Return the :func:`network_size` for this machine."""
    return network_size(request, usable_cores(), usable_memory().total // 2**20)


def node_limits(nodes: int, memory_mb: int | None) -> str:
    """Return the settings of each of ``nodes``, for a job that may ask for ``memory_mb``."""
    # The user owns these nodes, so they accept any job that the machine can hold. Groups of
    # prompts grow with the memory that they get, so the nodes divide it.
    share_mb = usable_memory().total // 2**20 // nodes
    unit_mb = min(2**20, max(share_mb, VOLUNTEER_MEMORY_MB, memory_mb or 0))
    limits = f"memory_mb = {unit_mb}\nunit_cpu_s = 86400\ndisk_mb = {DISK_MB}\nmdns = false\n"
    return f"{limits}total_memory_mb = {unit_mb}\n"


def set_up_alone(network: LocalNetwork, memory_mb: int | None = None, gpu: bool = False) -> None:
    """Configure node 0 as a publisher that is offline, unless it has a ``gpu`` beside it."""
    network.set_up_alone()
    write_file(
        network.folder(0) / NODE_FILE, node_limits(1, memory_mb) + (BESIDE_GPU if gpu else ALONE)
    )


def local_terms(request: SubmitRequest) -> SubmitRequest:
    """Adapt a request to the nodes that suit it."""
    if wants_volunteers(request):
        return request.changed(own_cores=request.schedule.own_cores or 0, is_local=True)
    if request.gpu:  # the default rule of tasks accepts its volunteer's vote alone
        cores = 0 if request.schedule.own_cores == 0 else size_here(request)[1]
        return request.changed(own_cores=cores, is_local=True)
    # Nobody votes, so no trust snapshot is needed.
    return request.changed(own_cores=size_here(request)[1], weighted=False, is_local=True)
