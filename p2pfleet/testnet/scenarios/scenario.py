"""Parse a scenario for real processes: its nodes, job and expectations.

It gives a number of processes where a simulator scenario has ``[[machines]]``. All errors are
reported together, and unknown keys are errors.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.job import MAX_SHARDS, Confidence, StopRule
from p2pfleet.core.rules.certificate import missing
from p2pfleet.core.rules.credibility import CHECKS_MAX
from p2pfleet.core.wire.messages import RINGERS_MAX
from p2pfleet.local.cluster import MAX_NODES
from p2pfleet.resources import resource_path
from p2pfleet.sim.fleet.assumptions import is_fleet
from p2pfleet.sim.scenario import (
    ScenarioError,
    Share,
    convert_table,
    is_simulation,
    read_table,
)
from p2pfleet.system.console import quote
from p2pfleet.testnet.scenarios.groups import (
    EVENTS_MAX,
    GROUPS_MAX,
    PUBLISHER,
    Event,
    Group,
    Network,
    Publisher,
    contradictions,
    members,
)

if TYPE_CHECKING:
    from p2pfleet.publishing.records.request import SubmitRequest

UNITS_MAX = 100_000
INPUTS_MAX = 10_000

FilePath = Annotated[str, Meta(min_length=1, max_length=4_096)]


class JobTerms(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The job to publish, with the option names of ``p2pfleet submit``.

    ``model`` and ``inputs`` are files (or folders of inputs), relative to the scenario's own file.
    """

    model: FilePath
    inputs: Annotated[tuple[FilePath, ...], Meta(min_length=1, max_length=INPUTS_MAX)]
    name: Annotated[str, Meta(min_length=1, max_length=100)] = "scenario"
    split: Annotated[str, Meta(max_length=20)] | None = None
    quorum: Annotated[int, Meta(ge=1, le=32)] | None = None
    confidence: Annotated[float, Meta(ge=0.5, lt=1)] | None = None
    assume_faulty: Annotated[float, Meta(ge=0.000001, le=0.5)] | None = None
    replicas_max: Annotated[int, Meta(ge=1, le=64)] | None = None
    tolerance: bool = False
    audit: Share | None = None
    ringers: Annotated[int, Meta(ge=0, le=RINGERS_MAX)] | None = None
    model_class: Annotated[str, Meta(min_length=1, max_length=64)] = "any"
    memory_mb: Annotated[int, Meta(ge=16, le=2**20)] = 512
    cpu_s: Annotated[float, Meta(ge=0.001, le=86_400)] = 60.0
    lease_s: Annotated[float, Meta(ge=1, le=86_400)] = 30.0
    window_s: Annotated[float, Meta(ge=0.1, le=3_600)] | None = None
    shards: Annotated[int, Meta(ge=1, le=MAX_SHARDS)] | None = None


