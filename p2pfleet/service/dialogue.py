"""Let the installation of a service ask and tell its user."""

from collections.abc import Callable
from typing import NamedTuple

from p2pfleet.config.node_file import NodeConfig


class Dialogue(NamedTuple):
    """``settle_agreement`` raises :class:`P2pfleetError` unless the user accepts it."""

    settle_agreement: Callable[[NodeConfig], object]
    note: Callable[[str], None]
