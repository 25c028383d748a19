"""Scenario files: machines, jobs, network, faults and expectations.

The TOML is parsed strictly, and all errors are reported at once. Unknown keys are errors, and sizes
are limited to bound a run's resources.
"""

import tomllib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import RunOptions, Trust
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.rules import terms
from p2pfleet.sim.outputs import ANSWER_TOKENS

MAX_FILE_BYTES = 64 * 1024
MACHINES_MAX = 512
UNITS_MAX = 20_000
DAY_MS = 24 * 3600 * 1000

Share = Annotated[float, Meta(ge=0, le=1)]
Time = Annotated[int, Meta(ge=0, le=DAY_MS)]
Range = tuple[Time, Time]
TabCount = Annotated[int, Meta(ge=0, le=1_000)]
RowCount = Annotated[int, Meta(ge=1, le=4_096)]
Name = Annotated[str, Meta(pattern=r"^[a-z][a-z0-9-]{0,31}\Z")]
Adversary = Literal[
    "",
    "liar",
    "colluder",
    "copier",
    "on-off",
    "sybil",
    "equivocator",
    "free-rider",
    "hoarder",
    "withholder",
    "secretive",
    "spammer",
    "leaver",
    "crook",
    "ambusher",
    "forger",
    "intruder",
    "failer",
    "staller",
    "squatter",
    "boaster",
    "false-keeper",
    "job-flooder",
    "token-changer",
    "early-stopper",
    "quantiser",
    "rubber-stamp",
    "fuzzer",
]
FaultKind = Literal["crash", "restart", "pause", "leave", "partition", "backup", "die"]


class ScenarioError(P2pfleetError):
    """All errors in a scenario."""

    def __init__(self, what: str, mistakes: Sequence[str]) -> None:
        lines = "".join(f"\n  - {mistake}" for mistake in mistakes)
        count = "1 error" if len(mistakes) == 1 else f"{len(mistakes)} errors"
        super().__init__(
            f"{what} has {count}:{lines}\n", "Fix the scenario and try again.", ExitCode.USAGE
        )
        self.mistakes = tuple(mistakes)


