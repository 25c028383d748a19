"""Describe a telemetry source for the owner: its values, their ages and their use by the policy."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from p2pfleet.core.model.energy import Tariff, plausible
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.energy.situation import Situation, Verdict
from p2pfleet.core.rules.energy.supply import value_at
from p2pfleet.core.rules.energy.words import READINGS
from p2pfleet.ports.telemetry import SourceState, SourceValue


class Report(NamedTuple):
    """A source's last value, and when it was last confirmed; ``None`` for a retained message."""

    value: float | bool | None
    at: Millis | None


def source_report(
    state: SourceState,
    reports: Mapping[str, Report],
    tariff: Tariff,
    situation: Situation,
    verdicts: Sequence[Verdict],
    lacking: Sequence[Verdict],
) -> SourceState:
    """Add the values to a source's state, and its advice on the sensors missing in ``lacking``.

    ``verdicts`` must come from judging ``situation``, which records the sensors that were read.
    """
    violated = {
        name: verdict.reason.code
        for verdict in reversed(verdicts)
        if not verdict.missing
        for name in verdict.way.sensors
    }
    consulted = situation.readings.consulted

    def use(name: str) -> str:
        return violated.get(name, "ok" if name in consulted else "unused")

    values = []
    for name, (value, at) in sorted(reports.items()):
        age_s = None if at is None else max(0, situation.clock.now - at) / 1000
        if not plausible(name, value):
            verdict = "unknown"
        elif age_s is None:
            verdict = "unconfirmed"
        elif age_s >= situation.preferences.stale_after_s:
            verdict = "stale"
        elif getattr(situation.readings.sensors, name).value != value:
            verdict = "overridden"
        else:
            verdict = use(name)
        values.append(SourceValue(name, value, age_s, verdict))
    for name, stretches in (("price_per_kwh", tariff.price), ("carbon_g_per_kwh", tariff.carbon)):
        if stretches:
            value = value_at(stretches, situation.clock.utc_ms, name)
            values.append(SourceValue(name, value, None, "unknown" if value is None else use(name)))
    return msgspec.structs.replace(_with_advice(state, lacking), values=tuple(values))


def _with_advice(state: SourceState, lacking: Sequence[Verdict]) -> SourceState:
    missing = {name for each in lacking if each.missing for name in each.reason.sensors}
    hints = {name: hint for name, hint in state.hints.items() if name in missing}
    if hints and not state.trouble:
        names = ", or on ".join(READINGS[name] for name in sorted(hints))
        state = msgspec.structs.replace(
            state,
            trouble=f"It has no current data on {names}.",
            advice=" ".join(dict.fromkeys(hints.values())),
        )
    return msgspec.structs.replace(state, hints=hints)
