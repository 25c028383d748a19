"""``--local``: a temporary network of volunteers on this machine, for one job."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.cli.hints import without_folder_commands
from p2pfleet.cli.jobs.destination import Destination, unused_path
from p2pfleet.cli.jobs.saving import Saved, save_results, saved_lines
from p2pfleet.cli.jobs.session import with_embedded_node
from p2pfleet.cli.output import Output
from p2pfleet.config.network_file import load_network
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.jobs.submit.request import VOLUNTEER_MEMORY_MB, SubmitRequest
from p2pfleet.node.data_dir import DataDir, join_network, make_folder
from p2pfleet.node.signals import Interruptions
from p2pfleet.system import usable_cores, usable_memory
from p2pfleet.testnet.cluster import LocalNetwork
from p2pfleet.testnet.temporary import temporary_network

if TYPE_CHECKING:
    from p2pfleet.api.link import Link

MAX_VOLUNTEERS = 4
"""More cores become more slots: every further node costs memory and a copy of the job's data."""
CONFIDENCE_VOLUNTEERS = 6
"""With ``--confidence``, unknown volunteers need several votes for each unit."""
DISK_MB = 2**20
"""No quota in effect: the nodes hold one job, and notice a full disk themselves."""


def network_size(request: SubmitRequest, cores: int, memory_mb: int) -> tuple[int, int]:
    """Return the number of volunteers, and of slots for each, that suit a job and a machine."""
    votes = CONFIDENCE_VOLUNTEERS if request.confidence else request.least_votes
    parallel = min(cores, memory_mb // (request.memory_mb or VOLUNTEER_MEMORY_MB))
    volunteers = max(votes, min(parallel, MAX_VOLUNTEERS))
    return volunteers, max(1, parallel // volunteers)


@contextmanager
def temporary_place(interruptions: Interruptions) -> Iterator[tuple[DataDir, LocalNetwork]]:
    """Yield a temporary data folder and network. Errors suggest no command that needs them."""
    with temporary_network("local", interruptions, lambda _: None) as (folder, network):
        try:
            yield DataDir(folder / "publisher", None), network
        except P2pfleetError as error:
            error.advice = without_folder_commands(error.advice)
            raise


def start_volunteers(
    output: Output,
    interruptions: Interruptions,
    place: DataDir,
    network: LocalNetwork,
    request: SubmitRequest,
) -> None:
    """Start volunteers that suit ``request``, and make ``place`` join their network."""
    memory_mb = usable_memory().total // 2**20
    volunteers, slots = network_size(request, usable_cores(), memory_mb)
    # The user owns these volunteers, so they accept any job that the machine can hold.
    unit_mb = min(2**20, max(memory_mb, VOLUNTEER_MEMORY_MB, request.memory_mb or 0))
    limits = f"memory_mb = {unit_mb}\nunit_cpu_s = 86400\ndisk_mb = {DISK_MB}\nmdns = false\n"
    for folder in (place.folder, *map(network.folder, range(volunteers))):
        make_folder(folder)
        write_file(folder / NODE_FILE, limits)
    output.note(f"starting a temporary network of {volunteers} volunteers on this machine")
    network.up(volunteers, 0, interruptions, slots=slots, while_we_live=True, foreground=True)
    join_network(place.folder, load_network(network.network_file))


def rescue_results(output: Output, place: DataDir, job: str, to: Destination) -> None:
    """Save what is settled before the temporary folder is deleted, and say where.

    An existing file is never replaced by partial results. If no file can be written, a results
    folder is, in the system's temporary folder as a last resort.
    """

    async def body(link: Link) -> list[Saved]:
        found = await link.call("job", job=job)
        if not found["settled"]:
            return []
        stem, parent = to.path.stem, to.path.parent
        choices = [
            Destination(unused_path(f"{stem}-results", "", folder))
            for folder in (parent, Path(tempfile.gettempdir()))
        ]
        if to.form is None:
            choices.insert(0, to)
        elif not is_over(found):
            choices.insert(
                0, Destination(unused_path(f"{stem}-partial", to.path.suffix, parent), to.form)
            )
        for choice in choices:
            with suppress(P2pfleetError):
                return [await save_results(link, output, place.folder, job, choice)]
        return []

    with suppress(P2pfleetError):  # the error that brought us here is the one to report
        for saved in with_embedded_node(output, place, body, ""):
            output.note(
                f"saved the {saved.job['settled']} of {saved.job['units']} units that were done"
            )
            for line in saved_lines(saved, None):
                output.note(line)
