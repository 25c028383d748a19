"""Replies that describe jobs."""

from typing import Literal, NotRequired, TypedDict, cast

from p2pfleet.core.model.notes import Note
from p2pfleet.ports.control import ControlMethod


class LabelView(TypedDict):
    """A job's labels, which its publisher declares and nobody verifies."""

    purpose: str
    subject: str
    licence: str


class StopView(TypedDict):
    """A stop rule: a quorum, or a confidence with the assumed share of faulty peers.

    With ``or_own``, one vote of the publisher's own machines takes the place of the quorum.
    """

    or_own: NotRequired[bool]
    quorum: int | None
    confidence: float | None
    assume_faulty: float | None


class EffortView(TypedDict):
    """A job's priority, budget and deadline (wall-clock milliseconds)."""

    priority: str
    deadline_ms: int | None
    budget: int | None


INTERRUPTED = "interrupted"
"""The state of a task whose last rows were never published, or of an open job without its key."""
CLOSED = "closed"
"""The state of an own job that another copy of the data folder has completed."""
NO_NODE = "no node is running here"
"""The reason of an open job that was read from a data folder."""

TABS, NOT_FOR_TABS = "tabs", "not_for_tabs"
"""The causes of browser tabs that can compute a job, and of those that skip it."""


class CauseView(TypedDict):
    cause: str
    count: int
    text: str


class WaitingView(TypedDict):
    """The ``connected`` volunteers and tabs: how many are ``able`` (no obstacle is known), and how
    many a unit needs. ``lone`` says what a task gains from its only volunteer."""

    connected: int
    able: int
    needed: int
    causes: list[CauseView]
    summary: str
    advice: str
    lone: NotRequired[str]


class SpoiledTable(TypedDict):
    """A saved table with withdrawn ``rows``. Its ``output`` is empty if that is not known."""

    job: str
    output: str
    rows: int


class BasisView(TypedDict):
    """What settled results rest on: the counts of an ``AuditTally``, and what follows from them.

    Attributes:
        unaudited: The settled units that neither an execution nor a sample covers.
        block: How many results share one audit at the job's lowest rate.
        history: The fields of ``SamplingHistory``, if the tally has one.
        wrong_share_max: A bound on the share of wrong settled results that holds with
            ``confidence`` whatever the volunteers do; ``None`` if the sample is too small.
        rows: The counts in rows, if the tally has them for exactly these results. The block, the
            bound and the sentence then refer to rows.
    """

    settled: int
    executed: int
    own: NotRequired[int]
    checked: int
    wrong: int
    near: int
    findings: int
    skipped: int
    ratchet: int
    level: int
    one_gateway: int
    one_block: int
    covered: int
    unaudited: int
    block: int
    history: NotRequired[dict[str, int] | None]
    wrong_share_max: float | None
    confidence: float | None
    token_gap: float
    rows: dict[str, int] | None
    sentence: str
    template: NotRequired[str]


class CustodyView(TypedDict):
    """The replication of a job's blobs, as this node sees it.

    ``blobs`` counts model, table and packs (0 until the table is known), and ``kept`` those with
    all their ``copies``. ``outputs`` and ``outputs_kept`` count certified outputs likewise.
    ``keepers`` have declared any blob. ``recorded`` says that the publisher's signed jobs record
    lists the job. A host's copy counts as all ``copies``; ``hosts`` is how many the project has,
    of which ``hosts_connected`` are. ``hosted`` says that one of those declares every blob.
    """

    copies: int
    blobs: int
    kept: int
    signed: int
    outputs: int
    outputs_kept: int
    keepers: int
    mine: int
    recorded: bool
    hosts: NotRequired[int]
    hosts_connected: NotRequired[int]
    hosted: NotRequired[bool]


class DelegateView(TypedDict):
    """At the publisher, ``answer`` is kept (it has the secret), stranger, full, unable or empty."""

    peer: str
    answer: str


class FailureView(TypedDict):
    unit: int
    reason: str
    name: NotRequired[str]


class RowsView(TypedDict):
    total: int
    computed: int
    settled: int


class SpentView(TypedDict):
    joules: float
    volunteers: int
    earned: int
    measured: int


class UploadView(TypedDict):
    """The upload of an own job's model: the size of one copy, and what all volunteers were sent
    since the node started. ``summary`` is empty unless bytes are moving."""

    model_bytes: int
    sent_bytes: int
    summary: str


