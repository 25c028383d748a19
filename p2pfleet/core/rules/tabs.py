"""Decide from its manifest and unit table whether tabs can compute a job (``protocol/tabs.md``).

Each check returns a clause that follows "because", or an empty string if it finds no obstacle.
"""

from collections.abc import Iterable
from typing import Final

from p2pfleet.core.model.job import Exact, PrivateTable, UnitTable
from p2pfleet.core.model.needs import (
    ALL_CONTRIB_OPS,
    BATCHES,
    CLASS,
    CONTRIB_OPS,
    DRAFTS,
    EVERY_NEED,
    FLOAT_PRODUCTS,
    FULL_OPTIMIZATION,
    GENERATION,
    MANY_TENSORS,
    PICTURES,
    SOURCES,
    STATE_OPS,
    STATES,
    UNFUSED,
    WEIGHTS,
)
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import needs_of

ACCEPTS: Final = frozenset(
    {BATCHES, CONTRIB_OPS, FLOAT_PRODUCTS, FULL_OPTIMIZATION, MANY_TENSORS, UNFUSED}
)
OWN_ACCEPTS: Final = ACCEPTS | {WEIGHTS}
"""The needs that a node's own browser meets."""
GPU_ACCEPTS: Final = EVERY_NEED - {ALL_CONTRIB_OPS, CLASS, PICTURES, SOURCES, STATE_OPS, STATES}
"""Those that it meets with a GPU that has passed the probe."""
MODEL_MAX_BYTES: Final = 2**30
"""The engine holds a model twice while it loads, in an address space of 4 GiB."""
MEMORY_MAX_BYTES: Final = 2 * 2**30
"""The most that the script offers to a job."""
ADDRESS_BYTES: Final = 2**32
"""The engine's memory, and its offsets into the weights, end here."""
BESIDE_WEIGHTS_BYTES: Final = 2**29
WEIGHTS_MAX_BYTES: Final = {False: ADDRESS_BYTES - BESIDE_WEIGHTS_BYTES, True: ADDRESS_BYTES}
"""By whether the job generates; then the weights are not in the engine's own memory."""
INPUT_MAX_BYTES: Final = 16 * 2**20

PRIVATE: Final = "it is private"
GENERATES: Final = "it generates text, which tabs do not"
NEEDS_GPU: Final = "a browser does text generation only on a GPU that has passed a test"
HAS_STATES: Final = (
    "its model has layers with a state or multimodal positions, which a browser does not run"
)
EXACT_FLOATS: Final = "its floating-point outputs are compared exactly"
UNCHECKED: Final = "its model could not be checked yet, which is being tried again"


def unfit_for_tabs(manifest: Manifest, needs: Iterable[str]) -> str:
    """Return why no tab can run a job with these needs."""
    lacking = sorted(set(needs) - ACCEPTS)
    if GENERATION in lacking:
        return GENERATES
    if WEIGHTS in lacking:
        return "its model keeps its weights in separate files, which tabs cannot load"
    if why := _unfit_for_engine(manifest, lacking):
        return why
    if manifest.limits.memory_bytes > MEMORY_MAX_BYTES:
        return f"it needs more than {MEMORY_MAX_BYTES >> 20:,} MiB of memory"
    return ""


def unfit_for_own_browser(manifest: Manifest, needs: Iterable[str], weights_bytes: int) -> str:
    """Return why a node's own browser cannot run a job, even with a GPU and enough memory."""
    wanted = set(needs)
    if why := _unfit_for_engine(manifest, sorted(wanted - GPU_ACCEPTS)):
        return why
    if GENERATION in wanted and DRAFTS not in wanted:
        return "its answers must be equal token for token, which a GPU does not promise"
    if weights_bytes > (most := WEIGHTS_MAX_BYTES[GENERATION in wanted]):
        return f"its weights have {weights_bytes >> 20:,} MiB; a browser loads {most >> 20:,} MiB"
    return ""


def browser_bytes(memory_bytes: int, model_bytes: int, weights_bytes: int) -> int:
    """Return the most that a job with this memory limit takes in a node's own browser.

    The browser holds two more copies of the model, and the weights twice while it loads them.
    """
    loading = weights_bytes and 2 * weights_bytes + min(BESIDE_WEIGHTS_BYTES, weights_bytes)
    return max(min(memory_bytes, ADDRESS_BYTES), loading) + 2 * model_bytes


def _unfit_for_engine(manifest: Manifest, lacking: list[str]) -> str:
    if any(need.startswith(CLASS) for need in lacking):
        return "its results depend on the kind of processor, so it is for one numeric class"
    if STATE_OPS in lacking or STATES in lacking:
        return HAS_STATES
    if lacking:
        return f"it needs {ascii(lacking[0])[:40]}, which tabs do not support"
    if manifest.model_bytes > MODEL_MAX_BYTES:
        return f"its model is larger than {MODEL_MAX_BYTES >> 20:,} MiB"
    return ""


def unfit_outputs(manifest: Manifest, dtypes: Iterable[str]) -> str:
    """Return why a tab's outputs of these types would not count."""
    exact = isinstance(manifest.comparison, Exact)
    return EXACT_FLOATS if exact and any(dtype.startswith("float") for dtype in dtypes) else ""


def unfit_for_visitors(
    manifest: Manifest, needs: Iterable[str], private: bool, input_bytes: int = 0
) -> str:
    """Return why no stranger's tab gets a job whose largest input has ``input_bytes``."""
    if private:
        return PRIVATE
    if why := unfit_for_tabs(manifest, needs):
        return why
    if manifest.effort.budget is not None:
        return "it has a budget of executions"
    if input_bytes > INPUT_MAX_BYTES:
        return f"a unit's input is over {INPUT_MAX_BYTES >> 20} MiB"
    return ""


def unfit_table(manifest: Manifest, table: UnitTable) -> str:
    """Apply :func:`unfit_for_visitors` to a job's unit table."""
    largest = max((unit.length for unit in table.units), default=0)
    return unfit_for_visitors(manifest, needs_of(table), isinstance(table, PrivateTable), largest)


def beyond_tab(manifest: Manifest, memory_bytes: int, download_bytes: int) -> str:
    """Return why a job is too large for a tab with these limits."""
    for size, limit, text in (
        (manifest.limits.memory_bytes, memory_bytes, "it needs {} of memory, and {} are offered"),
        (manifest.model_bytes, download_bytes, "its model has {}, and {} were agreed at Start"),
    ):
        if size > limit:
            return text.format(f"{-(-size >> 20):,} MiB", f"{limit >> 20:,} MiB")
    return ""
