"""``--local``: a temporary network of volunteers on this machine, for one job."""

from __future__ import annotations

import math
import signal
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.cli.hints import without_folder_commands
from p2pfleet.cli.jobs.destination import Destination, unused_path
from p2pfleet.cli.jobs.saving import Saved, save_results, saved_lines
from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.jobs.submit.request import VOLUNTEER_MEMORY_MB, SubmitRequest
from p2pfleet.node.data_dir import DataDir, make_folder
from p2pfleet.node.signals import Interruptions
from p2pfleet.system import usable_cores, usable_memory
from p2pfleet.testnet.temporary import temporary_network

if TYPE_CHECKING:
    from p2pfleet.api.link import Link

MAX_VOLUNTEERS = 4
SLOTS_A_VOLUNTEER = 8
"""Up to this, more cores become more slots: every further node costs time and memory."""
CONFIDENCE_VOLUNTEERS = 6
"""With ``--confidence``, unknown volunteers need several votes for each unit."""
DISK_MB = 2**20
"""No quota in effect: the nodes hold one job, and notice a full disk themselves."""


def network_size(request: SubmitRequest, cores: int, memory_mb: int) -> tuple[int, int]:
    """Return the number of volunteers, and of slots for each, that suit a job and a machine."""
    votes = CONFIDENCE_VOLUNTEERS if request.confidence else request.least_votes
    fit = memory_mb // (request.memory_mb or VOLUNTEER_MEMORY_MB)
    volunteers = max(votes, min(math.ceil(min(cores, fit) / SLOTS_A_VOLUNTEER), MAX_VOLUNTEERS))
    return volunteers, max(1, min(math.ceil(cores / volunteers), fit // volunteers))


@contextmanager
def temporary_place(
    interruptions: Interruptions, request: SubmitRequest
) -> Iterator[tuple[DataDir, Callable[[Output], None]]]:
    """Start a publisher and volunteers that suit ``request``, while the block prepares the job.

    Errors in the block suggest no command that needs the network or its folders.

    Yields:
        The publisher's data folder, and a function that waits until the nodes are connected.
    """
    memory_mb = usable_memory().total // 2**20
    volunteers, slots = network_size(request, usable_cores(), memory_mb)
    # The user owns these volunteers, so they accept any job that the machine can hold.
    unit_mb = min(2**20, max(memory_mb, VOLUNTEER_MEMORY_MB, request.memory_mb or 0))
    limits = f"memory_mb = {unit_mb}\nunit_cpu_s = 86400\ndisk_mb = {DISK_MB}\nmdns = false\n"
    with temporary_network("local", interruptions, lambda _: None) as (_, network):
        for folder in map(network.folder, range(volunteers + 1)):
            make_folder(folder)
            write_file(folder / NODE_FILE, limits)
        starter = ThreadPoolExecutor(1)

        def wait(output: Output) -> None:
            some = f"{volunteers} volunteers" if volunteers > 1 else "1 volunteer"
            output.note(f"starting a temporary network of {some} on this machine")
            started.result()

        try:
            with interruptions.held():
                # Signals reach only the main thread, so the other one has nothing to defer.
                started = starter.submit(
                    network.up, volunteers + 1, 0, Interruptions(),
                    slots=slots, while_we_live=True, foreground=True, publisher=True,
                )  # fmt: skip
            yield DataDir(network.folder(0), None), wait
        except P2pfleetError as error:
            error.advice = without_folder_commands(error.advice)
            raise
        finally:
            with interruptions.held():
                network.abandon()
                starter.shutdown()
                for node in network.nodes:  # their folders are deleted, so nothing needs saving
                    network.signal(node.number, signal.SIGKILL)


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
        for saved in with_job_node(output, place, body):
            output.note(
                f"saved the {saved.job['settled']} of {saved.job['units']} units that were done"
            )
            for line in saved_lines(saved, None):
                output.note(line)