HeardView = TypedDict("HeardView", {"from": str | None, "by": str})
"""The peer from which a node first got a job, and the way: gossip, publisher (it sent the job
directly), repair (anti-entropy), or disk (the node has restarted, and no longer knows the peer)."""


class SourceView(TypedDict, total=False):
    """Another publisher's job has ``heard``."""

    heard: HeardView


class CoreView(LabelView, StopView, EffortView, SourceView):
    """A job's state in the core.

    Only its publisher has ``counted`` all units; another node's counts cover the votes that it saw.
    ``done`` is the number of units that need no more work, or ``None`` if this node cannot know.
    ``seconds`` count from ``published_ms``, or from this node's start if that is later.
    """

    id: str
    name: str
    state: str
    own: bool
    publisher: str
    units: int
    counted: bool
    done: int | None
    open: int
    certified: int
    settled: int
    contested: int
    failed: int
    running: int
    auditing: bool
    votes: int
    volunteers: int
    replicas_max: int
    seconds: float
    published_ms: NotRequired[int]
    reason: str
    waiting: WaitingView | None
    failures: list[FailureView]
    basis: BasisView | None
    rows: RowsView | None
    custody: CustodyView | None
    key_delegate: DelegateView | None
    energy: SpentView | None


class PartView(TypedDict):
    """If a task reuses or repeats results, ``used`` counts the part's units that its rows need, and
    ``reused`` says whether another task published the part."""

    job: str
    units: int
    state: str
    used: NotRequired[int]
    reused: NotRequired[bool]


class OutlookView(TypedDict):
    """The published work of an open own job, as in ``core.state.node.outlook.Outlook``."""

    wants_part: bool
    part_items: int
    work_s: int | None
    limit: str
    lacking_bytes: int
    spare_units: None
    at_host: NotRequired[bool]
    need_bytes: NotRequired[int]


class UnpublishedView(TypedDict):
    """Unless ``exact``, the ``rows`` are extrapolated, as the windows of recordings are."""

    rows: int
    exact: bool


class UncollectedView(TypedDict):
    """The results of open own jobs that are not safe yet. Jobs without rows count their units.

    Attributes:
        rows: About how many finished rows only hosts or volunteers hold, as far as they have said.
        at_stake: The most finished rows that would be lost if the jobs ended now.
        out_of_reach: Why those who may hold results cannot be asked; empty if they can.
        halted: The work on some of the jobs is stopped, and they end once they are collected.
        obstacle: Why none of those can be collected now; empty if one can.
        expired: The work on all of them has stopped because they have expired.
    """

    rows: int
    at_stake: int
    out_of_reach: str
    halted: bool
    obstacle: str
    expired: NotRequired[bool]


class SilentView(TypedDict):
    """A volunteer that holds ``units``, and has given no result for at least ``seconds``."""

    peer: str
    units: int
    seconds: int


class JointView(TypedDict):
    """The fields of a :class:`CoreView` for a job and its retries together."""

    state: str
    reason: str
    waiting: WaitingView | None
    done: int
    open: int
    certified: int
    settled: int
    contested: int
    failed: int
    running: int
    auditing: bool
    votes: int
    volunteers: int
    seconds: float
    failures: list[FailureView]
    basis: BasisView | None
    rows: RowsView | None
    energy: SpentView | None
    expires_ms: NotRequired[int]
    notice_ms: NotRequired[int]
    kept_ms: NotRequired[int]
    silent: NotRequired[list[SilentView]]
    disk_trouble: NotRequired[str]
    own_cores: NotRequired[int]
    alone: NotRequired[bool]


class Summary(TypedDict):
    """What every view shows of a job with its parts and retries.

    Attributes:
        state: The job's state, or ``paused`` or ``collecting`` for an active one.
        activity: What an active job does: ``computing``, ``waiting`` or ``checking``.
        noun: What is counted: ``row``, or ``unit`` for a job without rows.
        total: It includes what is not published yet. Unless ``exact``, it is extrapolated.
        more: An unknown number of further rows is being prepared.
        done: Those with a result, of which ``final`` are checked; ``None`` if that is unknown.
        volunteers: Those at work, or all with an accepted result if it is paused or has ended.
        checks: What the final results rest on, as a sentence.
        rate: The results a second: in the last minute, or of the whole job once it has ended.
    """

    state: str
    activity: str
    noun: str
    total: int
    exact: bool
    more: bool
    done: int | None
    final: int
    input: str
    output: str
    volunteers: int
    checks: str
    rate: float | None
    left_s: float | None


