"""The one declaration of a job's terms, in groups that are passed whole to the code that uses them.

A field that is annotated with a :class:`Term` becomes an option of the commands that publish, under
its group's heading, and a keyword of the Python API. After changing one, run
``python -m tests.docs.reference``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Annotated, Any, ClassVar, Final, Literal, get_args

import msgspec

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model import job
from p2pfleet.core.model.comparison import OutputTolerance
from p2pfleet.core.model.labels import OTHER, PURPOSE_MAX, SUBJECTS, Labels
from p2pfleet.core.rules.shards import CROWD
from p2pfleet.core.rules.terms import CPU_MS, LEASE_MS, QUORUM, REPLICAS_MAX
from p2pfleet.core.wire.messages import RINGERS_MAX

MAX_NAME_CHARS = 64
TRUSTED: Final = "trusted"
OWN_CORES_MAX = 4_096
VOLUNTEER_MEMORY_MB, VOLUNTEER_CPU_S = 2048, 3600
"""What a volunteer with the default configuration gives one unit."""
LEAST_LIMITS: Final[Mapping[str, float]] = {
    "memory_mb": 512,
    "cpu_s": CPU_MS / 1000,
    "output_mb": 64,
    "lease_s": LEASE_MS / 1000,
}
"""The lowest value that a fitted limit takes."""


@dataclass(frozen=True)
class Term:
    """An option of a job.

    Attributes:
        help: Its description. ``{name}`` stands for another term.
        low: The least value of a number, which is itself excluded if ``above``.
        high: The greatest value of a number, which is itself excluded if ``below``.
        choices: The words that it takes, besides any numbers.
        keyword: Its name, if that is not the field's.
        type: The Python type that callers give, if that is not the field's.
    """

    help: str
    low: float | None = None
    high: float | None = None
    metavar: str | None = None
    above: bool = False
    below: bool = False
    choices: Sequence[str] = ()
    keyword: str = ""
    type: Any = None
    default: Any = None
    heading: str = ""

    def check(self, value: Any) -> None:
        """Raise :class:`P2pfleetError` if ``value`` is out of range or not among the choices."""
        if isinstance(value, str) and self.choices and value not in self.choices:
            raise usage_error(
                f"unknown {self.keyword} {value[:80]!r}.",
                f"Choose one of {', '.join(self.choices)}.",
            )
        if not isinstance(value, int | float) or self.low is None or self.high is None:
            return
        ends = (self.above and value == self.low) or (self.below and value == self.high)
        if ends or not self.low <= value <= self.high:
            raise usage_error(
                f"{option(self.keyword, value)} is out of range.",
                f"Give a number from {'above ' if self.above else ''}{self.low:,} to "
                f"{'below ' if self.below else ''}{self.high:,}.",
            )


class TermGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Related terms, which ``--help`` lists under ``heading``. Creating a group checks them."""

    heading: ClassVar[str]

    def __post_init__(self) -> None:
        for name, term in declared_terms(type(self)).items():
            if name in self.__struct_fields__:
                term.check(getattr(self, name))


@cache
def declared_terms(group: type[msgspec.Struct]) -> dict[str, Term]:
    """Collect the terms of a class, and fill in each one's name, type, default and heading."""
    terms: dict[str, Term] = {}
    heading = getattr(group, "heading", "")
    for field in msgspec.structs.fields(group):
        for term in getattr(field.type, "__metadata__", ()):
            kind = term.type or (*get_args(field.type.__origin__), field.type.__origin__)[0]
            keyword = term.keyword or field.name
            terms[keyword] = replace(
                term, keyword=keyword, type=kind, default=field.default, heading=heading
            )
    return terms


