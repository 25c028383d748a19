"""The public Python API: ``from p2pfleet import Client``.

Use ``Client`` in scripts, notebooks and asyncio, and ``open_client`` in trio programs.
Names load on first use, so that the command line can import ``api.link`` without numpy.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from concurrent.futures import as_completed

    from p2pfleet.api.client import Client, PublishedJob
    from p2pfleet.api.completions import Completion
    from p2pfleet.api.errors import UnitFailed
    from p2pfleet.api.fit import fit_here
    from p2pfleet.api.job import JobWarning, Progress, TrioJob, UnitResult
    from p2pfleet.api.pending import MapFutures
    from p2pfleet.api.tasks import (
        Classification,
        ClassScore,
        Entities,
        Entity,
        Segment,
        Trained,
        Transcript,
    )
    from p2pfleet.api.terms import Terms
    from p2pfleet.api.trio_client import Job, TrioClient, open_client
    from p2pfleet.core.errors import P2pfleetError
    from p2pfleet.evidence.error_bound import ErrorBound
    from p2pfleet.tasks.sound.recordings import Recording
    from p2pfleet.training import SGD, Adam, Fitted, Round

__all__ = [
    "SGD",
    "Adam",
    "ClassScore",
    "Classification",
    "Client",
    "Completion",
    "Entities",
    "Entity",
    "ErrorBound",
    "Fitted",
    "Job",
    "JobWarning",
    "MapFutures",
    "P2pfleetError",
    "Progress",
    "PublishedJob",
    "Recording",
    "Round",
    "Segment",
    "Terms",
    "Trained",
    "Transcript",
    "TrioClient",
    "TrioJob",
    "UnitFailed",
    "UnitResult",
    "as_completed",
    "fit_here",
    "open_client",
]
_MODULES = {
    "concurrent.futures": ("as_completed",),
    ".client": ("Client", "PublishedJob"),
    ".fit": ("fit_here",),
    ".job": ("JobWarning", "Progress", "TrioJob", "UnitResult"),
    ".pending": ("MapFutures",),
    ".tasks": (
        *("ClassScore", "Classification", "Entities", "Entity"),
        *("Recording", "Segment", "Trained", "Transcript"),
    ),
    ".completions": ("Completion",),
    ".terms": ("Terms",),
    ".errors": ("UnitFailed",),
    ".trio_client": ("Job", "TrioClient", "open_client"),
    "..core.errors": ("P2pfleetError",),
    "..evidence.error_bound": ("ErrorBound",),
    "..training": ("SGD", "Adam", "Fitted", "Round"),
}


def __getattr__(name: str) -> object:
    for module, names in _MODULES.items():
        if name in names:
            return getattr(import_module(module, __name__), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
