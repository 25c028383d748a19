"""What the browser back end states of itself."""

from __future__ import annotations

import secrets
from typing import Final

from msgspec.structs import replace

from p2pfleet.adapters.browser.admission import ACCEPTS
from p2pfleet.ports.sandbox import Backend, SandboxProperty, SandboxReport

BROWSER: Final = Backend(
    name="browser",
    engine="onnxruntime-web in a browser tab, on WebAssembly or WebGPU",
    confinement="the browser's own sandbox, after the node has admitted the model",
    limits=(
        SandboxProperty("wall limit", True, "the node ends a unit that takes too long"),
        SandboxProperty("CPU limit", False, "only the wall limit applies"),
        SandboxProperty("memory limit", False, "the tab caps its engine's memory, not the GPU's"),
    ),
    accepts=ACCEPTS,
)


def in_tabs_only(native: SandboxReport) -> SandboxReport:
    """Return the report of a node whose sandbox only admits models, for tabs to run.

    The grade stays, because the sandbox still parses strangers' models. The numeric class is nobody
    else's, so no publisher expects its own processor's results from the node.
    """
    capability = replace(native.capability, numeric_class=secrets.token_bytes(32))
    return replace(native, capability=capability, backend=BROWSER)