class Checking(TermGroup, frozen=True):
    """How results are compared, decided and audited.

    Attributes:
        tolerances: Tolerances for single outputs.
        weighted: It is a task whose publisher stays, so some single votes can suffice. It is no
            term, so a job is resumed whichever default it has.
        kind: The class of a task's kind. It takes the place of the default ``model_class``.
    """

    heading = "Checking"

    # fmt: off
    quorum: Annotated[int | Literal["trusted"] | None, Term(
        f"Number of volunteers that must agree on a unit (default: {QUORUM}; in a task that is "
        "audited and not detached, one of your own machines also suffices). In such a task, "
        "'trusted' accepts one volunteer that has passed your checks. With that or with 1, one "
        "machine's errors get through up to the error bound.", 1, 32, "N|trusted",
        choices=(TRUSTED,), type='int | Literal["trusted"]',
    )] = None
    confidence: Annotated[float | None, Term(
        "Instead of {quorum}: the required probability that a unit is right, e.g. 0.999.",
        0.5, 1, "THETA", below=True,
    )] = None
    assume_faulty: Annotated[float | None, Term(
        "With {confidence}: the assumed fraction of faulty volunteers (default: 0.1).",
        0, 0.5, "SHARE", above=True,
    )] = None
    replicas_max: Annotated[int | None, Term(
        "The most executions of a unit by volunteers (default: twice the votes needed, plus 3).",
        1, REPLICAS_MAX,
    )] = None
    tolerance: Annotated[bool | None, Term(
        "Compare outputs byte for byte (default: floats within a tolerance, integers exactly). "
        "Floats then need volunteers of this machine's numeric class.", keyword="exact", type=bool,
    ), Term(
        'Tolerances by output, as in ``{{"y": (absolute, relative)}}``. ``True`` is the default; '
        "``False`` means {exact}.", type="bool | Mapping[str, tuple[float, float]]",
    )] = None
    audit: Annotated[float | None, Term(
        "Fraction of the rows (of arrays: units) that the publisher re-executes to check the "
        "results (default: all of fewer than 600, else at least 300 or the square root of the "
        "job, for an error bound of 1 %). With 0, there is no error bound and volunteers of every "
        "numeric class take part.", 0, 1, "SHARE",
    )] = None
    max_wrong: Annotated[float | None, Term(
        "Instead of {audit}: audit enough results for an error bound of at most this share, e.g. "
        "0.1% or 0.001. That takes 4.3 / share audits in a large job, and up to twice as many in "
        "a small one.",
        metavar="SHARE", type="float | str",
    )] = None
    ringers: Annotated[int | None, Term(
        "Precompute this many hidden units here to test volunteers (default with {confidence}: 2 % "
        "of the units, at most 30 s of work; otherwise none).", 0, RINGERS_MAX, "N",
    )] = None
    model_class: Annotated[str, Term(
        "Category of work. Volunteers' reputation is tracked per class. In a task, 'any' "
        "stands for the task's kind, such as 'task:embed'.", metavar="NAME",
    )] = "any"
    strict: Annotated[bool, Term(
        "Treat the trial run's warnings as errors, such as sensitivity to rounding. A command also "
        "refuses input with warnings, such as a doubtful header.",
    )] = False
    # fmt: on
    tolerances: tuple[OutputTolerance, ...] = ()
    weighted: bool = False
    kind: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.quorum is not None and self.confidence is not None:
            raise usage_error(
                f"{option('confidence')} and {option('quorum')} cannot be combined.",
                "Use only one of them.",
            )
        if self.max_wrong is not None and self.audit is not None:
            raise usage_error(
                f"{option('max_wrong')} and {option('audit')} cannot be combined: the bound sets "
                "the share of audits.",
                "Use only one of them.",
            )
        if self.assume_faulty is not None and self.confidence is None:
            raise usage_error(
                f"{option('assume_faulty')} requires {option('confidence')}.", "Give both."
            )
        if self.replicas_max is not None and self.replicas_max < self.least_votes:
            raise usage_error(
                f"At most {self.replicas_max} replicas cannot reach a quorum of "
                f"{self.least_votes}.",
                f"Raise {option('replicas_max')} or lower {option('quorum')}.",
            )
        if self.confidence is not None and self.confidence > 0.999999999:
            raise usage_error(
                f"A confidence of {self.confidence!r} is too high.", "The maximum is 0.999999999."
            )
        if self.max_wrong is not None and not 0 < self.max_wrong < 1:
            raise wrong_share(self.max_wrong)
        check_name(self.model_class, "model class")

    @property
    def exact(self) -> bool:
        """Whether outputs are compared byte for byte."""
        return self.tolerance is False and not self.tolerances

    @property
    def trust_class(self) -> str:
        """The class of the records that weigh the job's votes."""
        return self.kind if self.kind and self.model_class == "any" else self.model_class

    @property
    def accepts_own(self) -> bool:
        """Whether the default rule of tasks applies. Without audits, nobody tests single votes."""
        return self.weighted and self.audit != 0 and not (self.quorum or self.confidence)

    @property
    def least_votes(self) -> int:
        """The fewest votes that can decide a unit; in a task, of volunteers without a record."""
        if isinstance(self.quorum, int):
            return self.quorum
        return QUORUM if self.confidence is None else 1


class Privacy(TermGroup, frozen=True):
    """Who may read the inputs and outputs."""

    heading = "Privacy"

    # fmt: off
    private: Annotated[bool, Term(
        "Encrypt inputs and outputs (not the model) so that only a unit's volunteers can read "
        "them. This machine distributes the keys, so units wait while it is offline.",
    )] = False
    volunteers: Annotated[tuple[str, ...], Term(
        "With {private}: give keys only to these peer ids.", type="Sequence[str]",
    )] = ()
    key_delegate: Annotated[str | None, Term(
        "With {private}: a volunteer that distributes keys while this machine is offline, and can "
        "read all data. Its owner must run: p2pfleet work allow YOUR-PEER.", metavar="PEER",
    )] = None
    # fmt: on


