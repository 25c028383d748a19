"""Count the connected volunteers and tabs by what keeps each from a job (``protocol/offers.md``).

A survey rests on what peers say of themselves. It feeds explanations, estimates and the plan of a
new job, and no state machine reads it.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Literal, get_args

import msgspec

from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.model.job import QuorumOrOwn
from p2pfleet.core.model.memory import as_held
from p2pfleet.core.model.needs import (
    ALL_CONTRIB_OPS,
    BATCHES,
    CLASS,
    CONTRIB_OPS,
    ENGINE_NEEDS,
    EVERY_NEED,
    GENERATION,
    IN_PLACE,
    STATES,
)
from p2pfleet.core.rules.consent import STRANGERS_GRADES
from p2pfleet.core.rules.required import Required, release_of
from p2pfleet.core.rules.tabs import PRIVATE, beyond_tab, unfit_for_visitors
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.census import outcomes
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.node.tab_offer import tabs_offer
from p2pfleet.core.wire.messages import Manifest, Offer, TabsOffer

OFFER_LIFE_MS = 15_000

Cause = Literal[
    "working",
    "memory",
    "cpu",
    "output",
    "contrib_ops",
    "all_contrib_ops",
    "numeric_class",
    "browser",
    "skips",
    "version",
    "sandbox",
    "runtime",
    "required",
    "not_chosen",
    "banned",
    "distrusted",
    "unlisted",
    "unavailable",
    "willing",
    "unknown",
]
ABLE: tuple[Cause, ...] = ("working", "willing", "unknown")
"""No known obstacle: the volunteer has joined the job, offers to, or has made no offer."""


class Group(msgspec.Struct, frozen=True):
    """The volunteers with one cause; for a limit, ``most`` is their highest, in bytes or ms."""

    cause: Cause
    peers: tuple[PeerId, ...]
    most: int = 0


class TabGroup(msgspec.Struct, frozen=True):
    """Visitors' tabs at this node or at connected gateways, and why they skip a job, if they do."""

    count: int
    reason: str = ""


class Survey(msgspec.Struct, frozen=True):
    """The connected volunteers by cause, and how many of them a unit needs at first.

    ``entry`` tells whether a node through which volunteers enter the project is connected: a host,
    or without hosts the owner, if that is another node. It is ``None`` if that says nothing.
    ``stopped`` counts the volunteers here and at the hosts that lack what is ``required``.
    ``outdated`` peers were turned away for their version of the protocol.
    With ``lone``, a task's only able volunteer needs the publisher's execution as a second vote.
    """

    groups: tuple[Group, ...]
    needed: int
    tabs: tuple[TabGroup, ...] = ()
    entry: bool | None = None
    required: Required = Required()
    stopped: int = 0
    outdated: int = 0
    lone: bool = False

    @property
    def able_tabs(self) -> int:
        """The number of tabs with no known obstacle."""
        return sum(group.count for group in self.tabs if not group.reason)

    @property
    def not_for_tabs(self) -> str:
        """Why the tabs skip the job, if there are some and all do."""
        return "" if self.able_tabs or not self.tabs else self.tabs[0].reason

    @property
    def connected(self) -> int:
        """The number of volunteers in all groups."""
        return sum(len(group.peers) for group in self.groups)

    def peers(self, *causes: Cause) -> list[PeerId]:
        """Return the volunteers with one of these causes."""
        return [peer for group in self.groups if group.cause in causes for peer in group.peers]


class JobNeeds(msgspec.Struct, frozen=True):
    """What decides who may run a job, published or not. ``chosen`` is empty if anybody may.

    ``not_for_tabs`` is an obstacle to all tabs that the other fields do not show.
    """

    manifest: Manifest
    needs: Collection[str] = ()
    chosen: Collection[PeerId] = ()
    excluded: Collection[PeerId] = ()
    joined: Collection[PeerId] = ()
    banned: Collection[PeerId] = ()
    job: JobId | None = None
    not_for_tabs: str = ""


def survey(node: NodeState, terms: JobNeeds, needed: int, now: Millis) -> Survey:
    """Group the connected volunteers by the first cause that applies to each."""
    found: dict[Cause, dict[PeerId, int]] = {cause: {} for cause in get_args(Cause)}
    for peer in node.membership.candidates():  # a host joins a job too, but is no volunteer
        cause, limit = _cause(node, terms, peer, now)
        found[cause][peer] = limit
    groups = (Group(cause, tuple(by), max(by.values())) for cause, by in found.items() if by)
    tabs = Counter[str]()
    for gateway, offer in tab_offers(node, now):
        tabs[_tabs_obstacle(terms, gateway, offer)] += offer.tabs
    by_reason = tuple(TabGroup(count, reason) for reason, count in sorted(tabs.items()))
    required = node.consent.required
    stopped = outcomes(node, required)["stop"] if required else 0
    able = {peer for cause in ABLE for peer in found[cause]}
    lone = isinstance(terms.manifest.stop, QuorumOrOwn) and len(able) == 1 and not tabs[""]
    lone = lone and able.isdisjoint(node.reputations.own_machines())
    entry, outdated = _entry(node), len(node.membership.outdated())
    return Survey(tuple(groups), needed, by_reason, entry, required, stopped, outdated, lone)


def tab_offers(node: NodeState, now: Millis) -> Iterator[tuple[PeerId, TabsOffer]]:
    """Yield the gateways that have tabs for this node, itself included, with their offers."""
    offers = {**node.membership.tab_offers, node.me: (now, tabs_offer(node, node.me, now))}
    for gateway, (at, offer) in sorted(offers.items()):
        if offer.tabs and now - at <= OFFER_LIFE_MS:
            yield gateway, offer


