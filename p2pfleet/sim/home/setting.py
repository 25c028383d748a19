"""The inputs of a run on home lines: a job's measured costs, and the machines that it meets."""

import math
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.model.job import FixedQuorum, StopRule
from p2pfleet.core.rules import terms
from p2pfleet.sim.scenario import Range, ScenarioError, convert_table, empty_range, read_table

VOLUNTEERS_MAX = 2_000
ROWS_MAX = 100_000_000

Bytes = Annotated[int, Meta(ge=1, le=2**24)]
Micros = Annotated[int, Meta(ge=0, le=60_000_000)]
Millis = Annotated[int, Meta(ge=0, le=3_600_000)]
Seconds = Annotated[float, Meta(ge=0, le=1_000_000)]
Mbit = Annotated[float, Meta(ge=0.1, le=100_000)]
Speed = Annotated[float, Meta(ge=0.01, le=100)]
Cores = Annotated[int, Meta(ge=1, le=64)]


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """A job and its costs. Sizes are for one row, and times are those of the publisher's cores.

    Attributes:
        row_us: The model's time on one core; ``trial_us`` is the trial's estimate, if it differs.
        item_rows: The rows in one call of the model.
        first_part_rows: The rows of the first job of a series; without it, all are one job.
        input_bytes: The stored input; ``sent_bytes`` is one copy of it on the wire.
        output_bytes: The stored output; ``received_bytes`` is one copy of it on the wire.
        model_share: The share of the model's bytes that a compressed transfer sends.
        check_share: In generation, the time to check a draft, as a share of generating it.
        start_ms: From the command to its first row: imports, storing the model, the trial.
        load_ms: The time in which a volunteer loads the model.
        prepare_us: The command's time for a row, which all cores share.
        node_row_us: The time of the publisher's node for a row; the others are for a unit, for a
            message that it receives, and for a new connection.
    """

    name: Annotated[str, Meta(max_length=40)] = "job"
    rows: Annotated[int, Meta(ge=1, le=ROWS_MAX)]
    row_us: Annotated[int, Meta(ge=1, le=60_000_000)]
    trial_us: Micros = 0
    item_rows: Annotated[int, Meta(ge=1, le=4_096)] = 1
    first_part_rows: Annotated[int, Meta(ge=1, le=ROWS_MAX)] | None = None
    input_bytes: Bytes
    sent_bytes: Bytes
    output_bytes: Bytes
    received_bytes: Bytes
    model_bytes: Annotated[int, Meta(ge=1, le=16 * 2**30)]
    model_share: Annotated[float, Meta(gt=0, le=1)] = 1.0
    check_share: Annotated[float, Meta(gt=0, le=1)] | None = None
    start_ms: Millis = 3_000
    load_ms: Millis = 1_000
    prepare_us: Micros = 0
    node_row_us: Micros = 0
    node_unit_us: Micros = 8_500
    node_message_us: Micros = 1_300
    node_connection_us: Micros = 10_000

    def lasting(self, hours: float, cores: int) -> Workload:
        """Return this job with as many rows as ``cores`` compute in ``hours``."""
        return msgspec.structs.replace(self, rows=math.ceil(hours * 3.6e9 * cores / self.row_us))


