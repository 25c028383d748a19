"""The ``--visitors`` option of ``project new`` and ``update``, and what it costs the owner."""

from pathlib import Path

import click

from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.description import Project

visitors_option = click.option(
    "--visitors/--no-visitors", default=None,
    help="Let anybody compute in a browser, from the page that this node or the new host "
    "serves (default: as before; on for a new project, unless it is closed).",
)  # fmt: skip


def visitors_setting(wanted: bool | None, closed: bool) -> dict[str, bool]:
    """Return the key of ``node.toml``. Unless ``wanted`` says otherwise, an open project has them.

    Raises:
        P2pfleetError: A closed project is to take visitors.
    """
    if wanted and closed:
        raise usage_error(
            "A closed project admits only invited machines, so it cannot take visitors.",
            suggest("Omit --visitors. A member can pair a browser with '{}'.", "devices pair"),
        )
    return {"visitors": not closed if wanted is None else wanted}


def visitors_change(wanted: bool | None, closed: bool, folder: Path) -> dict[str, bool]:
    """As :func:`visitors_setting`, but empty if nothing changes, since a change restarts a node."""
    if wanted is None or wanted == load_config(None, data_dir=folder).visitors:
        return {}
    return visitors_setting(wanted, closed)


def visitors_costs(config: NodeConfig) -> str:
    """Say what visitors cost the node of ``config``."""
    from p2pfleet.adapters.browser import engine
    from p2pfleet.adapters.browser.config import MIB, TabsConfig

    return (
        "Visitors can compute in their browsers, from the page. For the first one, this node "
        f"downloads {engine.ARCHIVE_BYTES / 1e6:.0f} MB from the npm registry. It uploads to each "
        f"{engine.CPU_MB} MB ({engine.CPU_MB + engine.GPU_MB} with a GPU), a job's model and the "
        f"inputs to compute; private jobs are left out. It serves up to {config.visitors_max:,} "
        f"tabs, at {TabsConfig().bytes_per_s // MIB} MiB/s in all."
    )


def note_visitors(output: Output, folder: Path, project: Project) -> None:
    """Say whether the page that this node serves takes visitors, and what they cost."""
    if project.parameters.closed:
        return
    config = load_config(None, data_dir=folder)
    again = f"p2pfleet project update{folder_option(folder)}"
    if config.visitors:
        output.note(f"{visitors_costs(config)} To turn that off: {again} --no-visitors")
    else:
        output.note(f"The page has no Start button for browsers. To add it: {again} --visitors")
