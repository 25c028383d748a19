"""p2pfleet: peer-to-peer volunteer computing for ONNX models.

Parked cars and idle machines find each other over libp2p, run researchers' work units in sandboxed
processes, and certify the results with quorum signatures. Start with :class:`Client`; docs/api.md
is the reference.
"""

import os as _os

# onnxruntime reads this on import; by default recent wheels send telemetry and start threads.
_os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")

__version__ = "0.8.0"

_API = (
    "SGD", "Adam", "Classification", "Client", "Fitted", "Job", "JobWarning", "P2pfleetError",
    "Progress", "PublishedJob", "Round", "Terms", "TrioClient", "TrioJob", "UnitFailed",
    "UnitResult", "Completion", "ErrorBound", "MapFutures", "as_completed", "fit_here",
    "open_client", "Segment", "Transcript", "Recording", "Entity", "Entities",
    "Trained", "ClassScore",
)  # fmt: skip


def __getattr__(name: str) -> object:
    """Import the API on first use: most commands and all sandbox processes do not need it.

    The import is by name because no lower layer may import ``api``. ``__init__.pyi`` has the types.
    """
    if name not in _API:
        raise AttributeError(f"module 'p2pfleet' has no attribute {name!r}")
    import importlib

    module = "p2pfleet.core.errors" if name == "P2pfleetError" else "p2pfleet.api"
    return getattr(importlib.import_module(module), name)


def __dir__() -> "list[str]":  # quoted for install.py, which runs on Python 3.8
    return sorted({*globals(), *_API})
