"""Change the list of programs for which work pauses, ``pause_for_programs`` in ``node.toml``."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from p2pfleet.config.editing import edited, replace_if_valid
from p2pfleet.config.energy import program_name
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.config.toml_file import read_toml
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.system.desktop.programs import comparable


def change_saved_list(home: Path, added: Sequence[str], removed: Sequence[str]) -> list[str]:
    """Change the list of a node that does not run, and return it. Raises P2pfleetError."""
    file, load = home / NODE_FILE, partial(load_config, data_dir=home)
    if not file.exists():
        raise usage_error(f"{home} has no {NODE_FILE}.", suggest("Create it with '{}'.", "init"))
    config = load(file)
    listed = changed_list(config.energy.pause_for_programs, added, removed)
    if added or removed:
        text = edited(read_toml(file)[0], {"pause_for_programs": listed}, config)
        replace_if_valid(file, text, load)
    return listed


def changed_list(listed: Sequence[str], added: Sequence[str], removed: Sequence[str]) -> list[str]:
    """Return ``listed`` with programs added and removed, each once however it is spelt.

    Raises:
        P2pfleetError: A name is invalid or, in ``removed``, not listed.
    """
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
