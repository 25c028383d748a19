"""The reply that says whom a requirement would stop."""

from typing import TypedDict

from p2pfleet.ports.control import ControlMethod


class Counts(TypedDict):
    """Machines or tabs by what they would do. Of the ``unknown`` ones, a version is not known.

    ``stop_unless_trusting`` and ``too_old`` are always 0.
    """

    stop: int
    stop_unless_trusting: int
    too_old: int
    go_on: int
    unknown: int


class HostVersions(TypedDict):
    """A host's versions, which are empty unless it is ``connected``, and if it ``counts`` peers."""

    page: str
    connected: bool
    counts: bool
    release: str
    onnxruntime: str


class Impact(TypedDict):
    machines: Counts
    tabs: Counts
    hosts: list[HostVersions]


IMPACT = ControlMethod[Impact]("requirement_impact")
