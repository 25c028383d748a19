"""The node groups, links and events of a scenario for real processes."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Literal

from msgspec import Meta

from p2pfleet.sim.scenario import Name
from p2pfleet.testnet.netns.link_conditions import LinkConditions

PUBLISHER = "publisher"
DAY_S = 86_400.0
GROUPS_MAX = 64
EVENTS_MAX = 1_000

Network = Literal["loopback", "namespaces"]
Nat = Literal["none", "cone", "symmetric"]
Deed = Literal[
    "cut",
    "heal",
    "weather",
    "kill",
    "stop",
    "restart",
    "freeze",
    "thaw",
    "expect-peers",
    "expect-certified",
]
LanName = Annotated[str, Meta(pattern=r"^([a-z][a-z0-9-]{0,31})?\Z")]
Moment = Annotated[float, Meta(ge=0, le=DAY_S)]
Span = Annotated[float, Meta(gt=0, le=DAY_S)]
# Without constraints: msgspec 0.22 crashes over a union of constrained types inside a tuple.
Side = str | tuple[str, ...]

# The action that undoes each of these after ``for_s``.
OPPOSITES: dict[str, Deed] = {
    "cut": "heal", "kill": "restart", "stop": "restart", "freeze": "thaw",
}  # fmt: skip
# Actions on links rather than on processes.
OF_LINKS = ("cut", "heal", "weather")
# Actions whose groups are the sides of a partition.
OF_SIDES = ("cut", "expect-certified")


class _WithConditions(LinkConditions, frozen=True):
    """A table that has the keys of the link conditions among its own."""

    @property
    def weather(self) -> LinkConditions:
        return LinkConditions(self.latency_ms, self.jitter_ms, self.loss, self.bandwidth_mbit)


class Link(_WithConditions, frozen=True, kw_only=True):
    """A host's link conditions, its kind of NAT, and its LAN (behind NAT, also its router)."""

    nat: Nat = "none"
    lan: LanName = ""

    @property
    def plain(self) -> bool:
        """Whether the link needs no emulation, so that loopback suffices."""
        return self.weather == LinkConditions() and self.nat == "none" and not self.lan


class Publisher(Link, frozen=True, kw_only=True):
    """The publisher's link. If ``away``, it stops once others store the job, and returns when they
    have certified every unit."""

    away: bool = False