class JobView(CoreView, total=False):
    """An active job adds ``not_for_tabs``, and the ``own_cores`` on which its publisher computes.

    Its work ends at ``expires_ms``. Uncollected results are deleted then, or at ``kept_ms`` if it
    has that. ``disk_trouble`` says why this node's disk stalls it.
    ``host_trouble`` has the problems of the project's hosts, each with its remedy.
    With ``alone``, the ``reason`` only says that no volunteer is connected.

    ``Outcomes.view`` sets ``batch`` and failures' names. A task that was published as several jobs
    has ``parts``. It is ``prepared`` once they have all rows of its input, and ``preparing`` while
    a client may publish more of them. Until then, ``unpublished`` counts the other rows, if the
    size of the input is known. ``reused`` counts the rows that had a result from an earlier run.
    ``postponed`` counts the long rows that are published after all others have ended. A task
    that ``awaits_pass`` is completed only so far: a further pass over its input may add parts.

    A retried job lists its ``retries``. Its counts stay its own, and ``with_retries`` has the
    fields that differ for all of them together.

    A task is ``weighted`` if it has the rule ``trusted``: ``quorum`` votes, or one by a trusted
    volunteer. Together with its retries, it has ``withdrawn`` rows, which are void and count as
    failed; and, once it has ended, ``one_signature`` rows with one vote and no execution here,
    and the peers that were ``caught`` after it began. An ended job names the other tables that
    such a catch has ``spoiled``.

    An own job has ``uncollected`` while any of its parts or retries is open. One that was cancelled
    stays active while it is ``collecting``. A task also stays active while it is ``paused``, and
    while it is ``republishing`` its missing rows. It has the names of its ``input`` and ``output``
    if they are known, and ``expires_h`` if its owner has chosen that. It is ``steerable`` if it
    can be paused, resumed and changed. Its ``expires_ms`` is that of its earliest open part, and
    counts as near from ``notice_ms`` on. ``silent`` volunteers hold units of an own job.
    A task is ``fetched`` once its results were saved.

    The methods ``job`` and ``jobs`` add the ``summary``, and for it the ``rate`` and ``left_s`` of
    an active job, or the ``helpers`` of an ended own one and the time that it has ``lasted_s``.
    A command marks a job of ``--local`` as ``local``.
    """

    parts: list[PartView]
    prepared: bool
    preparing: bool
    unpublished: UnpublishedView
    outlook: OutlookView
    reused: int
    postponed: int
    awaits_pass: bool
    weighted: bool
    withdrawn: int
    caught: list[str]
    spoiled: list[SpoiledTable]
    one_signature: int
    retries: list[str]
    with_retries: JointView
    own_cores: int
    alone: bool
    not_for_tabs: str
    disk_trouble: str
    host_trouble: list[str]
    expires_ms: int
    batch: int | None
    upload: UploadView | None
    uncollected: UncollectedView
    collecting: bool
    paused: bool
    republishing: bool
    expires_h: float
    input: str
    output: str
    steerable: bool
    notice_ms: int
    kept_ms: int
    silent: list[SilentView]
    fetched: bool
    rate: float
    left_s: float
    helpers: int
    lasted_s: float
    summary: Summary
    local: bool


def with_retries(job: JobView) -> JobView:
    """Return the view of a job and its retries together."""
    return cast("JobView", {**job, **job.get("with_retries", {})})


def cores_here(job: JobView) -> int:
    """Return on how many cores the job's publisher computes it now."""
    return job.get("own_cores", 0)


def stopped(job: JobView, reason: str) -> JobView:
    """Return the view of an open job on which nobody works, for ``reason``."""
    return {**job, "reason": reason, "waiting": None, "running": 0, "own_cores": 0}


def unsettled_rows(job: JobView) -> int:
    """Return the most finished rows that ending a job without collecting it would lose."""
    return job["uncollected"]["at_stake"] if "uncollected" in job else 0


def latest_job(job: JobView) -> str:
    """Return the id of the job's last retry, or else its own."""
    return (job.get("retries") or [job["id"]])[-1]