def short_of_volunteers(node: NodeState, job: Job, now: Millis) -> bool:
    """Return whether an own job has undecided units, and too few volunteers or no claim."""
    settlement = job.settlement
    if job.publisher is None or not (settlement.count("open") or settlement.count("contested")):
        return False
    joined = len(job.participants.peers.keys() & node.membership.candidates())
    joined += len(settlement.gateways)
    needed = settlement.at_first if settlement.trusting else settlement.of_newcomers
    return joined < needed or not settlement.running(now)


def offers_needed(node: NodeState, now: Millis) -> bool:
    """Return whether an own job is short of volunteers, or an offer of tabs is about to expire.

    Tabs show only in offers. Without one, a gap between their claims would read as nobody.
    """
    offers = node.membership.tab_offers.values()
    ageing = any(offer.tabs and now - at > OFFER_LIFE_MS // 2 for at, offer in offers)
    return any(ageing or short_of_volunteers(node, job, now) for job in node.jobs_of(node.me))


def job_survey(node: NodeState, job: Job, now: Millis) -> Survey | None:
    """Survey the volunteers for an own job; ``None`` unless it waits for some."""
    if not short_of_volunteers(node, job, now):
        return None
    chosen = () if job.private is None else job.private.chosen or ()
    terms = JobNeeds(
        job.manifest,
        job.needs,
        chosen,
        job.settlement.excluded,
        job.participants.peers,
        job.participants.banned,
        job.id,
        "" if job.private is None else PRIVATE,
    )
    # In a task the publisher seconds a lone volunteer, unless that is a visitor.
    seconded = job.settlement.vets_voters and not job.settlement.gateways
    found = survey(node, terms, 1 if seconded else job.settlement.at_first, now)
    return found if found.lone or len(found.peers("working")) < found.needed else None


def _entry(node: NodeState) -> bool | None:
    if hosts := node.consent.hosts:
        return any(map(node.membership.here, hosts))
    owner = node.consent.signer if node.consent.description else None
    return True if owner is not None and node.membership.here(owner) else None


def _tabs_obstacle(terms: JobNeeds, gateway: PeerId, offer: TabsOffer) -> str:
    told = (one.reason for one in offer.skipped if one.job == terms.job)
    return (
        terms.not_for_tabs
        or unfit_for_visitors(terms.manifest, terms.needs, bool(terms.chosen))
        or ("the node that serves the tabs is banned" if gateway in terms.banned else "")
        or next(told, "")
        or beyond_tab(terms.manifest, offer.memory_bytes, offer.download_bytes)
    )


def _cause(node: NodeState, terms: JobNeeds, peer: PeerId, now: Millis) -> tuple[Cause, int]:
    """Permanent obstacles come before a pause, since waiting would not remove them."""
    at, offer = node.membership.offers.get(peer, (now, None))
    if now - at > OFFER_LIFE_MS:
        offer = None
    if terms.chosen and peer not in terms.chosen:
        return "not_chosen", 0
    if peer in terms.banned:
        return "banned", 0
    if peer in terms.excluded or peer in node.reputations.proved:
        return "distrusted", 0
    if not node.reputations.served(
        peer, terms.manifest.trust.model_class, terms.manifest.issued_ms
    ):
        return "distrusted", 0
    record, required = node.membership.records[peer], node.consent.required
    if required and not (offer and offer.available) and record.capability.grade != "none":
        versions = release_of(record.software), record.capability.onnxruntime
        if unmet := required.unmet(*versions):
            return "required" if unmet.release else "runtime", 0
    unavailable: Cause = "unavailable" if node.consent.lists(node.me) else "unlisted"
    at, told = node.membership.tab_offers.get(peer, (now, None))
    skipped = told.skipped if told and not told.tabs and now - at <= OFFER_LIFE_MS else ()
    if any(one.job == terms.job for one in skipped):
        return (offer and _obstacle(terms, offer)) or ("skips", 0)
    if peer in terms.joined:
        return "working" if offer is None or offer.available else unavailable, 0
    if offer is not None:
        obstacle = _obstacle(terms, offer)
        if obstacle is not None:
            return obstacle
        if offer.available:  # also with a weak sandbox, if its owner trusts this publisher
            return "willing", 0
    if record.capability.grade not in STRANGERS_GRADES:
        return "sandbox", 0
    return "unknown" if offer is None else unavailable, 0


def _in_browser(offer: Offer) -> bool:
    """A native volunteer that accepts the first need of a pair also accepts the second."""
    pairs = (BATCHES, GENERATION), (IN_PLACE, STATES)
    return any(first in offer.accepts and second not in offer.accepts for first, second in pairs)


def _obstacle(terms: JobNeeds, offer: Offer) -> tuple[Cause, int] | None:
    missing = set(terms.needs).difference(offer.accepts)
    if CONTRIB_OPS in missing:
        return "contrib_ops", 0
    if missing & EVERY_NEED and _in_browser(offer):
        return "browser", 0
    if missing & ENGINE_NEEDS:
        return "runtime", 0
    if missing and all(need.startswith(CLASS) for need in missing):
        return "numeric_class", 0
    if missing:
        return "all_contrib_ops" if ALL_CONTRIB_OPS in missing else "version", 0
    asked, most = as_held(terms.manifest.limits, offer.accepts), offer.limits
    if asked.memory_bytes > most.memory_bytes:
        return "memory", most.memory_bytes
    if asked.cpu_ms > most.cpu_ms:
        return "cpu", most.cpu_ms
    if asked.output_bytes > most.output_bytes:
        return "output", most.output_bytes
    return None