class Description(TermGroup, frozen=True):
    """What the job is for. It cannot change a result."""

    heading = "What volunteers are told"

    # fmt: off
    purpose: Annotated[str, Term(
        "One short sentence on what the job is for. Volunteers see it and may choose by it.",
        metavar="TEXT",
    )] = ""
    subject: Annotated[str, Term("The job's field of research.", choices=SUBJECTS)] = OTHER
    licence: Annotated[str, Term(
        "SPDX licence of the model and the results, e.g. CC-BY-4.0.", metavar="SPDX",
    )] = ""
    # fmt: on

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_labels(self.purpose, self.licence)

    @property
    def labels(self) -> Labels:
        """Its form in a manifest."""
        return Labels(self.purpose, self.subject, self.licence)


class JobLimits(TermGroup, frozen=True):
    """What the job and each unit may use. A unit's limit that is not given is fitted."""

    heading = "Limits"

    # fmt: off
    deadline: Annotated[str | None, Term(
        "Stop computing at this time and fail unfinished units: 6h, or 2027-03-01T18:00.",
        metavar="WHEN",
    )] = None
    budget: Annotated[int | None, Term(
        "Stop after this many unit executions in the whole job; the remaining units then fail. "
        "Volunteers that start units at the same time can exceed it.",
        1, job.BUDGET_MAX, "N",
    )] = None
    memory_mb: Annotated[int | None, Term(
        "Memory limit per unit, in MiB (default: fitted from a trial run, at least 512).", 1, 2**20,
    )] = None
    cpu_s: Annotated[float | None, Term(
        "CPU time limit per unit, in seconds (default: fitted, at least 60).", 0.001, 86400,
    )] = None
    output_mb: Annotated[int | None, Term(
        "Output size limit per unit, in MiB (default: fitted, at least 64).", 1, 4096,
    )] = None
    lease_s: Annotated[float | None, Term(
        "Seconds a volunteer may hold a unit without returning a result (default: fitted, at "
        "least 30).", 1, 86400,
    )] = None
    # fmt: on


class Schedule(TermGroup, frozen=True):
    """When and where the units are computed, and how long the job lives."""

    heading = "Scheduling"

    # fmt: off
    own_cores: Annotated[int | None, Term(
        "Cores of this machine that compute the job beside the volunteers (default: all; 0 on a "
        "testnet, and for a job that is detached or has a {budget}). 0 leaves it to volunteers.",
        0, OWN_CORES_MAX, "N",
    )] = None
    priority: Annotated[str, Term(
        "Priority among your own jobs. It does not affect other publishers' jobs.",
        choices=job.PRIORITIES,
    )] = job.PRIORITIES[job.NORMAL]
    batch: Annotated[int | None, Term(
        "Number of units that are scheduled and sent together; each keeps its own result "
        "(default: up to 2 s of work, 20 s in a long job, 8 minutes in long text generation). "
        "1 turns batches off.",
        1, job.MAX_BATCH, "N",
    )] = None
    shards: Annotated[int | None, Term(
        f"Number of shards, each computed by its own volunteers (default: one per {CROWD} "
        "connected volunteers, more for a long job, two if the upload limits it). Raise it if the "
        "network is larger than this node sees.", 1, job.MAX_SHARDS, "NUMBER",
    )] = None
    window_s: Annotated[float | None, Term(
        "Seconds a volunteer waits for other commitments before revealing its result. Raise it if "
        f"volunteers differ in speed (default: {job.Trust().window_ms / 1000:g}, or the time of "
        "a longer batch; in text generation at most 20).",
        job.WINDOW_MIN_MS / 1000, job.WINDOW_MAX_MS // 1000, "SECONDS",
    )] = None
    expires_h: Annotated[float | None, Term(
        "Hours until the job ends, and its uncollected results are deleted. By default its work "
        "ends after 14 days or more, and results are kept for 180 days.",
        0, job.MAX_EXPIRY_MS // 3_600_000, above=True,
    )] = None
    # fmt: on


def wrong_share(given: float | str) -> P2pfleetError:
    """Return the error for a ``max_wrong`` that is no share."""
    return usage_error(
        f"{option('max_wrong')} must be a share above 0 and below 100 %, not {str(given)[:80]!r}.",
        "Write a percentage such as '0.1%' or a fraction such as 0.001. To check every result, "
        f"use {option('audit', 1)}.",
    )


def check_name(name: str, what: str) -> None:
    """Raise :class:`P2pfleetError` unless ``name`` can stand in a manifest."""
    if not 1 <= len(name) <= MAX_NAME_CHARS or not name.isprintable():
        raise usage_error(
            f"{name[:80]!r} is not a valid {what}.",
            f"Give 1 to {MAX_NAME_CHARS} printable characters.",
        )


def _check_labels(purpose: str, licence: str) -> None:
    try:
        msgspec.convert((purpose, OTHER, ""), Labels)
    except msgspec.ValidationError as error:
        raise usage_error(
            f"{purpose[:80]!a} is not a valid purpose.",
            f"Use one line of at most {PURPOSE_MAX} characters.",
        ) from error
    try:
        msgspec.convert(("", OTHER, licence), Labels)
    except msgspec.ValidationError as error:
        raise usage_error(
            f"{licence[:80]!a} is not an SPDX licence expression.",
            "Write one such as CC-BY-4.0 or 'MIT OR Apache-2.0'.",
        ) from error
