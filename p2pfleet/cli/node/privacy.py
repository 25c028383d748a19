"""The ``privacy`` command: what leaves this machine, to whom, why, and how to turn it off."""

import shutil
import textwrap
from collections.abc import Mapping
from typing import Any

import click

from p2pfleet.cli.hints import rendered
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError, find_commands
from p2pfleet.core.wire.disclosures import AUDIENCES, DISCLOSURES, NEVER
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.node import STATUS

_WIDTH = 100
_TABS = (
    "To each paired device: your display name, the names, models and inputs of jobs that are not "
    "private, and why the node pauses, which may quote telemetry. Without HTTPS, others on its "
    "network can read that. Off: p2pfleet devices remove.",
    "To the npm registry: your IP address, when the browser's engine is downloaded once.",
)


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.option("--publisher", is_flag=True, help="Show what publishing a job discloses instead.")
@located
def privacy(output: Output, place: DataDir, publisher: bool) -> None:
    """Show what leaves this machine, to whom, why, and how to turn it off.

    If a node is running, the values it currently sends are included.
    """
    values = _values(place)
    entries = [one for one in DISCLOSURES if one.publishing is publisher]
    document = {
        "running": bool(values),
        "tells": [
            {
                "key": one.key,
                "to": one.to,
                "audience": AUDIENCES[one.to],
                "what": one.what,
                "value": values.get(one.key),
                "why": one.why,
                "off": one.off,
            }
            for one in entries
        ],
        "services": [] if publisher else _services(place),
        "tabs": [] if publisher else list(_TABS),
        "never": list(NEVER),
    }
    output.result(document, _lines(document, place))


def _values(place: DataDir) -> dict[str, Any]:
    """Return the values that the running node sends, by disclosure; empty if none is running."""
    try:
        status = STATUS.call_sync(client_of(place))
    except P2pfleetError as error:
        if error.code != ExitCode.NO_NODE:
            raise
        return {}
    sandbox = status["sandbox"]
    return {
        "name": status["display_name"] or "none",
        "peer-id": status["peer"],
        "addresses": status["told"],
        "software": f"p2pfleet {status['version']}",
        "offer": [*status["roles"], f"units at once: {status['slots']}"],
        "limits": [
            f"{status['limits']['memory_mb']} MiB",
            f"{status['limits']['unit_cpu_s']} s",
            *status["accepts"],
        ],
        "machine": [
            f"grade {sandbox['grade']}",
            f"onnxruntime {sandbox['onnxruntime']}",
            f"numeric class {sandbox['numeric_class'][:8] or 'unknown'}",
        ],
        "network": status["network"]["name"],
    }


def _services(place: DataDir) -> list[dict[str, str]]:
    """List the configured services that the node contacts, and what each learns."""
    if not (place.folder / NODE_FILE).exists():
        return []
    from p2pfleet.node.telemetry_setup import read_sources, service_of

    config = load_config(
        None, data_dir=place.folder, network=place.network, read_sections=read_sources
    )
    found = [service_of(source) for source in config.sources]
    if config.page.acme:
        what = "this host's name and IP address; a public authority publishes each certificate"
        found.append((config.page.acme, what))
    return [{"to": one[0], "what": one[1]} for one in found if one is not None]


def _lines(document: Mapping[str, Any], place: DataDir) -> list[str]:
    lines: list[str] = []
    for audience, name in AUDIENCES.items():
        here = [one for one in document["tells"] if one["to"] == audience]
        if here:
            lines += [f"To {name}:", ""]
        for one in here:
            lines += _wrapped("  - ", one["what"])
            if value := one["value"]:
                text = ", ".join(value) if isinstance(value, list) else str(value)
                lines += _wrapped("    now:  ", text)
            off = rendered(find_commands(one["off"]), place)
            lines += [*_wrapped("    why:  ", one["why"]), *_wrapped("    off:  ", off), ""]
    if services := document["services"]:
        lines += ["To services that you configured (off: remove them from node.toml):", ""]
        for service in services:
            lines += _wrapped("  - ", f"{service['to']}: {service['what']}")
        lines.append("")
    if tabs := document["tabs"]:
        lines += ["Only if browser tabs compute for this node:", ""]
        lines += [*(line for what in tabs for line in _wrapped("  - ", what)), ""]
    lines.append(
        "Never leaves this machine, except to services, machines and devices that you configured:"
    )
    lines.append("")
    for what in NEVER:
        lines += _wrapped("  - ", what)
    return lines


def _wrapped(head: str, text: str) -> list[str]:
    width = min(_WIDTH, shutil.get_terminal_size().columns)
    return textwrap.wrap(
        text,
        max(width, 40),
        initial_indent=head,
        subsequent_indent=" " * len(head),
        break_long_words=False,
        break_on_hyphens=False,
    )
