"""Describe the work that a machine can do, and how to do more (``docs/reference/volunteering.md``).

The project's page, ``join``, ``status`` and the dashboard all show these sentences.
"""

from typing import Final, Literal, NamedTuple

from p2pfleet.config.devices import BROWSER_MB, TAB_MB
from p2pfleet.core.rules.tabs import MODEL_MAX_BYTES, WEIGHTS_MAX_BYTES, browser_bytes
from p2pfleet.ports.replies.node import Ability, Remedy, Work

Where = Literal["native", "browser", "tabs", "nowhere"]
Trust = Literal["unavailable", "none", "some", "all"]
Gpu = Literal["off", "unprobed", "failed", "passed"]

_INFERENCE: Final = "Embeds, classifies, reranks and transcribes"
_ALL: Final = "Embeds, classifies, reranks, transcribes and generates text"
_ONE_CLASS: Final = "jobs whose results depend on the kind of processor"
_FITS_GPU: Final = (
    f"if the model has at most {WEIGHTS_MAX_BYTES[True] >> 30} GiB, the job is not exact, and the "
    "GPU is fast enough for it"
)


class Setup(NamedTuple):
    """A machine's settings.

    Attributes:
        where: Where strangers' models run. ``tabs`` are those of paired devices or visitors.
        trust: For how many of the project's publishers models run natively instead.
        unit_mb: The owner's memory limit for a unit, if it is known.
        browser_mb: The memory for jobs in its own browser, if it is known.
    """

    where: Where
    trust: Trust = "unavailable"
    gpu: Gpu = "off"
    unit_mb: int | None = None
    browser_mb: int | None = None


def abilities(setup: Setup, download_mb: int = 0, memory_mb: int = 0) -> list[Ability]:
    """Say what a machine can do for a project that states these sizes; 0 is not stated."""
    trust: list[Remedy] = ["trust"] if setup.trust in ("none", "some") else []
    if setup.where == "native":
        found = [_row("all", "yes", f"{_ALL}.")]
    elif setup.trust == "all":
        found = [_row("all", "yes", f"{_ALL}, natively, since you trust the publishers.")]
        if setup.where == "browser":
            found.append(_row("special", "no", f"Skips {_ONE_CLASS}."))
    elif setup.where == "nowhere":
        found = [_row("all", "no", "Runs no jobs: its sandbox or browser cannot be used.", *trust)]
    else:
        small = setup.where == "tabs" and setup.gpu == "off"
        how = "with small models only" if small else "in a browser, which is slower"
        private = f"Skips private jobs, and {_ONE_CLASS}."
        found = [
            _row("inference", "partly" if small else "yes", f"{_INFERENCE}, {how}."),
            _generation(setup, trust),
            _row("special", "no", private, *trust),
            *(_beyond_browser(setup, download_mb, memory_mb, trust)),
        ]
    if setup.trust == "some" and setup.where != "native":
        text = f"{_ALL} natively for the publishers that you trust. For the others:"
        found.insert(0, _row("all", "partly", text))
    if setup.unit_mb is not None and memory_mb > setup.unit_mb:
        text = (
            f"Skips the project's largest jobs: a unit needs up to {memory_mb:,} MiB of memory, "
            f"and the limit is {setup.unit_mb:,} MiB."
        )
        if setup.where == "native" and memory_mb < 2 * setup.unit_mb:
            text += " A language model may still fit, since its weights count only once here."
        found.append(_row("largest", "no", text, "memory"))
    return found


def _generation(setup: Setup, trust: list[Remedy]) -> Ability:
    if setup.gpu == "passed":
        return _row("generation", "partly", f"Generates text on the GPU, {_FITS_GPU}.", *trust)
    if setup.gpu == "unprobed":
        text = f"Generates text once the GPU has passed a test, {_FITS_GPU}."
        return _row("generation", "partly", text, *trust)
    if setup.gpu == "failed":
        return _row("generation", "no", "Generates no text: no GPU has passed the test.", *trust)
    if setup.where == "tabs":
        return _row("generation", "no", "Generates no text.")
    unless = "turn on a suitable GPU" + (" or trust the project" if trust else "")
    return _row("generation", "no", f"Generates no text, unless you {unless}.", "gpu", *trust)


def _beyond_browser(
    setup: Setup, download_mb: int, memory_mb: int, trust: list[Remedy]
) -> list[Ability]:
    if setup.where != "browser" or not (download_mb or memory_mb):
        return []
    size, memory = download_mb << 20, memory_mb << 20
    if size > WEIGHTS_MAX_BYTES[False]:
        text = (
            f"Loads models of up to {WEIGHTS_MAX_BYTES[False] >> 20:,} MiB, or "
            f"{WEIGHTS_MAX_BYTES[True] >> 20:,} MiB for text generation; the project's have up to "
            f"{download_mb:,} MiB."
        )
        return [_row("largest", "partly", text, *trust)]
    # A project does not say whether its models have separate weights.
    whole = browser_bytes(memory, size, 0) if size <= MODEL_MAX_BYTES else 0
    needed_mb = max(whole, browser_bytes(memory, 0, size)) >> 20
    if setup.browser_mb is None:
        text = (
            f"Needs up to {needed_mb:,} MiB for the project's largest jobs, plus {BROWSER_MB} MiB "
            f"for the browser and {TAB_MB} MiB for each core."
        )
        return [_row("largest", "partly", text)]
    text = (
        f"May skip the project's largest jobs: in the browser they need up to {needed_mb:,} MiB, "
        f"which is {needed_mb - setup.browser_mb:,} MiB more than the memory limit leaves."
    )
    return [_row("largest", "partly", text, "memory")] if needed_mb > setup.browser_mb else []


def _row(work: Work, can: Literal["yes", "partly", "no"], text: str, *remedies: Remedy) -> Ability:
    return Ability(work=work, can=can, text=text, remedies=list(remedies))
