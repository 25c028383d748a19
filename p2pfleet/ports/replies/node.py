"""Replies that describe the node itself: its status, its owner's choices and other machines."""

from typing import Literal, NotRequired, TypedDict

from p2pfleet.core.model.metering import Method
from p2pfleet.ports.control import ControlMethod
from p2pfleet.ports.replies.energy import DecisionView, ReadingView
from p2pfleet.ports.replies.jobs import LabelView
from p2pfleet.ports.replies.peers import Traffic
from p2pfleet.ports.replies.sandbox import SandboxView, TabsView

Work = Literal["all", "inference", "generation", "special", "largest"]
Remedy = Literal["gpu", "trust", "memory"]
NoticeKind = Literal[
    "places", "name", "release", "required", "peers", "lost", "export", "link", "host"
]
UPGRADE = "Run 'p2pfleet upgrade', or press Upgrade in the dashboard."
MEASURING = "starting: measuring the CPU use of other programs, which takes a few seconds"
MORE_DISK = "to raise the quota, run 'p2pfleet project host --disk-mb N'"


class NetworkView(TypedDict):
    name: str
    id: str
    closed: bool
    member: bool
    outside: str
    refused: dict[str, int]


class KeyChangeView(TypedDict):
    kind: str
    key: str
    issued_ms: int


class DescriptionView(TypedDict):
    sequence: int
    issued_ms: int
    name: str
    purpose: str
    contact: str
    publishers: list[str]
    addresses: list[str]
    page: str
    download_mb: int
    memory_mb: int


class HostView(TypedDict):
    peer: str
    page: str


class ProjectView(DescriptionView):
    link: str
    fingerprint: str
    owner: str
    closed: bool
    recovery: str | None
    retired_keys: list[str]
    key_changes: list[KeyChangeView]
    release: str
    requirement: dict[str, str] | None
    hosts: list[HostView]


class ProjectNotice(TypedDict):
    """What the user should know about the page or the release of the ``project`` of this name."""

    kind: NoticeKind
    project: str
    text: str
    remedy: str


class HostProblem(TypedDict):
    kind: str
    text: str
    remedy: str


class HostStatus(HostView):
    """A host as the owner or a publisher sees it (``docs/reference/json.md``)."""

    state: str
    summary: str
    version: str
    free_bytes: int | None
    certificate_until_ms: int | None
    problems: list[HostProblem]


class HostPlacesView(TypedDict):
    """A host's places. Machines wait because all are ``taken``, or those of their IP address."""

    peer: str
    page: str
    places: int
    taken: int
    waiting: int
    waiting_at_addresses: int


class Ability(TypedDict):
    """Whether a machine ``can`` do a kind of work. ``text`` is a sentence without its subject."""

    work: Work
    can: Literal["yes", "partly", "no"]
    text: str
    remedies: list[Remedy]


class TrustView(TypedDict):
    """A project's publishers. The ``configured`` ones are trusted by ``node.toml``."""

    trusted: list[str]
    configured: list[str]
    untrusted: list[str]
    risk: str
    sandboxed: NotRequired[bool]


class GpuChoice(TypedDict):
    on: bool
    risk: str


class AbilitiesView(TypedDict):
    """What a volunteer can do for a project. ``trust`` is ``None`` where it is not offered."""

    work: list[Ability]
    gpu: GpuChoice
    trust: TrustView | None


class ProjectUse(TypedDict):
    """A project's use of this machine. ``used_s`` is its time on the cores since the start."""

    name: str
    network: str
    folder: str
    share: int
    used_s: float
    peers: int
    through_pages: NotRequired[list[str]]
    abilities: NotRequired[AbilitiesView | None]
    executed: int


class IdentityView(TypedDict):
    copied: bool
    warning: str


class ClockView(TypedDict):
    ahead_ms: int | None
    warning: str


class TrafficToday(TypedDict):
    """The node is ``offline`` at its daily limit, or because its network is ``mobile``."""

    used_mb: float
    limit_mb: int | float | None
    offline: bool
    mobile: NotRequired[bool]


class Grants(TypedDict):
    threads: int
    memory_mb: int
    total_memory_mb: int
    cpu_percent: int
    disk_mb: int
    custody_mb: int
    custody_used_mb: float
    unit_cpu_s: int
    disk_used_mb: float


