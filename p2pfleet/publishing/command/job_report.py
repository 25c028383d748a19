"""Make the HTML report of a job from the node that published it."""

from collections import deque
from contextlib import suppress
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.evidence.report.build import make_page
from p2pfleet.ports.control import BlockingLink


def page_of_job(link: BlockingLink, data_dir: Path, job: str, scratch: Path) -> str:
    """Return the page of an own job. The node writes its evidence into the folder ``scratch``."""
    from p2pfleet.publishing.command.single_file import JobResults

    results = JobResults(link, data_dir, job)
    with suppress(P2pfleetError):  # the evidence outlives the outputs
        deque(results.batches() if results.first_index().is_file() else (), 0)
    results.write_folder(scratch, results.counts, outputs=False)
    return make_page(scratch, outputs=False)
