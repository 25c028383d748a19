"""Locate bundled data: node profiles in ``nodes/``, scenarios and example jobs in ``testnet/``.

The wheel has both under ``p2pfleet/_data/``; an editable install uses its checkout. Neither is an
importable package, because other projects install packages with these names.
"""

from pathlib import Path

from p2pfleet.core.errors import P2pfleetError

FOLDERS = ("nodes", "testnet")

_PACKAGE = Path(__file__).resolve().parent


def resource_path(*parts: str) -> Path:
    """Locate a bundled file or folder, as in ``resource_path("testnet", "jobs", "digits")``.

    Args:
        *parts: Path components, starting with ``"nodes"`` or ``"testnet"``.

    Returns:
        The absolute path.

    Raises:
        P2pfleetError: The path does not exist, or a part is not a plain name (such as ``".."``).
    """
    wanted = "/".join(parts)
    if not parts or parts[0] not in FOLDERS or not all(_is_name(part) for part in parts):
        raise P2pfleetError(
            f"{wanted!r} is not a bundled resource.",
            "Name a file under nodes/ or testnet/, without '..'; for your own file, give its path.",
        )
    root = _root()
    path = root.joinpath(*parts)
    if path.exists():
        return path
    raise P2pfleetError(f"There is no {wanted} in {root}.", _advice(root.joinpath(*parts[:-1])))


def _root() -> Path:
    installed = _PACKAGE / "_data"
    if installed.is_dir():
        return installed
    checkout = _PACKAGE.parent
    if all((checkout / folder).is_dir() for folder in FOLDERS):
        return checkout
    raise P2pfleetError(
        f"The data of p2pfleet (nodes, testnet) is missing from {_PACKAGE}.",
        "Install p2pfleet again from its wheel, or run it from a complete checkout.",
    )


def _is_name(part: str) -> bool:
    return part not in ("", ".", "..") and not any(mark in part for mark in "/\\:\0")


def _advice(folder: Path) -> str:
    if not folder.is_dir():
        return "If it should exist, reinstall p2pfleet."
    there = sorted(path.name for path in folder.iterdir() if not path.name.startswith((".", "_")))
    return f"Available: {', '.join(there)}." if there else f"{folder.name}/ is empty."
