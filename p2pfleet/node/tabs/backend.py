"""Declare the properties and capabilities of the browser back end."""

import secrets
from typing import Final

from msgspec.structs import replace

from p2pfleet.adapters.browser.engine import VERSION
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.needs import CLASS
from p2pfleet.core.rules.consent import version_at_least
from p2pfleet.core.rules.tabs import ACCEPTS, OWN_ACCEPTS
from p2pfleet.ports.sandbox import Backend, Sandbox, SandboxProperty, SandboxReport
from p2pfleet.sandbox.unconfined import UNCONFINED

BROWSER: Final = Backend(
    name="browser",
    engine="onnxruntime-web in a browser tab, on WebAssembly or WebGPU",
    confinement="the browser's own sandbox, after the node has admitted the model",
    limits=(
        SandboxProperty("wall limit", True, "the node ends a unit that takes too long"),
        SandboxProperty("CPU limit", False, "only the wall limit applies"),
        SandboxProperty("memory limit", False, "the tab caps its engine's memory and GPU buffers"),
    ),
    accepts=ACCEPTS,
)
OWN_BROWSER: Final = replace(BROWSER, in_browser=True, accepts=OWN_ACCEPTS)


def tab_engine(strangers: Sandbox) -> str:
    """Return the version of the tabs' engine, or of an older one that admits their models."""
    admits = strangers.report.capability.onnxruntime if strangers.executes else ""
    return admits if admits and not version_at_least(admits, VERSION) else VERSION


def stated(backend: Backend, strangers: Sandbox, trusts_some: bool) -> SandboxReport:
    """Return what a node with this back end and executor states (``protocol/volunteers.md``).

    A node that computes only in tabs declares a numeric class that is nobody else's, so that no
    publisher expects its own processor's results from it.
    """
    native = strangers.report
    if backend.open is not None:
        return native
    own_class, found = secrets.token_bytes(32), native.capability
    if strangers.executes:
        # The sandbox still admits strangers' models, so its grade and its version count too.
        older = tab_engine(strangers)
        return replace(
            native, capability=Capability(found.grade, own_class, older), backend=backend
        )
    reason = "Strangers' models run only in a browser's sandbox, which p2pfleet does not test."
    if trusts_some and backend.in_browser:
        reason += " Those of trusted publishers run natively, " + (
            "with no sandbox." if native.backend == UNCONFINED else "in a sandbox of grade C."
        )
    admitted = "by Python code in a process of its own, without onnxruntime"
    return SandboxReport(
        Capability("B", own_class, VERSION),
        (SandboxProperty("admission", True, admitted), *BROWSER.limits),
        reason,
        "Keep the browser up to date.",
        backend,
    )


def without_class(native: SandboxReport) -> SandboxReport:
    """Return the report for the native jobs of a node that declares another class."""
    return replace(
        native, backend=replace(native.backend, accepts=native.backend.accepts - {CLASS})
    )
