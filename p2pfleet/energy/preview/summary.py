"""Summarise a policy preview as JSON and as one line, with its assumptions."""

import datetime
import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

from p2pfleet.config.preferences import OwnerPreferences
from p2pfleet.core.model.metering import GUESSED_CPU_W, WITHOUT_GPU
from p2pfleet.core.rules.energy.metering import cpu_w
from p2pfleet.energy.preview.replay import Pace, Preview, Span
from p2pfleet.energy.usage import amount_view

UNIT_S: Final = 600.0
"""Processor time of a unit where none has run yet; the same as in testnet/fleet.md."""
ENOUGH_CPU_S: Final = 10.0
OFF: Final = {"power_source": "any"}
"""Preferences that are off with another word than false."""
HOUR_MS: Final = 3_600_000


def pace_of(ledger: Mapping[str, Any] | None, preferences: OwnerPreferences) -> Pace:
    """What computing takes on this machine: by its ledger of energy (``energy.ledger_view``), if
    enough units ran; else by what the owner said of its watts; else a guess."""
    rows = [] if ledger is None else [row for row in ledger["totals"] if row["for"] == "units"]
    # A measurement before an estimate, then what rests on more.
    best = max(rows, key=lambda row: (row["measured"], row["cpu_s"]), default=None)
    if best is not None and best["units"] and best["cpu_s"] >= ENOUGH_CPU_S:
        watts, unit_s = best["joules"] / best["cpu_s"], best["cpu_s"] / best["units"]
        how = "measured" if best["measured"] else "estimated"
        since = f"based on the {best['units']} units run here since {ledger and ledger['since']}"
        return Pace(
            watts,
            unit_s,
            (f"A unit takes {unit_s:.3g} s of CPU time and {watts:.3g} W ({how}), {since}.",),
        )
    watts = cpu_w(preferences.meter, os.cpu_count() or 1)
    told = f"A running unit draws {watts:.3g} W, based on idle_w and full_w."
    if preferences.meter.idle_w is None:
        told = f"A running unit draws {GUESSED_CPU_W:g} W: a guess; set idle_w and full_w."
    unit = f"A unit takes {UNIT_S / 60:g} minutes of CPU time: a guess, since none has run here."
    return Pace(watts, UNIT_S, (told, unit))


def preview_view(found: Preview, preferences: OwnerPreferences, pace: Pace) -> dict[str, Any]:
    """A preview for JSON. Times are local, lengths minutes."""
    spans = found.spans
    rests = [
        *pace.told,
        "Idle power is not counted.",
        "Interrupted units and hours without a job are not subtracted.",
    ]
    if preferences.meter.awake_w and not preferences.energy.never_wake_vehicle:
        rests.append(f"{preferences.meter.awake_w:g} W are counted for keeping the car awake.")
    if preferences.energy.pause_for_programs:
        rests.append("Pauses for your listed programs are not subtracted; those are not recorded.")
    return {
        "from": _time(spans[0].start_ms),
        "until": _time(spans[-1].end_ms),
        "hours": (spans[-1].end_ms - spans[0].start_ms) / HOUR_MS,
        "hours_run": _hours(spans, "run"),
        "hours_throttled": _hours(spans, "throttle"),
        "hours_paused": _hours(spans, "pause"),
        "hours_not_recorded": _hours(spans, "off"),
        "units": found.units,
        "currency": preferences.meter.currency,
        **amount_view(found.amount, preferences.meter),
        "reasons": _reasons(spans),
        "spans": [
            {
                "from": _time(span.start_ms),
                "until": _time(span.end_ms),
                "minutes": _minutes(span),
                "action": span.action,
                "share_pct": span.share_pct,
                "code": span.code,
                "preference": span.preference,
                "sentence": span.sentence,
            }
            for span in spans
        ],
        "warnings": [
            f"energy.{preference} needs {' or '.join(names)}, which the recording lacks; to "
            f"preview without it: --set {preference}={OFF.get(preference, 'false')}"
            for preference, names in found.missing
        ],
        "assumptions": [*rests, WITHOUT_GPU],
    }


def headline(view: Mapping[str, Any]) -> str:
    """All of a preview in a line."""
    hours = view["hours_run"] + view["hours_throttled"]
    figures = [f"{view['kwh']:.3g} kWh"]
    if view["cost"] is not None:
        figures.append(f"cost {view['cost']:.2g} {view['currency']}".rstrip())
    if view["carbon_g"] is not None:
        figures.append(f"{view['carbon_g']:.2g} g CO2")
    figures.append(f"about {view['units']} units")
    return f"{_length(hours)} of {_length(view['hours'])} computing: {', '.join(figures)}"


def _length(hours: float) -> str:
    minutes = round(hours * 60)
    return f"{minutes // 60} h {minutes % 60} min" if minutes % 60 else f"{minutes // 60} h"


def _time(utc_ms: int) -> str:
    return datetime.datetime.fromtimestamp(utc_ms / 1000).astimezone().isoformat("T", "seconds")


def _minutes(span: Span) -> float:
    return round((span.end_ms - span.start_ms) / 60_000, 2)


def _hours(spans: Sequence[Span], action: str) -> float:
    return sum(span.end_ms - span.start_ms for span in spans if span.action == action) / HOUR_MS


def _reasons(spans: Sequence[Span]) -> list[dict[str, Any]]:
    """Why it pauses, the longest in all first."""
    sums: dict[str, list[float]] = {}
    for span in spans:
        if span.action == "pause":
            sums.setdefault(span.code, []).append(_minutes(span))
    listed = [
        {"code": code, "pauses": len(each), "minutes": round(sum(each), 2)}
        for code, each in sums.items()
    ]
    return sorted(listed, key=lambda row: (-float(str(row["minutes"])), str(row["code"])))
