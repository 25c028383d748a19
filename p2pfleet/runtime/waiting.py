"""Explain why a job waits for volunteers: their counts by cause, and the remedies."""

from p2pfleet.core.errors import option
from p2pfleet.core.model.job import Limits
from p2pfleet.core.rules.tabs import GENERATES, UNCHECKED
from p2pfleet.core.state.node.survey import ABLE, Cause, Group, Survey, TabGroup
from p2pfleet.ports.replies.jobs import NOT_FOR_TABS, TABS, CauseView, WaitingView

NOBODY_ADVICE = (
    "Check that volunteers run on this network ('p2pfleet peers' on one of them), that the "
    "bootstrap addresses in its network.toml are correct and reachable, and that no firewall "
    "blocks them."
)
_ENTRY_ADVICE = {
    None: NOBODY_ADVICE,
    True: "This node has reached the project's server, but no volunteer has reached this node. "
    "Share the project's link, which 'p2pfleet project show' prints, or invite volunteers to a "
    "closed project with 'p2pfleet network invite'.",
    False: "Volunteers reach this node through the project's host. Check that the host runs "
    "('p2pfleet status' on it), and that this machine can reach it ('p2pfleet doctor').",
}
_OTHERS_ADVICE = "Volunteers who have installed p2pfleet compute more jobs than tabs do."
_GENERATORS = (
    "Volunteers generate text on Linux, and on Windows and macOS once their owners turn on a "
    "suitable GPU (p2pfleet work gpu on) or trust the project (p2pfleet work trust). A GPU counts "
    "only once it has passed a test, which can take a minute after the node's start."
)
_TABS_ADVICE = {
    GENERATES: f"Text generation needs an installed p2pfleet. {_GENERATORS}",
    UNCHECKED: "The log of the node that serves the tabs says why the check failed.",
}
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
        "submit the job with {no_audit}, which prints no error bound. Volunteers on Windows and "
        "macOS take no job for one class, and no quantised or exact one unless they trust you.",
    ),
    "browser": (
        "compute{s} only in a browser, which cannot run this job",
        f"{_GENERATORS} A browser runs no unreviewed operators and no job for one numeric class. "
        "Even with a GPU, it runs no model with states or multimodal positions, such as Qwen3.5.",
    ),
    "skips": (
        "cannot compute this job",
        "'p2pfleet work' on a volunteer says why. In a browser, as on Windows and macOS, "
        "volunteers skip private and exact jobs, and those that exceed their memory or GPU.",
    ),
    "version": (
        "run{s} a p2pfleet that is too old for this job",
        "Ask the owners to run 'p2pfleet upgrade'.",
    ),
    "sandbox": (
        "{has} too weak a sandbox",
        "'p2pfleet doctor' on a volunteer says how to repair its sandbox; at grade C its owner can "
        "also run 'p2pfleet work trust', or add this node to trusted_publishers.",
    ),
    "runtime": (
        "{has} an older ONNX Runtime than the job or the network requires",
        "Ask the owners to upgrade p2pfleet and its package onnxruntime.",
    ),
    "required": (
        "{is} stopped by the project's requirement",
        "Stopped volunteers go on once their owners run 'p2pfleet upgrade'. 'p2pfleet project "
        "require' shows the requirement, and the project's owner ends it with --lift.",
    ),
    "not_chosen": (
        "{is} not chosen for this private job",
        "Start the chosen volunteers, or name others with {volunteers}.",
    ),
    "banned": (
        "{is} banned",
        "'p2pfleet project bans' lists the bans, and 'p2pfleet project unban' lifts one.",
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
        "A volunteer has not answered yet; 'p2pfleet status' on its machine says why it is idle.",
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
    able = len(found.peers(*ABLE)) + found.able_tabs
    connected = found.connected + sum(group.count for group in found.tabs)
    causes: list[CauseView] = []
    advice = []
    for group in found.groups:
        text, remedy = _described(group, asked, published, weights_bytes)
        causes.append({"cause": group.cause, "count": len(group.peers), "text": text})
        advice.append(remedy)
    for tabs in found.tabs:
        cause = NOT_FOR_TABS if tabs.reason else TABS
        causes.append({"cause": cause, "count": tabs.count, "text": _tabs_text(tabs)})
        advice.append(_TABS_ADVICE.get(tabs.reason, _OTHERS_ADVICE if tabs.reason else ""))
    summary = f"{connected} connected: {', '.join(one['text'] for one in causes)}"
    if not causes:
        summary, advice = "no volunteer is connected", [_ENTRY_ADVICE[found.entry]]
        if found.entry is False:
            summary += ", and neither is the project's host"
    elif 0 < able < found.needed:
        summary += f"; a unit needs {found.needed}"
        advice.append(f"Start more volunteers, or ask for fewer replicas with {option('quorum')}.")
    if (more := found.stopped - found.connected) > 0:
        summary += f"; at the hosts, the project's requirement stops {found.stopped:,}"
        advice = [*(advice if causes else ()), _WORDS["required"][1]]
    if more > 0 or _lack_a_version(found):
        summary += f"; {found.required.text} is required"
    if able < found.needed and found.outdated:
        summary += f"; peers that must upgrade p2pfleet first: {found.outdated:,}"
        advice = [*(advice if causes else ()), _WORDS["version"][1]]
    if able < found.needed and found.peers("numeric_class"):
        summary += f"; {option('audit', 0)} accepts other classes, without an error bound"
    view: WaitingView = {
        "connected": connected,
        "able": able,
        "needed": found.needed,
        "causes": causes,
        "summary": summary,
        "advice": " ".join(dict.fromkeys(filter(None, advice))),
    }
    if found.lone:
        view["summary"] += "; this machine casts the second vote"
        view["lone"] = (
            "only one volunteer can take the task, and a row needs a second vote, so this machine "
            "executes every row, not only its audits. That saves no time, except that generated "
            f"text is checked faster than it is written. With {option('quorum', 'trusted')}, a "
            "volunteer that has passed your checks decides rows alone, and its errors get through "
            "up to the bound"
        )
    return view


def _lack_a_version(found: Survey) -> bool:
    """Whether the project's requirement stops a connected volunteer."""
    return bool(found.peers("required") or (found.stopped and found.peers("runtime")))


def _tabs_text(group: TabGroup) -> str:
    tabs = "1 browser tab" if group.count == 1 else f"{group.count:,} browser tabs"
    if not group.reason:
        return f"{tabs} can compute the job"
    return f"{tabs} {'skips' if group.count == 1 else 'skip'} the job because {group.reason}"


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
        "memory_mb": asked.memory_mb,
        "cpu_s": asked.cpu_ms / 1000,
        "output_mb": asked.output_bytes >> 20,
        "use_memory": option("memory_mb", group.most >> 20),
        "use_cpu": option("cpu_s", group.most // 1000),
        "use_output": option("output_mb", group.most >> 20),
        "no_audit": option("audit", 0),
        **{name: option(name) for name in ("split", "exact", "volunteers")},
    }
    verbs = _SINGULAR if count == 1 else _PLURAL
    return f"{count} {phrase.format(**values, **verbs)}", remedy.format(**values)
