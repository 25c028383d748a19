"""The public Python API: ``from p2pfleet import Client``.

Use ``Client`` in scripts, notebooks and asyncio, and ``open_client`` in trio programs.
"""

from concurrent.futures import as_completed

from p2pfleet.api.client import Client, PublishedJob
from p2pfleet.api.fit import fit_here
from p2pfleet.api.job import JobWarning, Progress, TrioJob, UnitResult
from p2pfleet.api.terms import Terms, UnitFailed
from p2pfleet.api.trio_client import Job, TrioClient, open_client
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.training import SGD, Adam, Fitted, Round

__all__ = [
    "SGD",
    "Adam",
    "Client",
    "Fitted",
    "Job",
    "JobWarning",
    "P2pfleetError",
    "Progress",
    "PublishedJob",
    "Round",
    "Terms",
    "TrioClient",
    "TrioJob",
    "UnitFailed",
    "UnitResult",
    "as_completed",
    "fit_here",
    "open_client",
]
