"""Save the results of a ``--local`` command that was interrupted or cannot write its output."""

import os
import re
import tempfile
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote_to_bytes

from p2pfleet.cli.jobs.publication import Outcome, Submission
from p2pfleet.cli.jobs.saving import Saved, saved_lines
from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.evidence.row_text import counted
from p2pfleet.evidence.task_summary import size_text, summary_of
from p2pfleet.local.cache import KeptFolder, key_of
from p2pfleet.local.cached_jobs import is_finished
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, with_retries
from p2pfleet.publishing.command.destination import Destination, unused_path


def rescue_results(
    output: Output, kept: KeptFolder, asked: Submission, made: Outcome, interrupted: bool
) -> None:
    """Save what is settled beside the output, which stays free for the whole results.

    If no file can be written, a results folder is, in the system's temporary folder as a last
    resort. A job that has ended is saved only if the output could not be written.
    """
    to = asked.to
    assert to is not None

    async def body(link: Link) -> list[Saved]:
        found = with_retries(await JOB.call(link, job=made.job))
        if not found["settled"] or ((interrupted or asked.is_preparing) and is_finished(found)):
            return []
        earlier = _earlier(kept, to.path)
        stem, parent = to.path.name if to.form is None else to.path.stem, to.path.parent
        choices = [
            Destination(_free_path(folder, stem, "results", "", earlier))
            for folder in (parent, Path(tempfile.gettempdir()))
        ]
        if not is_finished(found):
            suffix = "" if to.form is None else to.path.suffix
            path = _free_path(parent, stem, "partial", suffix, earlier)
            choices.insert(0, Destination(path, to.form))
        for choice in choices:
            with suppress(P2pfleetError):
                saved = await made.save(link, output, asked, choice)
                if not saved.written:
                    return []
                _remember(kept, to.path, saved)
                # Only a task's results folder has the table beside it.
                lacks_table = saved.lacks_table or (to.form and found["rows"])
                whole = is_finished(found) and saved.complete and not lacks_table
                if whole and asked.task is None:
                    kept.release()
                return [saved]
        return []

    with suppress(P2pfleetError):  # the error that brought us here is the one to report
        for saved in with_job_node(output, asked.place, body):
            _report_saved(output, asked, saved)


def _report_saved(output: Output, asked: Submission, saved: Saved) -> None:
    job, summary = with_retries(saved.job), summary_of(saved.job)
    done, total = job["settled"], counted(job["units"], "unit")
    if asked.noun and job["rows"]:
        done, total = summary["final"], size_text(summary, asked.noun)
    if not job.get("prepared", True) and not (asked.noun and "unpublished" in job):
        total = f"the first {total}"
    output.note(f"saved the {done:,} of {total} that were computed")
    for line in saved_lines(saved, None, asked.shows_checks):
        output.note(line)


def _remember(kept: KeptFolder, output: Path, saved: Saved) -> None:
    """Record the files that stand in for ``output``. Their names need not be valid UTF-8."""
    with suppress(OSError, P2pfleetError):
        files = saved.path, *saved.beside.values()
        stamps = {quote(os.fsencode(path)): _stamp(path) for path in files if path.exists()}
        kept.record.partials[key_of(str(output))] = stamps
        kept.save()


def _free_path(folder: Path, stem: str, kind: str, suffix: str, earlier: list[Path]) -> Path:
    """Return an ``earlier`` path of this ``kind``, or else an unused one.

    Saving to an earlier path keeps what is there if the new results lack some of it.
    """
    ending = re.compile(rf"-{kind}(-\d+)?{re.escape(suffix)}$")
    same = (one for one in earlier if one.parent == folder and ending.search(one.name))
    return next(same, None) or unused_path(f"{stem}-{kind}", suffix, folder)


def _earlier(kept: KeptFolder, output: Path) -> list[Path]:
    """Return the files that last stood in for ``output``, unless the user changed or moved any."""
    stamps = kept.record.partials.get(key_of(str(output)), {})
    files = {Path(os.fsdecode(unquote_to_bytes(name))): stamp for name, stamp in stamps.items()}
    with suppress(OSError):
        if all(_stamp(path) == stamp for path, stamp in files.items()):
            return list(files)
    return []


def _stamp(path: Path) -> str:
    files = sorted(path.rglob("*")) if path.is_dir() else [path]
    return key_of([(str(one), (found := one.lstat()).st_size, found.st_mtime_ns) for one in files])
