"""Check the owner's browser tabs: paired devices, and this machine's browser."""

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, suggest
from p2pfleet.core.rules.consent import version_at_least
from p2pfleet.doctor.finding import CheckContext, Finding, Level
from p2pfleet.node.project.folders import home_of, project_folders
from p2pfleet.node.project.trust import trusted_in
from p2pfleet.node.tabs.device_text import device_text, gpu_work_text
from p2pfleet.node.tabs.pairing import devices_file
from p2pfleet.ports.replies.sandbox import BrowserView, TabsView

_ON_DEMAND = "it runs only while there is work"


def tabs(context: CheckContext) -> list[Finding]:
    """Return findings only for the kinds of tabs that the node has."""
    running = None if context.status is None else context.status.get("devices")
    devices = _devices(context, running)
    paired = any(one.level == "ok" for one in devices)
    found = [
        *_browser(context, running, paired),
        *devices,
        *_gpu(context, running["gpu"] if running else None),
    ]
    return found and [*found, *_engine(context.config)]


def uses_gpu(context: CheckContext) -> bool:
    """Whether the node is set to use its GPU, also by a flag, and nothing known prevents that."""
    devices = context.status and context.status.get("devices")
    if devices and (view := devices["gpu"] or devices["browser"]) and view.get("probe"):
        return True
    if context.config is None or not context.config.devices.gpu:
        return False
    from p2pfleet.node.tabs.own_browser import browser_obstacle

    return browser_obstacle(context.config) is None


def _in_browser(config: NodeConfig | None) -> bool:
    from p2pfleet.node.machine import backend_for

    return backend_for(config).in_browser


def _engine(config: NodeConfig | None) -> list[Finding]:
    from p2pfleet.adapters.browser.engine import VERSION

    asked = None if config is None else config.network.requirement
    if config is None or asked is None or version_at_least(VERSION, asked.onnxruntime):
        return []
    seen = f"the network requires onnxruntime {asked.onnxruntime}, but tabs have {VERSION}"
    only = _in_browser(config) or config.devices.only
    return [Finding("tabs", "problem" if only else "warning", seen, "Run 'p2pfleet upgrade'.")]


def _browser(context: CheckContext, running: TabsView | None, paired: bool) -> list[Finding]:
    """Check the browser for strangers' jobs. A paired tab or trust can stand in for it."""
    from p2pfleet.node.tabs.own_browser import browser_obstacle, missing_browser
    from p2pfleet.system.browsers import browser_name, find_browser

    config = context.config
    trusts = config and (config.trusted_publishers or trusted_in(project_folders(config.data_dir)))
    level: Level = "warning" if paired or trusts else "problem"
    if running and (view := running["browser"]):
        tabs = f"tabs: {view['tabs']}" if view["tabs"] else _ON_DEMAND
        seen = view["problem"] or f"{device_text(view)}; {tabs}"
        return [Finding("browser", level if view["problem"] else "ok", seen)]
    if context.status or not _in_browser(config):
        return []
    if obstacle := missing_browser() if config is None else browser_obstacle(config):
        return [Finding("browser", level, obstacle.message, obstacle.suggestion)]
    return [Finding("browser", "unknown", f"{find_browser() or browser_name()}; {_ON_DEMAND}")]


def _devices(context: CheckContext, running: TabsView | None) -> list[Finding]:
    try:
        count = len(devices_file(home_of(context.folder)).load().devices)
    except P2pfleetError as error:
        return [Finding("devices", "problem", error.message, error.suggestion)]
    config = context.config
    if running and running["problem"]:
        return [Finding("devices", "warning", running["problem"])]
    if count:
        from p2pfleet.node.tabs.backend import BROWSER

        seen = f"{count} paired; engine: {BROWSER.engine}; confinement: {BROWSER.confinement}"
        return [Finding("devices", "ok", seen)]
    if (
        config is not None
        and config.devices.only
        and not (config.devices.gpu or (running and running["gpu"]))
    ):
        seen = "devices_only is set and no device is paired, so nothing is computed"
        return [Finding("devices", "warning", seen, suggest("Pair one: {}", "devices pair"))]
    return []


def _gpu(context: CheckContext, running: BrowserView | None) -> list[Finding]:
    config = context.config
    if running is None and not (config and config.devices.gpu and not _in_browser(config)):
        return []
    from p2pfleet.node.tabs.backend import BROWSER
    from p2pfleet.node.tabs.own_browser import browser_obstacle

    if running is not None:
        seen = f"{device_text(running)}; confinement: {BROWSER.confinement}"
        if work := running.get("gpu_work"):
            seen += f"; its work: {gpu_work_text(work)}"
        return [
            Finding("GPU", "warning" if running["problem"] else "ok", running["problem"] or seen)
        ]
    assert context.config is not None
    if obstacle := browser_obstacle(context.config):
        return [Finding("GPU", "warning", obstacle.message, obstacle.suggestion)]
    return []