class NetworkQuality(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Delays in milliseconds, and shares of messages; see :mod:`p2pfleet.sim.network`.

    ``latency_ms`` is drawn once per link, and each message adds up to ``jitter_ms``. ``notice_ms``
    is the time to detect a broken connection. ``degree`` is the mean number of connections per
    machine (0: a full mesh).
    """

    latency_ms: Range = (5, 80)
    jitter_ms: Annotated[int, Meta(ge=0, le=60_000)] = 20
    notice_ms: Range = (1, 2_000)
    loss: Share = 0.0
    gossip_loss: Share = 0.0
    reorder: Share = 0.0
    duplicate: Share = 0.0
    degree: Annotated[int, Meta(ge=0, le=64)] = 0


class DiskQuality(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How long a transaction takes until it is durable, in milliseconds."""

    sync_ms: Range = (1, 8)


class ClockQuality(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The largest offset of a wall clock (ms), and the largest drift (parts per million)."""

    skew_ms: Annotated[int, Meta(ge=0, le=DAY_MS)] = 1_000
    drift_ppm: Annotated[int, Meta(ge=0, le=10_000)] = 50


class TabPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """``count`` browser tabs that visit a machine, from ``blocks`` address blocks (0: one each).

    The first ``lying`` of them agree on a wrong answer for a share ``rate`` of the units. A tab
    ``closes`` during that share of its units, and returns with a new key.

    One person opens further tabs, from ``hostile_blocks`` other blocks. The ``colluding`` ones take
    ``colluding_ms`` for a unit. After ``honest_first`` answers they lie on a share ``rate`` of the
    units that two of them hold (with ``lie_alone``: that one holds), and they return with a new key
    when they get no more work. The ``reloading`` ones never answer, and return after ``reload_ms``,
    with a new key unless they ``keep_keys``. The ``idle`` ones never answer, and stay.
    """

    count: TabCount = 0
    blocks: TabCount = 0
    lying: TabCount = 0
    rate: Share = 1.0
    closes: Share = 0.0
    hostile_blocks: Annotated[int, Meta(ge=1, le=10_000)] = 1
    colluding: TabCount = 0
    colluding_ms: Range = (80, 120)
    honest_first: Annotated[int, Meta(ge=0, le=UNITS_MAX)] = 40
    lie_alone: bool = False
    reloading: TabCount = 0
    reload_ms: Range = (12_000, 14_000)
    keep_keys: bool = False
    idle: TabCount = 0
    unit_ms: Range = (200, 1_400)


class MachineKind(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """``count`` machines, called ``name``-0, ``name``-1 and so on.

    With ``slots`` 0 they only publish. An execution takes ``unit_ms``, and fails with probability
    ``fails``. A publisher audits on ``cores`` at once. ``history`` is the number of passed checks
    that publishers have on record. A ``greedy`` machine ignores assignments and claims whatever it
    can. A machine with ``tabs`` is their gateway.

    An adversary misbehaves from ``after_ms`` on, at the ``rate`` that its class describes. Those of
    one ``ring`` (by default, of one kind) give the same wrong answers. A forger uses ``keys`` keys.
    A wrong batch has ``items`` wrong items (0: all), which ``as_failures`` marks as failed.
    """

    name: Name
    count: Annotated[int, Meta(ge=1, le=MACHINES_MAX)] = 1
    slots: Annotated[int, Meta(ge=0, le=64)] = 1
    unit_ms: Range = (50, 400)
    numeric_class: Annotated[str, Meta(min_length=1, max_length=16)] = "a"
    fails: Share = 0.0
    adversary: Adversary = ""
    rate: Share = 1.0
    after_ms: Time = 0
    ring: Annotated[str, Meta(max_length=32)] = ""
    history: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    keys: Annotated[int, Meta(ge=1, le=1_000)] = 2
    items: Annotated[int, Meta(ge=0, le=UNITS_MAX)] = 0
    as_failures: bool = False
    greedy: bool = False
    cores: Annotated[int, Meta(ge=1, le=1_024)] = 1
    tabs: TabPlan = TabPlan()


class JobPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A job that the machine ``publisher`` publishes at ``at_ms``.

    It needs a fixed ``quorum``, or with ``confidence`` that joint credibility, assuming that the
    share ``assume_faulty`` of peers is faulty. The publisher executes the share ``audit`` of the
    units, and knows ``ringers`` answers in advance. Numeric classes differ on the share
    ``divergent`` of the units; with ``tolerance`` their answers still agree. ``cpu_ms`` limits a
    unit, and ``work`` counts its operations (an odd default, so that credit gets rounded). The job
    expires after ``lasts_ms``. ``custodians`` volunteers start with all inputs. Omitted terms are
    those of ``submit`` (``core/rules/terms``); ``crowd`` defaults to the number of volunteers, and
    ``audit`` to a tenth at most.

    With ``batch``, ``units`` counts items, of which ``batch`` form one protocol unit, and the share
    ``failing`` fails everywhere. All other counts are then in items too. With ``generation``,
    answers are checked by draft.

    With ``rows`` it is a task: one item in ten has the second number of rows, and the others the
    first. Audits and the bound then count rows, which are executed alone if ``rows_alone``.
    ``or_own`` gives it the default rule of tasks, and their default audits at any size.

    A ``pinned`` job is only for the publisher's numeric class; the default is to pin an audited job
    whose classes disagree. ``max_wrong`` asks for that bound instead of an audit rate. With
    ``collected_ms`` the job is detached: its publisher soon leaves, and returns after that time
    with only its key. By then honest volunteers have lost the share ``evicted`` of the inputs.
    The publisher computes units itself on ``own_cores`` of its machine's ``cores``.
    """

    publisher: Annotated[str, Meta(max_length=40)]
    units: Annotated[int, Meta(ge=1, le=UNITS_MAX)]
    quorum: Annotated[int, Meta(ge=1, le=32)] = terms.QUORUM
    confidence: Annotated[float, Meta(ge=0.5, lt=1)] | None = None
    assume_faulty: Annotated[float, Meta(ge=0.000001, le=0.5)] = terms.ASSUME_FAULTY
    audit: Share | None = None
    ringers: Annotated[int, Meta(ge=0, le=128)] | None = None
    tolerance: bool = terms.TOLERANCE
    crowd: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None
    shards: Annotated[int, Meta(ge=1, le=4_096)] = 1
    window_ms: Annotated[int, Meta(ge=100, le=3_600_000)] = Trust().window_ms
    replicas_max: Annotated[int, Meta(ge=1, le=64)] | None = None
    lease_ms: Annotated[int, Meta(ge=1_000, le=DAY_MS)] = terms.LEASE_MS
    cpu_ms: Annotated[int, Meta(ge=1, le=DAY_MS)] = terms.CPU_MS
    work: Annotated[int, Meta(ge=0, le=2**53 - 1)] = 1_234_567
    at_ms: Time = 1_000
    lasts_ms: Annotated[int, Meta(ge=1_000, le=DAY_MS)] = DAY_MS
    divergent: Share = 0.0
    custodians: Annotated[int, Meta(ge=0, le=MACHINES_MAX)] = 0
    batch: Annotated[int, Meta(ge=0, le=4_096)] = 0
    failing: Share = 0.0
    generation: bool = False
    pinned: bool | None = None
    max_wrong: Annotated[float, Meta(gt=0, lt=1)] | None = None
    collected_ms: Time = 0
    evicted: Share = 0.0
    rows: tuple[RowCount, RowCount] | None = None
    rows_alone: bool = True
    own_cores: Annotated[int, Meta(ge=0, le=1_024)] = 0
    or_own: bool = False

    @property
    def layout(self) -> RowLayout:
        """The rows of each item, as the publisher knows them."""
        if self.rows is None:
            return NO_ROWS
        counts = tuple(self.rows[item % 10 == 9] for item in range(self.units))
        return RowLayout(counts, counts, step=int(self.rows_alone), task=True)

    @property
    def options(self) -> RunOptions:
        """The run options in the job's unit table."""
        if self.generation:
            return RunOptions(decoding=Decoding(ANSWER_TOKENS))
        return RunOptions(self.batch, self.units if self.batch else 0)

    @property
    def batches(self) -> int:
        """The number of units in the job's manifest."""
        return self.options.unit_of(self.units - 1) + 1


class Fault(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A fault that recurs every ``every_ms`` from ``from_ms`` to ``until_ms``, for ``for_ms``.

    ``machines`` names a kind, or "all". ``partition`` cuts off a random ``share`` of them. The
    other faults hit one at a time: ``crash`` loses unsynced writes, ``restart`` stops it
    gracefully, ``die`` is permanent, ``pause`` pauses it, and ``leave`` also releases its claims,
    as when a car drives off. ``backup`` copies its disk, and restores that copy ``for_ms`` later.
    """

    kind: FaultKind
    machines: Annotated[str, Meta(max_length=40)] = "all"
    from_ms: Time = 0
    until_ms: Time = 0
    every_ms: Range = (1_000, 5_000)
    for_ms: Range = (500, 5_000)
    share: Share = 0.5


class Expectation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What must hold.

    Attributes:
        wrong_settled_max: Wrong results settled in one run. By default 0, or unlimited if
            ``wrong_share_max`` is given.
        wrong_share_max: The mean share of units settled wrong, over all seeds (``sim/rates``).
        seeds_min: How many seeds that mean needs to pass.
        failed_max: Units failed in one run.
        within_ms: Time from the end of the last fault, or the last publication, to the end.
    """

    wrong_settled_max: Annotated[int, Meta(ge=0, le=UNITS_MAX)] | None = None
    wrong_share_max: Share | None = None
    seeds_min: Annotated[int, Meta(ge=1, le=10_000)] = 20
    failed_max: Annotated[int, Meta(ge=0, le=UNITS_MAX)] = 0
    within_ms: Annotated[int, Meta(ge=1_000, le=DAY_MS)] = 600_000

    def allows(self, wrong: int) -> bool:
        """Whether a single run may settle this many wrong results."""
        if self.wrong_settled_max is None:
            return not wrong or self.wrong_share_max is not None
        return wrong <= self.wrong_settled_max


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """A validated scenario."""

    name: str
    about: str = ""
    network: NetworkQuality = NetworkQuality()
    disk: DiskQuality = DiskQuality()
    clocks: ClockQuality = ClockQuality()
    machines: tuple[MachineKind, ...]
    jobs: tuple[JobPlan, ...]
    faults: tuple[Fault, ...] = ()
    expect: Expectation = Expectation()

    @property
    def calm_ms(self) -> int:
        """When the last fault is over and the last job is published."""
        ends = [fault.until_ms + fault.for_ms[1] for fault in self.faults]
        return max([*ends, *(job.at_ms + job.collected_ms for job in self.jobs)])


def is_simulation(path: Path) -> bool:
    """Whether a scenario file is for the simulator, that is, has ``[[machines]]``."""
    return b"[[machines]]" in _read(path)


def load_scenario(path: Path) -> Scenario:
    """Load the scenario in ``path``. Raises :class:`ScenarioError` with all its errors."""
    return parse_scenario(read_table(path), path.stem, str(path))


def read_table(path: Path) -> dict[str, Any]:
    """Decode any scenario file. Raises :class:`P2pfleetError` unless it is valid, short TOML."""
    data = _read(path)
    try:
        return tomllib.loads(data.decode())
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ScenarioError(str(path), [f"it is not valid TOML: {error}"]) from error


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise usage_error(
            f"{path} cannot be read: {error.strerror}.", "Name a scenario file."
        ) from error
    if len(data) > MAX_FILE_BYTES:
        raise ScenarioError(str(path), [f"it is longer than {MAX_FILE_BYTES} bytes"])
    return data


def parse_scenario(table: Mapping[str, Any], name: str, what: str = "the scenario") -> Scenario:
    """Build a scenario from a decoded TOML table. Raises :class:`ScenarioError`."""
    known = set(Scenario.__struct_fields__) - {"name"}
    mistakes = [f"{key}: unknown key" for key in sorted(set(table) - known)]

    def section(kind: type[Any], key: str) -> Any:
        return convert_table(kind, table.get(key, {}), key, mistakes, empty_range)

    scenario = Scenario(
        name=name,
        about=_value(str, table.get("about", ""), "about", mistakes),
        network=section(NetworkQuality, "network"),
        disk=section(DiskQuality, "disk"),
        clocks=section(ClockQuality, "clocks"),
        machines=_sections(MachineKind, table, "machines", mistakes),
        jobs=_sections(JobPlan, table, "jobs", mistakes),
        faults=_sections(Fault, table, "faults", mistakes),
        expect=section(Expectation, "expect"),
    )
    if not mistakes:
        mistakes = _contradictions(scenario)
    if mistakes:
        raise ScenarioError(what, mistakes)
    return scenario


def _value(kind: Any, value: Any, where: str, mistakes: list[str]) -> Any:
    try:
        return msgspec.convert(value, kind, strict=True)
    except msgspec.ValidationError as error:
        mistakes.append(f"{where}: {str(error)[:200]}")
        return None


def empty_range(key: str, value: Any) -> str:
    empty = isinstance(value, tuple) and value[0] > value[1]
    return f"the range from {value[0]} to {value[1]} is empty" if empty else ""


def _sections(
    kind: type[Any], table: Mapping[str, Any], name: str, mistakes: list[str]
) -> tuple[Any, ...]:
    listed = table.get(name, [])
    if not isinstance(listed, list) or len(listed) > MACHINES_MAX:
        mistakes.append(f"{name}: expected at most {MACHINES_MAX} [[{name}]] tables")
        return ()
    return tuple(
        convert_table(kind, each, f"{name}[{number}]", mistakes, empty_range)
        for number, each in enumerate(listed)
    )


def convert_table(
    kind: type[Any],
    table: Any,
    where: str,
    mistakes: list[str],
    fault: Callable[[str, Any], str] = lambda key, value: "",
    unknown: str = "unknown key",
) -> Any:
    """Convert a table to a struct key by key, so that one error hides no other.

    Errors go into ``mistakes``, and the result is then ``None``. ``fault`` says what else is wrong
    with a key's converted value, if anything.
    """
    if not isinstance(table, dict):
        mistakes.append(f"{where}: {'is missing' if table is None else 'must be a table'}")
        return None
    before, prefix = len(mistakes), f"{where}." if where else ""
    fields = {field.name: field for field in msgspec.structs.fields(kind)}
    values = {}
    for key, value in table.items():
        if key not in fields:
            mistakes.append(f"{prefix}{key[:100]}: {unknown}")
            continue
        values[key] = _value(fields[key].type, value, prefix + key, mistakes)
        if why := fault(key, values[key]):
            mistakes.append(f"{prefix}{key}: {why}")
    for name, field in fields.items():
        if field.required and name not in table:
            mistakes.append(f"{prefix}{name}: is missing")
    return kind(**values) if len(mistakes) == before else None


def _contradictions(scenario: Scenario) -> list[str]:
    """Return the errors that involve several values, each of which is valid alone."""
    mistakes = []
    kinds = [kind.name for kind in scenario.machines]
    names = {f"{kind.name}-{n}" for kind in scenario.machines for n in range(kind.count)}
    if len(set(kinds)) < len(kinds) or len(names) < sum(k.count for k in scenario.machines):
        mistakes.append("machines: two have the same name")
    if sum(kind.count for kind in scenario.machines) > MACHINES_MAX:
        mistakes.append(f"machines: more than {MACHINES_MAX} in all")
    if not scenario.jobs:
        mistakes.append("jobs: at least one is required")
    if sum(job.units for job in scenario.jobs) > UNITS_MAX:
        mistakes.append(f"jobs: more than {UNITS_MAX} units in all")
    for number, job in enumerate(scenario.jobs):
        if job.publisher not in names:
            mistakes.append(f"jobs[{number}].publisher: no machine is called {job.publisher!r}")
        if job.replicas_max is not None and job.replicas_max < job.quorum:
            mistakes.append(f"jobs[{number}].replicas_max: is less than the quorum")
        if job.max_wrong is not None and job.audit is not None:
            mistakes.append(f"jobs[{number}].max_wrong: cannot be combined with audit")
        if job.generation and job.batch:
            mistakes.append(f"jobs[{number}].batch: a generation job has no batches")
    for number, fault in enumerate(scenario.faults):
        if fault.machines != "all" and fault.machines not in kinds:
            mistakes.append(f"faults[{number}].machines: no kind is called {fault.machines!r}")
        if fault.until_ms < fault.from_ms:
            mistakes.append(f"faults[{number}].until_ms: is before from_ms")
        if fault.every_ms[0] < 1:
            mistakes.append(f"faults[{number}].every_ms: must be at least 1")
    return mistakes