class Group(Link, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """``count`` nodes with the same link. Node numbers continue from group to group."""

    name: Name
    count: Annotated[int, Meta(ge=1, le=200)] = 1


class Event(_WithConditions, frozen=True, kw_only=True):
    """An event ``at_s`` after publication, for ``groups`` and ``nodes``, or a seeded ``pick``.

    * ``cut`` drops packets between sides. Each entry of ``groups`` (a group or a list) is a side,
      and a single side is cut off from all other hosts. ``heal`` undoes every cut.
    * ``weather`` gives the targets' links the event's conditions.
    * ``kill``, ``stop``, ``freeze`` and ``thaw`` send SIGKILL, SIGTERM, SIGSTOP and SIGCONT.
      ``restart`` starts a node again, after killing it if it runs.
    * ``expect-peers``: each target has at least ``peers`` peers within ``within_s``.
    * ``expect-certified``: the sides, which exclude the publisher, have by now each certified
      ``units`` common units with their own votes, ``rivals`` of them with different answers. All of
      these must settle in the end.

    The event is undone after ``for_s``. With ``every_s`` it repeats at intervals drawn from that
    range, until ``until_s`` or the job's end.
    """

    at_s: Moment
    do: Deed
    groups: tuple[Side, ...] = ()
    nodes: Annotated[tuple[Annotated[int, Meta(ge=0)], ...], Meta(max_length=200)] = ()
    pick: Annotated[int, Meta(ge=0, le=200)] = 0
    for_s: Span | None = None
    every_s: tuple[Span, Span] | None = None
    until_s: Span | None = None
    peers: Annotated[int, Meta(ge=1, le=200)] = 1
    within_s: Span = 30.0
    units: Annotated[int, Meta(ge=1, le=100_000)] = 1
    rivals: Annotated[int, Meta(ge=0, le=100_000)] = 0

    @property
    def sides(self) -> tuple[tuple[str, ...], ...]:
        """The group names of each side."""
        return tuple((side,) if isinstance(side, str) else side for side in self.groups)

    @property
    def named(self) -> tuple[str, ...]:
        """The group names of all sides."""
        return tuple(name for side in self.sides for name in side)


def members(groups: Iterable[Group]) -> dict[str, range]:
    """The numbers of the nodes of each group."""
    found = {}
    begin = 0
    for group in groups:
        found[group.name] = range(begin, begin + group.count)
        begin += group.count
    return found


def contradictions(
    network: Network, groups: Sequence[Group], publisher: Link, events: Sequence[Event]
) -> list[str]:
    """Return the errors between groups and events whose values are each valid alone."""
    mistakes = []
    places = [(f"groups.{group.name}", group) for group in groups] + [(PUBLISHER, publisher)]
    names = [group.name for group in groups]
    for name in sorted(set(names)):
        if names.count(name) > 1:
            mistakes.append(f"groups.{name}: there are {names.count(name)} groups of this name")
    if PUBLISHER in names:
        mistakes.append(f"groups.{PUBLISHER}: this name is reserved for the publisher")
    kinds: dict[str, str] = {}
    for where, link in places:
        if network == "loopback" and not link.plain:
            mistakes.append(f'{where}: weather, nat and lan need network = "namespaces"')
        if link.lan and kinds.setdefault(link.lan, link.nat) != link.nat:
            mistakes.append(f"{where}.lan: {link.lan} is behind {kinds[link.lan]} elsewhere")
    if groups and groups[0].nat != "none":
        mistakes.append(
            f"groups.{groups[0].name}.nat: node 0 is the bootstrap node and must be dialable"
        )
    count = sum(group.count for group in groups)
    for number, event in enumerate(events):
        mistakes += [f"events.{number}{text}" for text in _misfits(event, network, {*names}, count)]
    return mistakes


def _misfits(event: Event, network: Network, names: set[str], count: int) -> list[str]:
    """Return the errors in one event."""
    mistakes = []
    for name in sorted({*event.named} - names - {PUBLISHER}):
        mistakes.append(f".groups: there is no group {name[:32]!r}")
    if not all(event.sides):
        mistakes.append(".groups: a side is empty")
    for node in event.nodes:
        if node >= count:
            mistakes.append(f".nodes: there is no node {node}; the last one is {count - 1}")
    if network == "loopback" and event.do in OF_LINKS:
        mistakes.append(f'.do: {event.do} needs network = "namespaces"')
    if event.do == "heal" and (event.groups or event.nodes):
        mistakes.append(".do: heal undoes every cut, so it takes no groups or nodes")
    if event.do in OF_SIDES and event.nodes:
        mistakes.append(f".nodes: {event.do} takes groups, not nodes")
    if event.do != "heal" and not event.groups and not event.nodes:
        mistakes.append(".groups: name at least one group or node")
    if event.do not in OF_SIDES and len(event.sides) != len(event.named):
        mistakes.append(f".groups: {event.do} has no sides")
    if event.do == "expect-certified" and (len(event.sides) < 2 or PUBLISHER in event.named):
        mistakes.append(".groups: at least two sides of volunteers are required")
    if event.pick and event.do in (*OF_SIDES, "heal"):
        mistakes.append(f".pick: not allowed for {event.do}")
    if event.for_s is not None and event.do not in OPPOSITES:
        mistakes.append(f".for_s: {event.do} cannot be undone")
    if event.every_s is not None and event.every_s[0] > event.every_s[1]:
        mistakes.append(".every_s: the first must not be larger than the second")
    if event.until_s is not None and event.every_s is None:
        mistakes.append(".until_s: needs every_s")
    if event.do != "weather" and event.weather != LinkConditions():
        mistakes.append(f".do: {event.do} does not take link conditions")
    return mistakes
