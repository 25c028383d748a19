"""``--help-all``, for commands whose ``--help`` shows only what most people need."""

from collections.abc import Callable
from typing import Any, Final

import click

HELP_ALL: Final = "help_all"
"""This key is in ``Context.meta`` while the full help is formatted."""


def help_all_option(help: str) -> Callable[[Any], Any]:
    """Add the option to a command that looks for :data:`HELP_ALL`."""
    return click.help_option("--help-all", help=help, callback=_show)


def _show(context: click.Context, _: click.Parameter, asked: bool) -> None:
    if asked and not context.resilient_parsing:
        context.meta[HELP_ALL] = True
        click.echo(context.get_help())
        context.exit()
