"""Explain why a job waits for volunteers: their counts by cause, and the remedies."""

from __future__ import annotations

from p2pfleet.core.errors import option
from p2pfleet.core.model.job import Limits
from p2pfleet.core.state.node.survey import ABLE, Cause, Group, Survey
from p2pfleet.runtime.replies.jobs import WaitingView

NOBODY_ADVICE = (
    "Check that volunteers run on this network ('p2pfleet peers' on one of them), that the "
    "bootstrap addresses in its network.toml are correct and reachable, and that no firewall "
    "blocks them."
)
_WEIGHTS_ADVICE = (
    "The model's weights alone take {weights_mb:,} MiB. Ask the owners to set "
    "'memory_mb = {memory_mb}' in node.toml, or use a smaller or quantised model."
)

_SINGULAR = {"s": "s", "has": "has", "is": "is"}
_PLURAL = {"s": "", "has": "have", "is": "are"}
# For each cause: what is said of its volunteers, and the remedy.
_WORDS: dict[Cause, tuple[str, str]] = {
    "working": ("take{s} part", ""),
    "memory": (
        "allow{s} at most {mib:,} MiB",
        "The job asks for {memory_mb:,} MiB of memory for a unit. Use {use_memory}, with "
        "smaller units ({split}) if necessary, or ask the owners to raise memory_mb.",
    ),
    "cpu": (
        "allow{s} at most {seconds:,} s of processor time",
        "The job asks for {cpu_s:,g} s for a unit. Use {use_cpu}, with smaller units "
        "({split}) if necessary, or ask the owners to raise unit_cpu_s.",
    ),
    "output": (
        "allow{s} at most {mib:,} MiB of output",
        "The job asks for {output_mb:,} MiB of output for a unit. Use {use_output}, with "
        "smaller units ({split}) if necessary.",
    ),
    "contrib_ops": (
        "refuse{s} com.microsoft operators",
        "Use an export of the model with standard operators only, or ask the owners to remove "
        "'contrib_ops = false' from node.toml.",
    ),
    "all_contrib_ops": (
        "accept{s} only the reviewed com.microsoft operators",
        "Use an export of the model without the other operators, or ask the owners to set "
        "'contrib_ops = true' in node.toml.",
    ),
    "numeric_class": (
        "{has} another numeric class than this node",
        "The job's results depend on the processor, so this node can audit only volunteers of its "
        "own class. Publish from a machine like theirs, use a float32 model without {exact}, or "
        "submit the job with {no_audit}, which prints no error bound.",
    ),
    "browser": (
        "compute{s} only in a browser, which cannot run this job",
        "Browsers run no text generation, separate weights or unreviewed operators. The job needs "
        "volunteers on Linux, or owners who add this node to trusted_publishers.",
    ),
    "version": (
        "run{s} a p2pfleet that is too old for this job",
        "Ask the owners to upgrade. If the job needs volunteers of release 0.1.0, submit it again "
        "with {no_batch} while they are connected; its model must have only standard operators and "
        "at most 64 inputs and outputs.",
    ),
    "sandbox": (
        "{has} too weak a sandbox",
        "'p2pfleet doctor' on a volunteer says how to repair its sandbox; at grade C its owner can "
        "also add this node to trusted_publishers.",
    ),
    "runtime": (
        "{has} an older ONNX Runtime than the network requires",
        "Ask the owners to upgrade p2pfleet.",
    ),
    "not_chosen": (
        "{is} not chosen for this private job",
        "Start the chosen volunteers, or name others with {volunteers}.",
    ),
    "distrusted": (
        "{is} excluded for wrong results",
        "'p2pfleet reputation' shows why volunteers are excluded.",
    ),
    "unlisted": (
        "{is} not available to this node, which is not one of the project's publishers",
        "Ask the project's owner to run 'p2pfleet project update --publisher PEER' with this "
        "node's peer id, which 'p2pfleet identity show' prints. The job then continues by itself.",
    ),
    "unavailable": (
        "{is} not available",
        "A volunteer is not available while it is paused, which is usual in the first minute after "
        "its start, or if it does not work for this publisher; 'p2pfleet status' on its machine "
        "says why.",
    ),
    "willing": (
        "{has} not joined yet",
        "A volunteer that has not joined may still be downloading the model, lack disk space or "
        "skip the job's subject; 'p2pfleet work' on its machine says why.",
    ),
    "unknown": (
        "report{s} no limits",
        "Release 0.1.0 reports neither its limits nor a pause; 'p2pfleet status' on its machine "
        "says why it is idle.",
    ),
}


def waiting_view(
    found: Survey, asked: Limits, *, published: bool = True, weights_bytes: int = 0
) -> WaitingView:
    """Describe a survey.

    Args:
        found: The connected volunteers by cause.
        asked: The job's limits.
        weights_bytes: The size of the weights beside its model.
        published: False for an estimate, where nobody can have joined yet.
    """
    able = len(found.peers(*ABLE))
    described = [_described(group, asked, published, weights_bytes) for group in found.groups]
    summary = f"{found.connected} connected: {', '.join(text for text, _ in described)}"
    advice = [remedy for _, remedy in described if remedy]
    if not found.groups:
        summary, advice = "no volunteer is connected", [NOBODY_ADVICE]
    elif 0 < able < found.needed:
        summary += f"; a unit needs {found.needed}"
        advice.append(f"Start more volunteers, or ask for fewer replicas with {option('quorum')}.")
    if able < found.needed and found.peers("numeric_class"):
        summary += f"; {option('audit', 0)} accepts other classes, without an error bound"
    return {
        "connected": found.connected,
        "able": able,
        "needed": found.needed,
        "causes": [
            {"cause": group.cause, "count": len(group.peers), "text": text}
            for group, (text, _) in zip(found.groups, described, strict=True)
        ],
        "summary": summary,
        "advice": " ".join(advice),
    }


def _described(group: Group, asked: Limits, published: bool, weights_bytes: int) -> tuple[str, str]:
    """Return a group's phrase and its remedy."""
    phrase, remedy = _WORDS[group.cause]
    count = len(group.peers)
    if group.cause == "willing" and not published:
        return f"{count} can take the job", ""
    if group.cause == "memory" and weights_bytes >= group.most:
        remedy = _WEIGHTS_ADVICE
    values = {
        "weights_mb": weights_bytes >> 20,
        "mib": group.most >> 20,
        "seconds": group.most // 1000,
        "memory_mb": asked.memory_bytes >> 20,
        "cpu_s": asked.cpu_ms / 1000,
        "output_mb": asked.output_bytes >> 20,
        "use_memory": option("memory_mb", group.most >> 20),
        "use_cpu": option("cpu_s", group.most // 1000),
        "use_output": option("output_mb", group.most >> 20),
        "no_audit": option("audit", 0),
        "no_batch": option("batch", 1),
        **{name: option(name) for name in ("split", "exact", "volunteers")},
    }
    verbs = _SINGULAR if count == 1 else _PLURAL
    return f"{count} {phrase.format(**values, **verbs)}", remedy.format(**values)
