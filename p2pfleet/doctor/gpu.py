"""Probe and measure this machine's GPU, in a browser that is started for that."""

from pathlib import Path
from typing import Final

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.doctor.finding import Finding
from p2pfleet.node.tabs.gpu_probe import measure, probe
from p2pfleet.node.tabs.own_pages import gpu_tab
from p2pfleet.ports.sandbox import ExecutionFault, Sandbox
from p2pfleet.ports.tabs import Tab, Unsuited
from p2pfleet.sandbox import SandboxConfig, open_executors

PATIENCE_S: Final = 600.0
_ADVICE: Final = (
    "The browser uses no GPU. If this machine has one, update its driver and the browser, and try "
    "again; the node works on the processor meanwhile."
)


async def gpu(data_dir: Path) -> list[Finding]:
    """Return the adapter and the probe's verdict, and the rate if it has passed."""
    found: list[Finding] = []
    try:
        with trio.move_on_after(PATIENCE_S):
            async with open_executors(SandboxConfig(nice=0, idle=False), in_tabs=True) as ours:
                async with gpu_tab(data_dir) as tab:
                    await _examine(tab, ours.strangers, found)
                return found
        seen = f"the test did not finish within {PATIENCE_S:.0f} s"
        return [*found, Finding("GPU test", "warning", seen)]
    except P2pfleetError as error:
        return [Finding("GPU test", "warning", error.message, error.suggestion)]


async def _examine(tab: Tab, sandbox: Sandbox, found: list[Finding]) -> None:
    try:
        result = await probe(tab, sandbox)
        if adapter := result["adapter"]:
            found.append(Finding("GPU adapter", "ok", adapter))
        if not result["passed"]:
            found.append(Finding("GPU probe", "warning", f"refused: {result['verdict']}", _ADVICE))
            return
        found.append(Finding("GPU probe", "ok", f"passed: {result['verdict']}"))
        tokens_per_s, weights = await measure(tab, sandbox, adapter)
    except (ExecutionFault, Unsuited) as error:
        found.append(Finding("GPU test", "warning", getattr(error, "reason", str(error))))
        return
    seen = (
        f"{2 * weights * tokens_per_s / 1e9:,.2f} GFLOP/s: {tokens_per_s:,.0f} prompt tokens a "
        f"second with a test model of {weights / 1e6:.2g} million int4 weights"
    )
    found.append(Finding("GPU rate", "ok", seen))
