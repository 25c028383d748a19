"""The tables and the legend that ``p2pfleet sim --home`` prints."""

from collections.abc import Iterable
from typing import Any

from p2pfleet.sim.home.losses import LOSSES
from p2pfleet.sim.home.run import FULL, Result
from p2pfleet.sim.home.setting import Setting

HEADINGS = (
    "job", "volunteers", "rows", "minutes", "speed-up", "line's limit", "sent MB", "received MB",
    "B/row sent", "upload", "download", "thread", "volunteers busy", "limited by",
)  # fmt: skip
LOSS_HEADINGS = ("job", "volunteers", "ceiling", *LOSSES)

LEFT_OUT = (
    "NAT and relays: every machine can dial every other",
    "TCP's slow start, packet loss, queues in routers, and other traffic on the line",
    "the bytes and processor time of the DHT and of pings",
    "the processor time of the other nodes, memory and disk limits, and energy policies",
    "wrong or hostile volunteers, and browser tabs",
    "rows of unequal cost, and writing the results after the last row has settled",
)


def row(result: Result) -> tuple[Any, ...]:
    """Return one line of the table under :data:`HEADINGS`."""
    busy = ("upload", "download", "node's thread", "volunteers' cores")
    return (
        result.name, result.volunteers, result.rows, f"{result.seconds / 60:.1f}",
        "stalled" if result.speed_up is None else f"{result.speed_up:.2f}",
        f"{result.line_limit:.2f}", round(result.sent_bytes / 1e6),
        round(result.received_bytes / 1e6), round(result.sent_bytes / result.rows),
        *(f"{result.busy[name]:.0%}" for name in busy), result.limited_by,
    )  # fmt: skip


def loss_row(result: Result) -> tuple[Any, ...]:
    """Return one line of the table under :data:`LOSS_HEADINGS`."""
    figures = (result.ceiling, *result.losses.values())
    return (result.name, result.volunteers, *(f"{figure:.2f}" for figure in figures))


def sleep_lines(results: Iterable[Result]) -> list[str]:
    """Return a line for each run in which the publisher has slept."""
    return [
        f"{one.name}, {one.volunteers} volunteers: {one.busy_asleep:.0%} busy while the publisher "
        f"slept; the run ended {one.after_waking_s / 60:.0f} minutes after it woke."
        for one in results
        if one.busy_asleep is not None and one.after_waking_s is not None
    ]


def legend(setting: Setting) -> list[str]:
    """Return the assumptions of a run, the meaning of the columns, and what is left out."""
    arrive = f"within {setting.arrive_s:g} s after" if setting.arrive_s else "before"
    churn = f" They stay for {setting.stay_s:g} s and are away for {setting.away_s:g} s on average."
    return [
        f"The publisher has {setting.cores} cores, computes on {setting.computing_cores}, and has "
        f"{setting.up_mbit:g} Mbit/s up and {setting.down_mbit:g} down. Volunteers give "
        f"{setting.slots} cores of {setting.speeds[0]:g} to {setting.speeds[1]:g} times its speed, "
        f"and join {arrive} the command.{churn if setting.stay_s else ''}",
        "speed-up: of the whole job, from the command to the last settled row, over the "
        "publisher's cores alone. line's limit: the same if the line carried each input and output "
        "once, and nothing else. Bytes are the publisher's. Percentages: how busy its line, its "
        f"node's thread and the volunteers' cores were; 'waiting' if none reached {FULL:.0%}.",
        "ceiling: the speed-up if every core that was online had computed rows, each row once. "
        "The speed-up is the ceiling less these losses:",
        *(f"  - {name}: {meaning}" for name, meaning in LOSSES.items()),
        "",
        "The simulation leaves out:",
        *(f"  - {each}" for each in LEFT_OUT),
    ]