class TaskView(TypedDict):
    """How far a job is with all its parts: ``done`` of ``total``, as amounts of a ``kind``."""

    kind: str
    done: int
    total: int
    text: str


class JobReason(TypedDict):
    id: str
    name: str
    reason: str


class ForeignJob(JobReason, LabelView):
    publisher: str
    works: bool
    claimed: int


class WorkedJob(ForeignJob):
    """``progress`` is missing until the publisher has told it."""

    progress: NotRequired[TaskView]


class PriorityView(TypedDict):
    """A volunteer's standing towards other programs, and whether it ``pauses`` for their load."""

    standing: Literal["yields", "allotted", "competes"]
    pauses: bool
    text: str


class StateView(TypedDict):
    """What the machine does, for all its projects together.

    ``code`` is the energy policy's reason code, or empty if the reason is another. ``setting`` is
    the key of ``SettingsView.values`` behind the reason, or empty.
    """

    kind: Literal["computing", "idle", "paused"]
    code: str
    sentence: str
    setting: str


class Status(TypedDict):
    """What the node is doing, or why it is idle."""

    peer: str
    network: NetworkView
    project: ProjectView | None
    hosts: list[HostStatus]
    host_places: list[HostPlacesView]
    project_notices: list[ProjectNotice]
    display_name: str
    identity: IdentityView
    version: str
    build: str
    upgrade: str
    clock: ClockView
    addresses: list[str]
    reachable: bool | None
    told: list[str]
    roles: list[str]
    slots: int
    state: StateView
    paused: bool
    reason: str
    resumes_ms: int | None
    energy: DecisionView
    heard_s: dict[str, float]
    readings: dict[str, ReadingView]
    heat_warning: str
    programs_warning: str
    priority: PriorityView | None
    meter: Method
    peers: int
    works_on: list[WorkedJob]
    jobs: dict[str, int]
    executed: int
    unwritten: int
    traffic: Traffic
    traffic_today: TrafficToday
    sandbox: SandboxView
    accepts: list[str]
    abilities: AbilitiesView | None
    limits: Grants
    projects: list[ProjectUse]
    devices: NotRequired[TabsView]
    uptime_s: float
    memory_mb: float
    open_files: int
    tasks: int
    data_dir: str
    pid: int


class PublisherView(TypedDict):
    peer: str
    allowed: bool | None
    share: int
    jobs: int
    core_s: float


class WorkView(TypedDict):
    strangers: bool
    subjects: list[str]
    not_subjects: list[str]
    publishers: list[PublisherView]
    jobs: list[ForeignJob]
    skipped: NotRequired[list[JobReason]]
    abilities: NotRequired[AbilitiesView | None]


class SettingsView(TypedDict):
    """``values`` has the editable keys of ``node.toml``, each as that file would have it."""

    file: str
    profile: NotRequired[str]
    values: dict[str, bool | int | float | str | list[str | dict[str, int | str | list[str]]]]
    bounds: NotRequired[dict[str, tuple[float, float]]]
    machine: dict[str, int]
    sensors: list[str]
    subjects: list[str]
    currency: str
    time_zone: NotRequired[str]
    warnings: list[str]


class ReportView(TypedDict):
    """The fields of a ``MachineReport``, which is an array on the wire."""

    software: str
    action: str
    sentence: str
    resumes_ms: int | None
    peers: int
    units: int
    credit: int
    energy_j: int
    up_s: int


class MachineView(TypedDict):
    """One of the owner's machines. Its report is the last one received, and may be old.

    ``state`` is ``here``, ``silent`` (it has not paired this node), ``away``, or ``unasked`` (no
    node runs on this machine).
    """

    name: str
    peer: str
    state: str
    seen_ms: int | None
    report: ReportView | None


STATUS = ControlMethod[Status]("status")
WORK = ControlMethod[WorkView]("work")
CHOOSE = ControlMethod[WorkView]("choose")
SETTINGS = ControlMethod[SettingsView]("settings")
CONFIGURE = ControlMethod[SettingsView]("configure")
MACHINES = ControlMethod[list[MachineView]]("machines")
MACHINE_ADD = ControlMethod[dict[str, str]]("machine_add")