class Expectation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What must hold at the end, in addition to valid certificates.

    ``liars_below``: every liar scores below every honest node. ``within_s`` counts from
    publication. ``sent_max`` limits the bytes that any host sends during the job, as a multiple of
    the model's size (0: no limit). ``wasted_max`` limits the share of wasted executions (see
    ``waste``). ``everyone``: each honest volunteer gave an answer that settled. At least
    ``commuters_min`` cars left in mid-unit, and as many returned and computed again.
    """

    wrong_settled_max: Annotated[int, Meta(ge=0, le=UNITS_MAX)] = 0
    all_settled: bool = True
    liars_below: bool = True
    within_s: Annotated[float, Meta(ge=1, le=86_400)] = 600.0
    sent_max: Annotated[float, Meta(ge=0, le=1_000)] = 0.0
    wasted_max: Share | None = None
    everyone: bool = False
    commuters_min: Annotated[int, Meta(ge=0, le=MAX_NODES)] = 0


class _Nodes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nodes: Annotated[int, Meta(ge=1, le=MAX_NODES)] | None = None
    liars: Annotated[int, Meta(ge=0, le=MAX_NODES)] = 0
    cars: Annotated[int, Meta(ge=0, le=MAX_NODES)] = 0
    entry_only: bool = False
    slots: Annotated[int, Meta(ge=1, le=64)] = 1
    history: Annotated[int, Meta(ge=0, le=CHECKS_MAX)] = 0
    about: Annotated[str, Meta(max_length=2_000)] = ""
    network: Network = "loopback"
    seed: Annotated[int, Meta(ge=0, le=2**53)] = 0
    model_mb: Annotated[int, Meta(ge=0, le=1_000)] = 0
    slow_s: Annotated[float, Meta(ge=0, le=600)] = 0.0


class NetworkScenario(_Nodes, frozen=True, kw_only=True):
    """A validated scenario. Paths in ``job`` are absolute.

    ``nodes`` processes run ``slots`` units at once, and hold each for ``slow_s`` more. The last
    ``liars`` of them corrupt every output in the same way, so they agree without communicating. The
    publisher starts with ``history`` passed checks on record for every node, liars included. The
    last ``cars`` honest nodes are cars that follow a day. With ``entry_only``, node 0 is only the
    entry point and relay.

    ``groups`` divide the nodes in order. With ``network`` "namespaces", each node and the publisher
    get their own host. ``events`` are timed from publication. ``model_mb`` pads the model's file to
    that size (10^6 bytes) without changing its results.
    """

    name: str
    nodes: int
    job: JobTerms
    expect: Expectation
    groups: tuple[Group, ...] = ()
    publisher: Publisher = Publisher()
    events: tuple[Event, ...] = ()

    @property
    def staged(self) -> bool:
        """Whether the publisher runs as a separate process, so that events can target it."""
        return self.network == "namespaces" or bool(self.events) or self.publisher.away

    @property
    def honest(self) -> int:
        """How many nodes compute and do not lie."""
        return self.nodes - self.liars - self.entry_only

    @property
    def car_numbers(self) -> range:
        """The node numbers of the cars."""
        return range(self.nodes - self.liars - self.cars, self.nodes - self.liars)

    def request(self) -> SubmitRequest:
        """Return the submit request for the job."""
        from p2pfleet.publishing.records.request import SubmitRequest

        # Expectations count executions and votes by unit.
        return SubmitRequest.from_flat({**msgspec.to_builtins(self.job), "batch": 1})


def find_scenario(named: str) -> Path:
    """Resolve a path, or the name of a file in testnet/scenarios."""
    if named.endswith(".toml") or "/" in named:
        return Path(named)
    return resource_path("testnet", "scenarios", f"{named}.toml")


def load_network_scenario(path: Path) -> NetworkScenario:
    """Load a real-process scenario. Raises :class:`P2pfleetError` with all errors in it."""
    if is_simulation(path):
        raise usage_error(
            f"{path} is a scenario for the simulator: it names kinds of machines.",
            f"Run it with: p2pfleet sim {quote(path)}",
        )
    if is_fleet(path):
        raise usage_error(
            f"{path} describes a fleet on paper, for the simulator only.",
            f"Run it with: p2pfleet sim {quote(path)}",
        )
    return parse_network_scenario(read_table(path), path.stem, path.absolute().parent, str(path))


def parse_network_scenario(
    table: Mapping[str, Any], name: str, folder: Path, what: str = "the scenario"
) -> NetworkScenario:
    """A scenario from a decoded TOML table whose paths are relative to ``folder``.

    Raises :class:`ScenarioError`.
    """
    mistakes: list[str] = []
    sections = ("job", "expect", "groups", "publisher", "events")
    top = {key: value for key, value in table.items() if key not in sections}
    nodes = _section(_Nodes, top, "", mistakes)
    if "job" not in table:
        mistakes.append("job: is missing")
    job = _section(JobTerms, table.get("job", {}), "job", mistakes) if "job" in table else None
    expect = _section(Expectation, table.get("expect", {}), "expect", mistakes)
    groups = _sections(Group, table.get("groups", []), "groups", GROUPS_MAX, mistakes)
    publisher = _section(Publisher, table.get(PUBLISHER, {}), PUBLISHER, mistakes)
    events = _sections(Event, table.get("events", []), "events", EVENTS_MAX, mistakes)
    count = sum(group.count for group in groups)
    if "nodes" not in table and "groups" not in table:
        mistakes.append("nodes: is missing")
    if "nodes" in table and "groups" in table:
        mistakes.append("nodes: not allowed with groups, which set the number of nodes")
    if count > MAX_NODES:
        mistakes.append(f"groups: {count} nodes are more than {MAX_NODES}")
    if job is None or mistakes:
        raise ScenarioError(what, mistakes)
    scenario = NetworkScenario(
        **msgspec.structs.asdict(msgspec.structs.replace(nodes, nodes=nodes.nodes or count)),
        name=name,
        job=msgspec.structs.replace(
            job,
            model=str(folder / job.model),
            inputs=tuple(str(folder / one) for one in job.inputs),
        ),
        expect=expect,
        groups=groups or (Group(name="all", count=nodes.nodes or 1),),
        publisher=publisher,
        events=events,
    )
    mistakes = _contradictions(scenario)
    if mistakes:
        raise ScenarioError(what, mistakes)
    return scenario


def _sections(
    kind: type[Any], tables: Any, where: str, most: int, mistakes: list[str]
) -> tuple[Any, ...]:
    """Convert a list of tables to structs, leaving out those with errors."""
    if not isinstance(tables, list) or len(tables) > most:
        mistakes.append(f"{where}: expected at most {most} tables [[{where}]]")
        return ()
    read = [
        _section(kind, table, f"{where}.{number}", mistakes) for number, table in enumerate(tables)
    ]
    return tuple(one for one in read if one is not None)


def _section(kind: type[Any], table: Any, where: str, mistakes: list[str]) -> Any:
    if not isinstance(table, dict):
        mistakes.append(f"{where}: expected a table")
        return None
    return convert_table(kind, table, where, mistakes, unknown="there is no such key")


def _contradictions(scenario: NetworkScenario) -> list[str]:
    """Return the errors that involve several values, each of which is valid alone."""
    from p2pfleet.publishing.node.submit.submission import stop_of
    from p2pfleet.tables.inputs import parse_split

    job = scenario.job
    mistakes = contradictions(
        scenario.network, scenario.groups, scenario.publisher, scenario.events
    )
    if scenario.expect.sent_max and scenario.network != "namespaces":
        mistakes.append('expect.sent_max: bytes are counted with network = "namespaces" only')
    if scenario.expect.wasted_max is not None and not (job.quorum and scenario.staged):
        mistakes.append("expect.wasted_max: needs a quorum, and events or separate hosts")
    mistakes += _car_mistakes(scenario)
    if scenario.honest <= 0:
        mistakes.append(f"liars: {scenario.liars} of {scenario.nodes} nodes leave no honest one")
    for key, path, kind in (
        ("model", job.model, "file"),
        *(("inputs", one, "file or folder") for one in job.inputs),
    ):
        found = Path(path)
        if not found.is_file() and not (key == "inputs" and found.is_dir()):
            mistakes.append(f"job.{key}: there is no {kind} {path}")
    if job.split is not None:
        try:
            parse_split(job.split)
        except P2pfleetError as error:
            mistakes.append(f"job.split: {error.message}")
    try:
        stop = stop_of(scenario.request().checking)
    except P2pfleetError as error:
        return [*mistakes, f"job: {error.message}"]
    return mistakes + _unreachable(scenario, stop)


def _car_mistakes(scenario: NetworkScenario) -> list[str]:
    """Return what keeps the cars from commuting, or their work from being measured."""
    cars, least = scenario.cars, scenario.expect.commuters_min
    mistakes = [f"expect.commuters_min: there are only {cars} cars"] if least > cars else []
    if not cars:
        return mistakes
    if scenario.car_numbers.start < 1:
        most = max(0, scenario.nodes - scenario.liars - 1)
        mistakes.append(f"cars: at most {most}, since neither node 0 nor a liar can be a car")
    if scenario.network != "namespaces":
        mistakes.append('cars: their links are cut, which needs network = "namespaces"')
    if not (scenario.slow_s and scenario.job.quorum):
        mistakes.append("cars: their wasted work is measured only with slow_s and job.quorum")
    for group, numbers in zip(scenario.groups, members(scenario.groups).values(), strict=False):
        if group.lan and any(number in scenario.car_numbers for number in numbers):
            mistakes.append(
                f"groups.{group.name}.lan: a car changes its address, so it shares none"
            )
    return mistakes


def _unreachable(scenario: NetworkScenario, stop: StopRule) -> list[str]:
    """Return an error if the honest nodes are too few to certify a unit."""
    known = isinstance(stop, Confidence) and scenario.history > 0
    checks = scenario.history if known else 0
    needed = missing(stop, (), (), checks, known)
    if needed <= scenario.honest:
        return []
    return [
        f"job: a unit needs {needed} agreeing votes from nodes with {checks} checks each, but "
        f"only {scenario.honest} nodes are honest"
    ]
