"""``submit --dry-run``: estimate a job's cost without publishing it."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.output import Output, date_text
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.amounts import duration
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.jobs import CAPACITY, ESTIMATE, Capacity, Figures, Forecast
from p2pfleet.publishing.command.destination import Destination
from p2pfleet.publishing.command.disk_need import disk_needs, disk_warnings, need_text
from p2pfleet.publishing.records.request import Series, SubmitRequest

if TYPE_CHECKING:
    from p2pfleet.publishing.command.preparation import Preparation


def show_estimate(
    output: Output,
    place: DataDir,
    job: SubmitRequest | Preparation,
    prepared_s: float,
    detach: bool,
    to: Destination | None,
    **known: Any,
) -> int:
    """Print a job's estimated cost. ``known`` are further fields of ``EstimateRequest``."""
    sample, cut = None, False
    if not isinstance(job, SubmitRequest):
        from p2pfleet.publishing.command.preparation import with_task
        from p2pfleet.publishing.command.task_request import in_parts

        sample = job.first
        whole = Series(round((sample.count - sample.failed) * sample.scale), scale=sample.scale)
        job = replace(with_task(job.request, sample), series=whole)
        prepared_s += sample.rest_s
        cut = in_parts(job) and not detach  # its large parts all stay on disk
        known["overlapped_s"] = sample.rest_s if cut else 0.0
    ask = partial(ESTIMATE.call, **job.params(), prepared_s=prepared_s, **known)
    found = with_job_node(output, place, ask, "Nothing was published.", new=True)
    path, form = (to.path, to.form) if to else (None, None)
    needs = disk_needs(found["terms"], place.folder, path, form, sample, cut)
    found["warnings"] += disk_warnings(needs, "output", *(() if known["local"] else ("data_dir",)))
    lines = estimate_lines(found) + [f"{'disk':<11}{need_text(need)}" for need in needs]
    if (expires_ms := found["terms"].get("expires_ms")) and not known["local"]:
        lines.append(f"{'expires':<11}{date_text(expires_ms)}  (its work ends then)")
    for text in found["warnings"]:
        output.note(f"warning: {text}")
    for text in found["notes"]:
        output.note(f"note: {text}")
    sampled = {"sampled_share": 1 / job.scale} if job.scale > 1 else {}
    output.result({**found, **sampled, "disk": needs}, lines)
    output.note("Nothing was published.")
    return ExitCode.OK


def ask_capacity(
    output: Output, place: DataDir, upload_mbit: float | None, params: dict[str, Any]
) -> Capacity:
    """Ask what the volunteers online offer a job whose model is not here yet."""
    output.note("looking for volunteers")
    ask = partial(CAPACITY.call, upload_mbit=upload_mbit, **params)
    return with_job_node(output, place, ask, "Nothing was published.", new=True)


def estimate_lines(found: Figures) -> list[str]:
    """Format each estimate with its basis."""
    moved = found["transfer_bytes"]
    hours, kwh = found["cpu_hours"], found["energy_kwh"]
    rows = {
        "unit_seconds": ("a unit", f"{_figure(found['unit_seconds'])} s"),
        "replicas": ("replicas", f"{found['replicas']} a unit, {found['executions']} in all"),
        "cpu_hours": ("processor", f"{hours:g} hours" if hours >= 0.1 else
                      f"{_figure(hours * 3600)} s"),
        "transfer_bytes": ("transfer", f"{_figure(moved / 1e6)} MB" if moved < 1e9 else
                           f"{_figure(moved / 1e9)} GB"),
        "energy_kwh": ("energy", f"{kwh:g} kWh" if kwh >= 0.01 else f"{_figure(kwh * 3.6e6)} J"),
        "seconds": ("time", _time(found)),
    }  # fmt: skip
    reasons = found["rests_on"]
    return [
        f"{'units':<11}{found['units']}"
        + (f", with {found['rows']:,} rows" if found["rows"] else ""),
        *(
            f"{name:<11}{f'about {text}' if text else 'unknown'}  ({reasons[key]})"
            for key, (name, text) in rows.items()
        ),
        *_duration_lines(found),
        *_audit_lines(found),
    ]


def _duration_lines(found: Figures) -> list[str]:
    """Format the time without volunteers, what limits the job, and the parts of its time."""
    if "seconds_alone" not in found:
        return []
    reasons, line, share = found["rests_on"], found["line"], found["own_share"]
    rows = {
        "alone": f"about {_span(found['seconds_alone'])}  ({reasons['seconds_alone']})",
        "limited by": reasons["limited_by"],
        "own share": f"about {100 * share:.0f} % of the job is computed here" if share else "",
        "preparing": f"about {_span(found['preparation_seconds'])}  "
        f"({reasons['preparation_seconds']})",
    }
    if line is not None:
        remedy = "; give yours with --upload-mbit" if line["source"] == "assumed" else ""
        rows["line"] = f"{line['upload_mbit']:g} Mbit/s up  ({reasons['line']}{remedy})"
        rows["its time"] = (
            f"{_span(line['model_seconds'])} for the model, unless volunteers have it; "
            f"{_span(line['input_seconds'])} for all inputs; "
            f"{_span(line['output_seconds'])} for all outputs"
        )
        if (fed := line.get("volunteers_fed")) is not None:
            count = f"at most {fed:,} volunteers" if fed > 1 else "at most one volunteer"
            rows["it feeds"] = f"{count} with four cores like this machine's"
    return [f"{name:<11}{text}" for name, text in rows.items() if text]


def _figure(value: float) -> str:
    """Round to two digits, and write 340 rather than 3.4e+02."""
    return f"{float(f'{value:.2g}'):,g}"


def _span(seconds: float) -> str:
    return duration(max(1.0, seconds))


def _audit_lines(found: Figures) -> list[str]:
    """Format the audits and the error bound, and compare the choices of ``--quorum``."""
    reasons, audits = found["rests_on"], found["audits"]
    lines = [f"{'audits':<11}{audits}" + (f"  ({reasons['audits']})" if audits else "")]
    basis = f"  ({reasons['wrong_share_max']})" if found["wrong_share_max"] else ""
    lines.append(f"{'bound':<11}{_bound(found)}{basis}")
    for one in found["quorums"] if found["volunteers"] or not found.get("own_cores") else ():
        time = f"about {_time(one)}" if _time(one) else "too few volunteers"
        line = f"quorum {one['quorum']:<3} {time}, {one['executions']} executions, {_bound(one)}"
        if one["quorum"] != 2 and one["wrong_share_max"] != 0:
            limit = " up to the bound" if one["wrong_share_max"] else ""
            line += f"  (a broken machine's errors get through{limit})"
        lines.append(line)
    return lines


def _time(found: Forecast) -> str:
    return "" if found["seconds"] is None else _span(found["seconds"])


def _bound(found: Forecast) -> str:
    share = found["wrong_share_max"]
    if share is None:
        return "no error bound"
    return f"under {100 * share:g} % wrong" if share else "every result checked here"