def fold_retries(jobs: list[JobView]) -> list[JobView]:
    """Return ``jobs`` with each retry merged into the job that it retries."""
    retries = {retry for job in jobs for retry in job.get("retries", ())}
    return [with_retries(job) for job in jobs if job["id"] not in retries]


class OthersJob(TypedDict):
    """The most finished rows, or else units, that another ``publisher`` has not collected."""

    publisher: str
    amount: int
    noun: str


class WrittenResults(TypedDict):
    job: JobView
    retry: NotRequired[WrittenResults]


class Removal(TypedDict):
    """If any job is ``unfetched``, none was removed. ``kept_for`` are the tasks that reuse
    results of the removed jobs, which stay on disk until those tasks are removed too. ``at_stake``
    is the most finished rows that cancelled jobs have not collected."""

    removed: list[str]
    unfetched: list[str]
    freed_bytes: int
    kept_for: NotRequired[list[str]]
    at_stake: NotRequired[int]


class SizesView(TypedDict):
    """The bytes of a job's files. Those of the outputs are extrapolated from the first unit."""

    model_bytes: int
    input_bytes: int
    output_bytes: int
    rows: int


class TermsView(TypedDict, total=False):
    """The terms in effect; none for a job that was resumed."""

    stop: str
    quorum: int
    confidence: float
    assume_faulty: float
    replicas_max: int
    comparison: str
    tolerances: dict[str, list[float]]
    audit: float
    max_wrong: float | None
    ringers: int
    model_class: str
    snapshot: str | None
    crowd: int
    window_s: float
    work: int
    memory_mb: int
    cpu_s: float
    output_mb: int
    lease_s: float
    priority: str
    deadline_ms: int | None
    budget: int | None
    batch: int
    full_optimization: bool
    numeric_class: str | None
    private: bool
    volunteers: list[str] | None
    key_delegate: str | None
    expires_ms: int
    sizes: SizesView


class Findings(TypedDict):
    warnings: list[str]
    notes: list[Note]
    terms: TermsView


class SubmitReply(Findings):
    job: str
    resumed: bool


class Forecast(TypedDict):
    executions: int
    seconds: float | None
    audits: int
    wrong_share_max: float | None


class QuorumForecast(Forecast):
    quorum: int | Literal["trusted"]


class LineView(TypedDict):
    """The publisher's line, and how long it takes for the model, all inputs and all outputs.

    ``source`` says whether the upload was given, measured or assumed. ``volunteers_fed`` is how
    many volunteers with four cores like this machine's the upload keeps busy.
    """

    upload_mbit: float
    source: str
    download_mbit: float
    model_seconds: float
    input_seconds: float
    output_seconds: float
    volunteers_fed: NotRequired[int]


class Figures(Forecast):
    """See ``publisher.submit.estimate``."""

    units: int
    rows: int | None
    unit_seconds: float
    replicas: int
    cpu_hours: float
    transfer_bytes: int
    energy_kwh: float
    volunteers: int
    quorums: list[QuorumForecast]
    seconds_alone: NotRequired[float]
    preparation_seconds: NotRequired[float]
    own_cores: NotRequired[int]
    own_share: NotRequired[float]
    limited_by: NotRequired[str | None]
    line: NotRequired[LineView | None]
    rests_on: dict[str, str]


class Estimate(Figures, Findings):
    offers: WaitingView


class Capacity(TypedDict):
    """``memory_mb`` has the limit of each volunteer that accepts the needs of a planned job.

    ``one_copy_mb`` repeats the limits of those that hold packed weights only once.
    """

    connected: int
    memory_mb: list[int]
    one_copy_mb: NotRequired[list[int]]
    upload_mbit: float
    source: str
    model_seconds: float


CAPACITY = ControlMethod[Capacity]("capacity")
SUBMIT = ControlMethod[SubmitReply]("submit")
RETRY = ControlMethod[SubmitReply]("retry")
ESTIMATE = ControlMethod[Estimate]("estimate")
JOBS = ControlMethod[list[JobView]]("jobs")
OTHERS_JOBS = ControlMethod[list[OthersJob]]("others_jobs")
JOB = ControlMethod[JobView]("job")
ENDED = ControlMethod[JobView]("ended")
SCAN = ControlMethod[JobView]("scan")
RESULTS = ControlMethod[WrittenResults]("results")
REMOVE = ControlMethod[Removal]("remove")
