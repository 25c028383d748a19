"""Print which work a machine can do, and ask the questions about trust and the GPU."""

from collections.abc import Collection
from pathlib import Path
from typing import Final

import click

from p2pfleet.cli.node.consent_screen import row
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.node.data_dir import folder_option
from p2pfleet.ports.replies.node import AbilitiesView

_REMEDIES: Final = {
    "gpu": "to turn the GPU on: p2pfleet work gpu on",
    "trust": "to trust the project, with {}: p2pfleet work trust",
    "memory": "to give more memory: p2pfleet ui",
}


def work_lines(found: AbilitiesView, label: str = "can do") -> list[str]:
    """Say what the machine does and skips."""
    return row(label, " ".join(one["text"] for one in found["work"]))


def ability_lines(found: AbilitiesView, folder: Path) -> list[str]:
    """Add to :func:`work_lines` who is trusted, and the commands for the project in ``folder``."""
    lines, trust = work_lines(found), found["trust"]
    sandbox = "a weak sandbox" if trust and trust.get("sandboxed") else "no sandbox"
    if trust and (trust["trusted"] or trust["configured"]):
        lines += [f"trusted   {key}: {sandbox}" for key in trust["trusted"]]
        lines += [f"trusted   {key}: {sandbox}, by node.toml" for key in trust["configured"]]
        lines += [f"untrusted {key}: also publishes here" for key in trust["untrusted"]]
    wanted = {remedy for one in found["work"] for remedy in one["remedies"]}
    where = folder_option(folder)
    return lines + [
        f"more work {text.format(sandbox)}{where}"
        for key, text in _REMEDIES.items()
        if key in wanted
    ]


def confirm_trust(output: Output, config: NodeConfig, keys: Collection[PeerId], asks: bool) -> bool:
    """Show the keys and the risk. The answer is yes unless it ``asks``; then no is the default."""
    from p2pfleet.node.project.trust import trust_risk, trusted_confinement

    gain = "With trust, this machine computes at native speed, and also generates text."
    _show_keys(output, "Trust", f"{gain} {trust_risk(config)}", keys)
    return not asks or click.confirm(f"Run their models {trusted_confinement(config)}?", err=True)


def confirm_native_gpu(
    output: Output, config: NodeConfig, keys: Collection[PeerId], asks: bool
) -> bool:
    """Show the native GPU's risk and the keys, and answer as :func:`confirm_trust` does."""
    from p2pfleet.node.gpus.consent import native_terms

    _show_keys(output, "PyTorch", native_terms(config.devices), keys)
    return not asks or click.confirm("Run their models on the GPU, without a sandbox?", err=True)


def _show_keys(output: Output, label: str, risk: str, keys: Collection[PeerId]) -> None:
    text = f"{risk} Trust holds only for these keys, until 'p2pfleet work untrust' or 'leave':"
    listed = sorted(map(peer_text, keys)) or ["none yet; name one with 'p2pfleet work trust PEER'"]
    for line in ("", *row(label, text), *(f"{'':<10}{key}" for key in listed)):
        output.note(line)


def confirm_gpu(output: Output, asks: bool) -> bool:
    """Show the GPU's use and risk, and answer as :func:`confirm_trust` does."""
    from p2pfleet.node.abilities import GPU_RISK

    text = f"A GPU that passes a test can compute too, and generate text. {GPU_RISK}"
    for line in ("", *row("GPU", text)):
        output.note(line)
    return not asks or click.confirm("Use the GPU?", err=True)
