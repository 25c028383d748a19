"""The ``project`` command group."""

import click

from p2pfleet.cli.project.bans import ban, bans, unban, volunteers
from p2pfleet.cli.project.describe import new, show, update
from p2pfleet.cli.project.host import host
from p2pfleet.cli.project.keys import add_recovery, recover, replace_key
from p2pfleet.cli.project.page import export, install_command, serve
from p2pfleet.cli.project.require import require
from p2pfleet.cli.project.several import list_projects, share

_DESCRIPTION = [new, update, show, host, serve, export, install_command]
_MEMBERSHIP = [list_projects, share, volunteers, ban, unban, bans, require]
_KEYS = [replace_key, add_recovery, recover]


@click.group(commands=[*_DESCRIPTION, *_MEMBERSHIP, *_KEYS])
def project() -> None:
    """Create, describe or publish a project that volunteers join by a link."""
