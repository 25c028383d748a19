"""The nodes' views as Prometheus metrics (``docs/reference/dashboard.md``)."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from p2pfleet.energy.usage import DAYS_MAX
from p2pfleet.ports.replies.energy import ENERGY
from p2pfleet.ports.replies.jobs import JOBS
from p2pfleet.ports.replies.peers import REPUTATION
from p2pfleet.ui.fleet import Fleet, Member
from p2pfleet.ui.pages import LIVE_S, status_of

METRICS: Final[dict[str, tuple[str, tuple[str, ...]]]] = {
    "up": ("1 if the node answers.", ()),
    "paused": ("1 while the node is paused, with the policy's reason code.", ("reason",)),
    "cpu_share_ratio": ("Share of the time in which units may compute.", ()),
    "peers": ("Connected peers.", ()),
    "peers_caught": ("Peers that gave this publisher a wrong result.", ()),
    "jobs": ("Known jobs by state.", ("state",)),
    "job_units": ("Units of this node's active jobs by state.", ("job_id", "state")),
    "units_executed_total": ("Units executed since the node started.", ()),
    "energy_joules_total": (
        "Energy by method, without a GPU's; see 'p2pfleet energy'.",
        ("method",),
    ),
    "message_bytes_total": ("Protocol messages, without models and tensors.", ("direction",)),
    "sensor": ("A sensor's last value; yes is 1.", ("name",)),
    "sensor_age_seconds": ("Time since a sensor's value was confirmed.", ("name",)),
    "memory_bytes": ("Resident memory of the node's process.", ()),
    "disk_used_bytes": ("Disk space of models, inputs and results.", ()),
    "uptime_seconds": ("Time since the node started.", ()),
}
"""Each metric without its prefix ``p2pfleet_``: its help, and its labels besides ``node``."""
UNIT_STATES: Final = ("open", "certified", "settled", "contested", "failed")


class _FleetCollector(Collector):
    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet

    def collect(self) -> Iterator[Metric]:
        families = {
            name: (CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily)(
                f"p2pfleet_{name}", text, labels=("node", *labels)
            )
            for name, (text, labels) in METRICS.items()
        }
        for member in self._fleet.members():
            for name, value, *labels in _samples(member):
                families[name].add_metric([member.key, *labels], float(value))
        yield from families.values()


def exposition(fleet: Fleet) -> bytes:
    """Return the metrics of all nodes in Prometheus's text format. Blocks."""
    registry = CollectorRegistry()
    registry.register(_FleetCollector(fleet))
    return generate_latest(registry)


def _samples(member: Member) -> Iterator[tuple[Any, ...]]:
    """Yield (metric, value, label values...)."""
    status, _ = status_of(member)
    yield "up", status is not None
    if status is None:
        return
    reader, decision = member.reader, status["energy"]
    yield "paused", status["paused"], decision["code"] if decision["action"] == "pause" else ""
    yield "cpu_share_ratio", decision["share_pct"] / 100
    yield "peers", status["peers"]
    records = reader.read(REPUTATION, LIVE_S) or []
    yield "peers_caught", sum(bool(one["contradicted"] or one["fault"]) for one in records)
    yield from (("jobs", count, state) for state, count in status["jobs"].items())
    for job in reader.read(JOBS, LIVE_S) or []:
        if job["own"] and job["state"] == "active":
            yield from (("job_units", job[state], job["id"][:12], state) for state in UNIT_STATES)
    yield "units_executed_total", status["executed"]
    joules: dict[str, float] = defaultdict(float)
    ledger = reader.read(ENERGY, 10, days=DAYS_MAX)
    for row in ledger["totals"] if ledger else ():
        joules[row["method"]] += row["joules"]
    yield from (("energy_joules_total", value, method) for method, value in joules.items())
    yield "message_bytes_total", status["traffic"].sent_bytes, "sent"
    yield "message_bytes_total", status["traffic"].received_bytes, "received"
    for name, reading in status["readings"].items():
        yield "sensor", reading["value"], name
        if reading["age_s"] is not None:
            yield "sensor_age_seconds", reading["age_s"], name
    yield "memory_bytes", round(status["memory_mb"] * 2**20)
    yield "disk_used_bytes", round(status["limits"]["disk_used_mb"] * 2**20)
    yield "uptime_seconds", status["uptime_s"]