class Setting(msgspec.Struct, frozen=True, kw_only=True):
    """The publisher and its volunteers. The defaults are assumptions, not measurements.

    Attributes:
        cores: The publisher's. It computes rows on ``own_cores`` of them; by default on all.
        slots: The cores that each volunteer gives.
        speeds: The range of a volunteer's core, relative to the publisher's (log-uniform).
        classes: How many kinds of processor there are. Their outputs differ within the tolerance,
            so voters of different kinds fetch and compare them.
        arrive_s: Volunteers join within this time after the command; with 0, before it.
        stay_s: The mean time for which one stays (0: for good), and ``away_s`` is away. Half leave
            in good order and half vanish.
        warm: Whether volunteers have the model from an earlier job.
        headers: Whether bulk data pays for packet headers; between network namespaces it does not.
        batch: The items in a unit, in place of the product's choice; so is ``shards``.
        quorum: As in ``--quorum``; without it, the default rule of tasks applies.
        workers: Whether the volunteers are the publisher's own machines.
        host_mb: The disk quota of the project's host, whose line has ``host_mbit``; 0 for no host.
        asleep_s: For how long the publisher sleeps, once, ``awake_s`` after the command.
    """

    cores: Cores = 8
    own_cores: Annotated[int, Meta(ge=0, le=64)] | None = None
    up_mbit: Mbit = 20
    down_mbit: Mbit = 100
    volunteers: Annotated[int, Meta(ge=0, le=VOLUNTEERS_MAX)] = 50
    slots: Cores = 4
    speeds: tuple[Speed, Speed] = (0.25, 1.5)
    classes: Annotated[int, Meta(ge=1, le=16)] = 3
    volunteer_up_mbit: Mbit = 20
    volunteer_down_mbit: Mbit = 100
    latency_ms: Range = (10, 60)
    arrive_s: Seconds = 300
    stay_s: Seconds = 7_200
    away_s: Seconds = 1_200
    warm: bool = False
    headers: bool = True
    batch: Annotated[int, Meta(ge=1, le=65_536)] | None = None
    shards: Annotated[int, Meta(ge=1, le=4_096)] | None = None
    quorum: Annotated[int, Meta(ge=1, le=8)] | Literal["trusted"] | None = None
    workers: bool = False
    host_mb: Annotated[int, Meta(ge=0, le=2**30)] = 0
    host_mbit: Mbit = 1_000
    awake_s: Seconds = 7_200
    asleep_s: Seconds = 0

    @property
    def stop(self) -> StopRule:
        """The rule that decides a unit."""
        if not isinstance(self.quorum, int):
            return terms.TRUSTED_STOP if self.quorum else terms.TASK_STOP
        return FixedQuorum(self.quorum, terms.replicas_for_quorum(self.quorum))

    @property
    def computing_cores(self) -> int:
        """The cores on which the publisher computes rows."""
        return self.cores if self.own_cores is None else min(self.cores, self.own_cores)


WORKLOADS: Final = {
    "minilm": Workload(
        name="MiniLM",
        rows=1,
        row_us=12_000,
        item_rows=17,
        first_part_rows=2**20 // 29,
        input_bytes=81,
        sent_bytes=38,
        output_bytes=1_545,
        received_bytes=1_545,
        model_bytes=90_400_000,
        prepare_us=125,
        node_row_us=52,
    ),
    "resnet": Workload(
        name="ResNet-50",
        rows=1,
        row_us=122_000,
        first_part_rows=128,
        input_bytes=150_600,
        sent_bytes=60_060,
        output_bytes=4_050,
        received_bytes=4_050,
        model_bytes=102_100_000,
        prepare_us=7_000,
        node_row_us=6_200,
    ),
    "smollm2": Workload(
        name="SmolLM2",
        rows=1,
        row_us=530_000,
        trial_us=830_000,
        first_part_rows=terms.FIRST_PART_ANSWERS,
        input_bytes=270,
        sent_bytes=270,
        output_bytes=1_340,
        received_bytes=1_340,
        model_bytes=540_000_000,
        check_share=0.78,
        prepare_us=190,
        node_row_us=150,
    ),
    "smollm3": Workload(
        name="SmolLM3-3B",
        rows=1,
        row_us=9_700_000,
        trial_us=15_000_000,
        first_part_rows=terms.FIRST_PART_ANSWERS,
        input_bytes=830,
        sent_bytes=830,
        output_bytes=347,
        received_bytes=347,
        model_bytes=2_099_000_000,
        model_share=0.815,
        check_share=0.67,
        start_ms=90_000,
        load_ms=22_000,
        prepare_us=190,
        node_row_us=150,
    ),
    "whisper-small": Workload(
        name="whisper-small",
        rows=1,
        row_us=8_300_000,
        item_rows=4,
        first_part_rows=128,
        input_bytes=203_000,
        sent_bytes=146_000,
        output_bytes=21_700,
        received_bytes=21_700,
        model_bytes=968_000_000,
        start_ms=150_000,
        load_ms=2_200,
        prepare_us=135_000,
        node_row_us=17_000,
    ),
}
"""The measured jobs. ``testnet/home.md`` gives the method of each figure."""


def load(path: Path) -> tuple[Workload, Setting]:
    """Read a file with a ``[job]`` and a ``[network]``. Raises :class:`ScenarioError`."""
    table = read_table(path)
    mistakes = [f"{key}: unknown key" for key in sorted(set(table) - {"job", "network"})]
    job = table.get("job")
    if isinstance(job, dict) and "like" in job:
        if (like := WORKLOADS.get(str(job.pop("like")))) is None:
            raise ScenarioError(str(path), [f"job.like: choose one of {', '.join(WORKLOADS)}"])
        job = {k: v for k, v in msgspec.structs.asdict(like).items() if k != "rows"} | job
    workload = convert_table(Workload, job, "job", mistakes)
    setting = convert_table(Setting, table.get("network", {}), "network", mistakes, empty_range)
    if mistakes:
        raise ScenarioError(str(path), mistakes)
    return workload, setting
