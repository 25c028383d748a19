"""Replies that describe peers: connections, reputation, membership, bans and credit."""

from collections import Counter
from collections.abc import Iterable
from typing import Literal, NotRequired, TypedDict

import msgspec

from p2pfleet.core.model.amounts import amounts_text
from p2pfleet.ports.control import ControlMethod


class Score(TypedDict):
    peer: str
    agreed: int
    contradicted: int
    score: float


class PeerView(Score):
    """A connected peer.

    Attributes:
        found_by: The source that led to this connection: bootstrap, dht, mdns, inbound (the peer
            dialled this node), remembered (an address from an earlier connection), page (the port
            of a project's page), or peer (it is the relay of the peer ``found_through``).
    """

    address: str
    found_by: NotRequired[str]
    found_through: NotRequired[str]
    roles: list[str]
    slots: int
    software: str
    grade: str
    numeric_class: str
    onnxruntime: str


class EventView(TypedDict):
    """An update of a reputation. Its ``effect`` on the score is raised, lowered or none."""

    effect: NotRequired[str]
    job: str
    unit: int
    event: str
    meaning: str


class RecordView(Score):
    """A peer's reputation over all model classes, and any proven fault.

    ``vote`` says whether this node, as a publisher, counts its votes; ``checks`` is its weight in a
    trust snapshot, by model class. ``events`` and ``history`` are there if they were asked for.
    ``status`` is newcomer, trusted, own machine, on probation or ignored.
    The class ``any`` has the most checks of its own class and those of tasks.
    ``changes`` are the last few events that changed the score and the last catch, oldest first.
    """

    vote: bool
    status: NotRequired[str]
    checks: dict[str, int]
    fault: str | None
    name: NotRequired[str]
    changes: NotRequired[list[EventView]]
    events: NotRequired[list[EventView]]
    history: NotRequired[list[list[int | float]]]


class BanView(TypedDict):
    peer: str | None
    address: str | None
    reason: str
    since_ms: int
    until_ms: int
    times: int


class Member(TypedDict):
    """A peer on the roster of a closed network; it is not ``admitted`` after its removal.

    ``invitation_key`` names the invitation that it used. A ``worker`` is one of the owner's own
    machines, which only the owner's node knows.
    """

    peer: str
    name: str
    admitted: bool
    how: Literal["owner", "listed", "invited"]
    invitation_key: NotRequired[str]
    machine: NotRequired[str]
    worker: NotRequired[bool]


class ProjectBan(TypedDict):
    peer: str | None
    block: str | None
    name: str
    reason: str
    since_ms: int
    by_owner: NotRequired[bool]


class Conduct(TypedDict):
    """The counts are ``None`` if no node runs and the stored jobs have no result of the peer."""

    agreed: int | None
    contradicted: int | None
    banned: bool


class VolunteerView(Conduct):
    """``last_result_ms`` is as in ``Store.last_results``.

    A volunteer that holds units and should have answered has ``silent_s``.
    """

    peer: str
    name: str
    connected: bool
    last_result_ms: NotRequired[int | None]
    silent_s: NotRequired[int]


class BlockView(Conduct):
    block: str
    tabs: int


class VolunteersView(TypedDict):
    volunteers: list[VolunteerView]
    blocks: list[BlockView]
    bans: list[ProjectBan]


class CreditSum(TypedDict):
    units: int
    work: int
    credit: int
    receipts: int


class AmountView(TypedDict):
    """What accepted units stand for: rows of a ``kind``, or milliseconds of sound.

    Unless it is ``exact``, it is scaled up from the publisher's figure for fewer units.
    """

    kind: str
    amount: int
    exact: bool
    text: str


class JobCredit(CreditSum):
    """``did`` is missing until the publisher has told it."""

    job: str
    name: str
    issued_ms: int
    task: NotRequired[str]
    did: NotRequired[AmountView]


def did_text(jobs: Iterable[JobCredit]) -> str:
    """Sum what was done in ``jobs``: ``300 texts, 2 hours of recordings, 14 units``."""
    amounts, estimated, units = Counter[str](), set(), 0
    for job in jobs:
        if did := job.get("did"):
            amounts[did["kind"]] += did["amount"]
            estimated |= set() if did["exact"] else {did["kind"]}
        else:
            units += job["units"]
    texts = amounts_text(amounts, estimated)
    return ", ".join([*texts, f"{units:,} unit{'s' * (units > 1)}"] if units else texts)


class PublisherCredit(CreditSum):
    publisher: str
    own: bool
    jobs: list[JobCredit]


class CreditView(TypedDict, total=False):
    """The sums, or else the number of receipts that were ``exported``."""

    peer: str
    publishers: list[PublisherCredit]
    exported: int


PEERS = ControlMethod[list[PeerView]]("peers")
REPUTATION = ControlMethod[list[RecordView]]("reputation")
REPUTATION_HISTORY = ControlMethod[list[RecordView]]("reputation_history")
BANS = ControlMethod[list[BanView]]("bans")
MEMBERS = ControlMethod[list[Member]]("members")
NAMES = ControlMethod[dict[str, str]]("names")
VOLUNTEERS = ControlMethod[VolunteersView]("volunteers")
PROJECT_BAN = ControlMethod[ProjectBan]("project_ban")
HOSTS_WITHOUT_BANS = ControlMethod[list[str]]("hosts_without_bans")
PROJECT_UNBAN = ControlMethod[ProjectBan]("project_unban")
CREDIT = ControlMethod[CreditView]("credit")


class Traffic(msgspec.Struct):
    """Counts messages and bytes since the start, excluding blobs and libp2p's overhead.

    ``kinds`` counts the sent messages by ``runtime.traffic.kind_of``.
    """

    sent: int = 0
    sent_bytes: int = 0
    received: int = 0
    received_bytes: int = 0
    kinds: dict[str, int] = {}

    def count_sent(self, kind: str, size: int) -> None:
        """Count a message queued for one peer."""
        self.kinds[kind] = self.kinds.get(kind, 0) + 1
        self.sent += 1
        self.sent_bytes += size

    def count_received(self, size: int) -> None:
        """Count a received message or announcement."""
        self.received += 1
        self.received_bytes += size
