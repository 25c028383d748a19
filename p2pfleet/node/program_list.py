"""Change the list of programs for which work pauses, in a running node or in its ``node.toml``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.editing import edited, replace_if_valid
from p2pfleet.config.energy import program_name
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.config.toml_file import read_toml
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.node.project.folders import home_of
from p2pfleet.node.project.transitions import with_or_without_node
from p2pfleet.ports.replies.node import CONFIGURE, SETTINGS
from p2pfleet.system.desktop.programs import comparable

KEY: Final = "pause_for_programs"


def change_programs(
    folder: Path, added: Sequence[str], removed: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Add and remove programs, and return the list and the node's warnings.

    Raises:
        P2pfleetError: A name is invalid or, in ``removed``, not listed. Nothing has changed.
    """

    def in_node(client: ControlClient) -> tuple[list[str], list[str]]:
        view = SETTINGS.call_sync(client)
        if KEY not in view["values"]:
            raise usage_error("the running node is too old to pause for programs.", "Restart it.")
        listed = _changed(msgspec.convert(view["values"][KEY], list[str]), added, removed)
        if added or removed:
            view = CONFIGURE.call_sync(client, **{KEY: listed})
        return listed, view["warnings"]

    def in_file() -> tuple[list[str], list[str]]:
        file = home_of(folder) / NODE_FILE
        if not file.exists():
            raise usage_error(
                f"{file.parent} has no {NODE_FILE}.", suggest("Create it with '{}'.", "init")
            )
        load = partial(load_config, data_dir=file.parent)
        config = load(file)
        listed = _changed(config.energy.pause_for_programs, added, removed)
        if added or removed:
            replace_if_valid(file, edited(read_toml(file)[0], {KEY: listed}, config), load)
        return listed, []

    return with_or_without_node(folder, in_node, in_file)


def _changed(listed: Sequence[str], added: Sequence[str], removed: Sequence[str]) -> list[str]:
    try:
        new, old = ([program_name(one) for one in each] for each in (added, removed))
    except ValueError as error:
        raise usage_error(f"{error}.", "Nothing was changed.") from None
    names = {comparable(one): one for one in listed}
    for name in old:
        if names.pop(comparable(name), None) is None:
            raise usage_error(
                f"{name!r} is not on the list.", suggest("See it with '{}'.", "policy programs")
            )
    return list((names | {comparable(one): one for one in new}).values())
