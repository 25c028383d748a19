"""The ``project`` command group."""

from __future__ import annotations

import click

from p2pfleet.cli.project.bans import ban, bans, unban, volunteers
from p2pfleet.cli.project.describe import new, show, update
from p2pfleet.cli.project.keys import add_recovery, recover, replace_key
from p2pfleet.cli.project.page import export, serve
from p2pfleet.cli.project.several import list_projects, share


@click.group()
def project() -> None:
    """Create, describe or publish a project that volunteers join by a link."""


project.add_command(new)
project.add_command(update)
project.add_command(show)
project.add_command(list_projects)
project.add_command(share)
project.add_command(serve)
project.add_command(export)
project.add_command(volunteers)
project.add_command(ban)
project.add_command(unban)
project.add_command(bans)
project.add_command(replace_key)
project.add_command(add_recovery)
project.add_command(recover)
