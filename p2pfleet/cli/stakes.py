"""Say what is at stake in an own job: its files, the results that others hold, and its expiry."""

import os
from collections.abc import Sequence
from contextlib import suppress

from p2pfleet.cli.hints import command
from p2pfleet.cli.output import date_text
from p2pfleet.core.model.amounts import duration
from p2pfleet.evidence.row_text import ROW, at_stake_text, counted
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.jobs import JobView, SilentView

LATER_H = 14 * 24
WIDTH = 90


def file_lines(job: JobView) -> list[str]:
    """Name a task's input and output, on one line if they fit."""
    named = (("from", job.get("input")), ("to", job.get("output")))
    lines = [f"{word} {_from_here(path)}" for word, path in named if path]
    return [" ".join(lines)] if lines and len(" ".join(lines)) <= WIDTH else lines


def _from_here(paths: str) -> str:
    """Shorten the paths in the current folder. An input may list several."""
    with suppress(OSError):  # that folder was deleted
        here = os.path.join(os.getcwd(), "")
        return ", ".join(path.removeprefix(here) for path in paths.split(", "))
    return paths


def uncollected_text(job: JobView) -> str:
    """Say how many finished rows only other nodes hold; nothing if no part of the job is open."""
    if (left := job.get("uncollected")) is None:
        return ""
    noun = ROW if job["rows"] else "unit"
    if why := left["obstacle"] or (left["halted"] and left["out_of_reach"]):
        return f"{at_stake_text(left['at_stake'], noun)}, because {why}"
    if left["out_of_reach"]:
        return f"an unknown number of finished {noun}s, because {left['out_of_reach']}"
    if left["halted"]:
        known = f"about {counted(left['at_stake'], noun)}, now being fetched and checked"
        return known if left["at_stake"] else "the other nodes are being asked what they hold"
    if left["rows"]:
        return f"about {counted(left['rows'], f'finished {noun}')}, only at hosts or volunteers"
    rows = job["rows"]
    if unchecked := rows["computed"] - rows["settled"] if rows else job["certified"]:
        return f"none; this machine has yet to check {counted(unchecked, f'fetched {noun}')}"
    return f"no finished {noun}, as far as other nodes have said"


def expiry_text(job: JobView, wall_ms: int) -> str:
    """Give the date of a job's expiry and the time until then; nothing if it has none."""
    if (at_ms := job.get("expires_ms")) is None:
        return ""
    span = duration(abs(at_ms - wall_ms) / 1000)
    kept = (
        f"; finished results are kept until {date_text(job['kept_ms'])}" if "kept_ms" in job else ""
    )
    return f"{date_text(at_ms)}, {f'in {span}' if at_ms >= wall_ms else f'{span} ago'}{kept}"


def notice_lines(job: JobView, place: DataDir, wall_ms: int) -> list[str]:
    """Warn of a near or past expiry, and name the remedies."""
    short, at_ms = job["id"][:12], job.get("expires_ms")
    resume = command(place, "job", "resume" if job.get("steerable") else "retry", short)
    collect = command(place, "job", "results", short, "--output", f"results-{short}")
    missing = f"to compute what is missing: {resume}"
    if job["state"] == "expired" and wall_ms >= job.get("kept_ms", 0):
        return [f"it has expired; {missing}"]
    if at_ms is None or wall_ms < job.get("notice_ms", at_ms):
        return []
    when = f"expires in {duration((at_ms - wall_ms) / 1000)}"
    if "kept_ms" in job and at_ms >= wall_ms:
        return [f"it {when}, which ends its work; afterwards, {missing}"]
    if "kept_ms" in job:
        text = "it has expired; its finished results are kept unless their room is needed"
        return [text, f"to collect them: {collect}", missing]
    lines = [
        f"it {when if at_ms >= wall_ms else 'has begun to expire'}, "
        "and results that are not collected by then are deleted",
        f"to collect them: {collect}",
    ]
    if job.get("steerable") and job["state"] == "active" and not job.get("paused"):
        later = command(place, "job", "set", short, "--expires-h", str(LATER_H))
        lines.append(f"for more time: {later}")
    return lines


def stake_lines(job: JobView, uncollected: str, place: DataDir, wall_ms: int) -> list[str]:
    """Return the lines below a job in a list."""
    expiry, notice = expiry_text(job, wall_ms), notice_lines(job, place, wall_ms)
    return [
        *file_lines(job),
        *(
            [job["reason"]]
            if job.get("local") and job["state"] == "active" and job["reason"]
            else []
        ),
        *([f"uncollected: {uncollected}"] if uncollected else []),
        *([f"expiry: {expiry}"] if expiry else []),
        *(f"notice: {line}" for line in notice[:1]),
        *notice[1:],
    ]


def silent_lines(silent: Sequence[SilentView]) -> list[str]:
    """Name the volunteers that hold units and do not answer."""
    return [
        f"{one['peer']} holds {counted(one['units'], 'unit')}; "
        f"no result for {duration(one['seconds'])}"
        for one in silent
    ]
