"""Publish a job over a client link, wait as the options require, and report the outcome."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.cli.hints import command
from p2pfleet.cli.jobs.collection import showing_collection
from p2pfleet.cli.jobs.custody import CUSTODY_TIMEOUT_S, CustodyWait
from p2pfleet.cli.jobs.interrupt_prompt import InterruptPrompt
from p2pfleet.cli.jobs.row_summary import row_summary
from p2pfleet.cli.jobs.saving import (
    Saved,
    file_fields,
    missing_lines,
    results_command,
    save_results,
    saved_lines,
    tell_left,
)
from p2pfleet.cli.jobs.session import Stopped, is_embedded, with_job_node
from p2pfleet.cli.jobs.waiting import outcome, poll, succeeded, wait_for_job
from p2pfleet.cli.output import CommandFailed, Output, date_text
from p2pfleet.core.errors import Advice, ExitCode, P2pfleetError
from p2pfleet.core.model.notes import AT_STAKE, PACKING, REUSED, VOTING, Note
from p2pfleet.evidence.folder import check_results_folder
from p2pfleet.evidence.row_text import ROW, counted
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.own_publishers import remember_publisher
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import (
    CLOSED,
    JOB,
    JobView,
    SubmitReply,
    TermsView,
    latest_job,
    with_retries,
)
from p2pfleet.publishing.command.destination import Destination
from p2pfleet.publishing.command.disk_need import disk_needs, disk_warnings
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_over
from p2pfleet.publishing.records.output_names import ARRAY_FORMATS

if TYPE_CHECKING:
    from p2pfleet.api.task_run import Rate, Wait
    from p2pfleet.publishing.command.preparation import Preparation


@dataclass(frozen=True, kw_only=True)
class Submission:
    """What a command that publishes a job was asked to do.

    Attributes:
        place: The publisher's data folder.
        to: Where to save the results once the job has ended.
        suggested: The ``--output`` of suggested commands, if not a folder named after the job.
        timeout_s: How long to wait for a first volunteer; ``None`` means no limit.
        wait: Wait for the end of the job. An embedded node always does, unless it detaches.
        detach: Let volunteers take over from this publisher.
        local: The data folder and the network end with the command.
        alone: That network has no volunteers.
        task: A task, whose later parts are published while the command waits.
        verbose: For a task, also print the job's id and technical notes, and count units.
    """

    place: DataDir
    to: Destination | None = None
    suggested: Path | None = None
    timeout_s: float | None = None
    wait: bool = False
    detach: bool = False
    local: bool = False
    alone: bool = False
    task: Preparation | None = None
    verbose: bool = False

    @property
    def plain(self) -> bool:
        """Whether to leave out the technical details."""
        return self.task is not None and not self.verbose

    @property
    def shows_checks(self) -> bool:
        """Whether to speak of votes, audits and evidence."""
        return self.verbose or not self.alone

    @property
    def noun(self) -> str | None:
        """What progress and summary call a row, if the job has rows; ``None`` counts units."""
        return None if self.verbose else ROW if self.task is None else self.task.first.noun

    @property
    def again(self) -> str:
        """How to complete a task."""
        anew = "" if self.task is None or self.task.request.resume else " without --anew"
        return f"The same command{anew} computes only the missing {self.noun or ROW}s."

    @property
    def is_preparing(self) -> bool:
        """Whether some rows are not published yet, so that the job needs this command."""
        return self.task is not None and not self.task.submitted


@dataclass
class Outcome:
    """What has become of a submission so far.

    Attributes:
        job: The job's id, once it is published.
        first: For a retry, the original job, whose results include this one's.
        detached: Volunteers have taken over from this publisher.
        saved: The results, once they are written.
        unfinished: The results folders whose writing has begun, but not ended.
    """

    job: str = ""
    first: str = ""
    warnings: list[str] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    terms: TermsView = field(default_factory=TermsView)
    resumed: bool = False
    detached: bool = False
    saved: Saved | None = None
    unfinished: set[Path] = field(default_factory=set)

    def tell(self, output: Output, warnings: Iterable[str], notes: Iterable[str]) -> None:
        """Print findings, and keep them for the JSON document."""
        for text in warnings:
            self.warnings.append(text)
            output.note(f"warning: {text}")
        for text in notes:
            self.notes.append(Note.of(text))
            output.note(f"note: {text}")

    async def save(self, link: Link, output: Output, asked: Submission, to: Destination) -> Saved:
        """Write the results, with those of any retries."""
        job = self.first or self.job
        try:
            if to.form is None:
                self.unfinished.add(check_results_folder(to.path, job))
            saved = await save_results(link, output, asked.place.folder, job, to)
        except P2pfleetError as error:
            if not asked.local:
                error.suggestion += f"   The results are kept: {results_command(asked.place, job)}"
            raise
        self.unfinished.discard(to.path.absolute())
        if asked.task is not None and saved.rows is not None and saved.written and to is asked.to:
            asked.task.earlier.remember(job, saved.rows[0] - saved.rows[1])
        if asked.local:  # verify does not know its data folder
            remember_publisher(saved.job["publisher"])
        return saved

    def fetch_command(self, asked: Submission) -> str:
        """Return the command that saves the results later."""
        return results_command(asked.place, self.first or self.job, asked.suggested)


Start = Callable[[Link], Awaitable[SubmitReply]]


def publish(output: Output, asked: Submission, made: Outcome, start: Start) -> JobView:
    """Publish a job with ``start``, through the running node or one embedded in this command.

    Returns:
        The job's last state. ``made`` is filled in as the job proceeds.

    Raises:
        P2pfleetError: The job was refused. Once it is published, errors are ``CommandFailed``.
    """
    prompt = InterruptPrompt(output)
    run = _Publication(output, asked, made, prompt)
    body = partial(run.body, start)
    try:
        return with_job_node(
            output, asked.place, body, new=True, waits=True, on_interrupt=prompt.on_interrupt
        )
    except (P2pfleetError, KeyboardInterrupt) as error:
        if made.job:
            raise run.failure(error) from None
        if isinstance(error, Stopped):
            early = "interrupted before the job was published."
            raise P2pfleetError(early, "Nothing was saved.", ExitCode.INTERRUPTED) from None
        raise


@dataclass
class _Publication:
    output: Output
    asked: Submission
    made: Outcome
    prompt: InterruptPrompt
    link: Link | None = None

    @property
    def embedded(self) -> bool:
        return self.link is not None and is_embedded(self.link)

    async def body(self, start: Start, link: Link) -> JobView:
        output, asked, made, self.link = self.output, self.asked, self.made, link
        with output.while_busy(self._starting):
            async with showing_collection(link, output):
                answer = await start(link)
        made.job, made.terms, made.resumed = answer["job"], answer["terms"], answer["resumed"]
        if asked.detach or not asked.plain:
            output.early(made.job)
        if made.resumed:
            output.note(
                "resuming the job that was started earlier, with its results so far "
                "(--anew: a new one)"
            )
        self.tell(answer["warnings"], answer["notes"])
        self._check_disk()
        found = None
        if not asked.detach and (asked.wait or self.embedded):
            found = await self._wait(link, answer)
        if found is None and (asked.detach or self.embedded):
            found = await self._detach(link)
        found = found or await JOB.call(link, job=made.job)
        whole = with_retries(found)
        if asked.to and is_over(whole) and (made.first or _has_content(whole, asked.to)):
            made.saved = await made.save(link, output, asked, asked.to)
            if not made.first:
                found = made.saved.job  # reading the outputs can reveal malformed ones
        return found

    def _starting(self) -> str:
        task = self.asked.task
        read = f": {counted(task.read, 'row')} read" if task else ""
        return f"checking the model and the inputs{read}"

    def tell(self, warnings: Iterable[str], notes: Iterable[Note]) -> None:
        asked = self.asked
        self.made.tell(self.output, warnings, ())
        for note in notes:
            if note.kind == AT_STAKE:
                fields = self.output.fields
                fields["at_stake"] = fields.get("at_stake", 0) + note.fields["rows"]
                self.made.tell(self.output, [str(note)], ())
                continue
            summed_up = note.kind == REUSED and note.fields["whole"] and not asked.detach
            technical = asked.plain and (note.kind == PACKING or summed_up)
            if not technical and (asked.shows_checks or note.kind != VOTING):
                self.made.tell(self.output, (), [note])
            else:
                self.made.notes.append(note)

    def hint(self, text: str) -> None:
        self.output.note(text)

    async def ended(self, link: Link, rate: Rate | None = None) -> JobView:
        asked = self.asked
        return await wait_for_job(
            link, self.made.job, self.output, asked.timeout_s, self._kept(), noun=asked.noun,
            rate=rate, local=asked.local,
        )  # fmt: skip

    async def attend(self, link: Link, wait: Wait) -> JobView | None:
        if self.asked.local:  # there is nobody to detach to
            return await wait()
        return await self.prompt.wait(wait, partial(self._cancel, link, self.made.job))

    async def _cancel(self, link: Link, job: str) -> None:
        await link.call("cancel", job=job, wait=False)  # the wait shows the collection

    async def _wait(self, link: Link, answer: SubmitReply) -> JobView | None:
        """Publish the later parts and wait for all. Returns ``None`` if the user detaches."""
        asked, job = self.asked, self.made.job
        if asked.task is None:
            return await self.attend(link, partial(self.ended, link))
        from p2pfleet.api.task_run import run_task

        found = await run_task(link, asked.task, answer, asked.place.folder, self)
        if found is None and asked.task.long_rows.waiting:
            later = counted(asked.task.long_rows.waiting, "long row")
            self.tell([f"the job lacks {later}. Run the command again to publish them."], ())
        if found is None and not (await JOB.call(link, job=job)).get("prepared", True):
            raise P2pfleetError(
                "interrupted before all rows were published.", asked.again, ExitCode.INTERRUPTED
            )
        return found

    async def _detach(self, link: Link) -> JobView | None:
        """Wait until volunteers store the job's inputs."""
        self.made.detached, job = True, self.made.job
        if not self.asked.detach:  # it may have been retried during the wait
            job = latest_job(await JOB.call(link, job=job))
        timeout_s = None if self.asked.timeout_s is None else CUSTODY_TIMEOUT_S
        stay = "keep this node running until the job is over"
        stay = command(self.asked.place, "run") if self.embedded else stay
        custody = CustodyWait(self.output, timeout_s, stay)
        stored: Callable[[], Awaitable[JobView]] = partial(
            poll, link, custody.done, JOB, job=job, leaving=True
        )
        cancel = partial(self._cancel, link, job)
        if self.asked.detach and self.asked.task is not None and self.asked.is_preparing:
            return await self.asked.task.alongside(
                link, job, stored, lambda _, one: self.tell(one["warnings"], one["notes"]), True
            )
        found = await (stored() if self.embedded else self.prompt.wait(stored, cancel))
        self.made.detached = found is not None  # else the user left before the checks had passed
        return found if job == self.made.job else None

    def _check_disk(self) -> None:
        asked, first = self.asked, self.asked.task.first if self.asked.task else None
        to, form = (asked.to.path, asked.to.form) if asked.to else (None, None)
        in_turn = asked.is_preparing and not asked.detach
        needs = disk_needs(self.made.terms, asked.place.folder, to, form, first, in_turn)
        movable = ("output",) if asked.local else ("output", "data_dir")
        self.made.tell(self.output, disk_warnings(needs, *movable), ())

    def _kept(self) -> str:
        """Say what happens to the job if this command ends."""
        if self.asked.local:
            return ""
        if self.asked.is_preparing or (self.asked.task is not None and self.embedded):
            return self.asked.again
        if not self.embedded:
            return "The node keeps the job."
        return f"The job is saved. Resume it with: {command(self.asked.place, 'run')}  "

    def failure(self, caught: BaseException) -> CommandFailed:
        """Add the job's id and the next step to what ended the command."""
        asked, made = self.asked, self.made
        fetch = f"Then get its results: {made.fetch_command(asked)}"
        watch = command(asked.place, "job", "watch", made.job[:12])
        advice = f"The job continues on the node: {watch}" + (f"\n{fetch}" if asked.to else "")
        advice += f"\n{asked.again}" if asked.task else ""
        message, code = "interrupted.", ExitCode.INTERRUPTED
        if isinstance(caught, P2pfleetError):
            message, code = caught.message, caught.code
        stopped = isinstance(caught, Stopped)
        repeats = asked.local or asked.is_preparing or (stopped and asked.task is not None)
        if (stopped or code == ExitCode.INTERRUPTED) and repeats:
            step: str | Advice = self._kept()
        else:
            step = f"{self._kept()} {fetch}" if stopped else getattr(caught, "suggestion", advice)
        told = {"job": {"id": made.job}, "warnings": made.warnings, "terms": made.terms}
        return CommandFailed(message, step, code, told | getattr(caught, "document", {}))


def _has_content(job: JobView, to: Destination) -> bool:
    """Return whether there are results to write, or errors and a table to hold them."""
    return bool(
        to.form is None or job["settled"] or (job["failed"] and to.form not in ARRAY_FORMATS)
    )


def finish(
    output: Output,
    found: JobView,
    asked: Submission,
    made: Outcome,
    conclude: Callable[[], list[str]] = list,
) -> int:
    """Print the job's state and the next step, and return the exit code. See ``JobSource``."""
    saved = made.saved
    whole = with_retries(found if saved is None else saved.job)
    document = {
        "job": found,
        "output": None if saved is None else saved.output,
        "warnings": made.warnings + (saved.warnings if saved else []),
        "notes": [note.as_json() for note in made.notes],
        "terms": made.terms,
        "resumed": made.resumed,
        **({"reused": found.get("reused", 0)} if asked.task else {}),
        **({"one_signature": whole["one_signature"]} if "one_signature" in whole else {}),
        "basis": whole["basis"],
        **file_fields(saved),
    }
    if not is_over(whole):
        output.result(document, [])
        _tell_published(output, found, whole, asked, made)
        return ExitCode.OK
    _tell_results(output, found, whole, asked, made)
    _tell_retry(output, whole, asked, saved, (made.first or found["id"])[:12])
    complete = succeeded(whole) if saved is None else saved.complete
    output.result(document, conclude() if complete and saved else [])
    return ExitCode.OK if complete else ExitCode.FAILED


def _tell_published(
    output: Output, found: JobView, whole: JobView, asked: Submission, made: Outcome
) -> None:
    """Say how to follow a job that goes on, or how to get its results later."""
    if not made.detached:
        rows, noun = found["rows"], asked.noun if whole["rows"] else None
        size = counted(rows["total"], noun) if noun and rows else f"{found['units']} units"
        watch = command(asked.place, "job", "watch", found["id"][:12])
        output.note(f"published {size}; see: {watch}")
        return
    if "expires_ms" in whole:
        is_hosted = found["custody"] and found["custody"].get("hosted")
        keeper = "The host keeps" if is_hosted else "Volunteers keep"
        until = date_text(whole.get("kept_ms", whole["expires_ms"]))
        output.note(f"{keeper} the results until {until}.")
    output.note(f"This machine may go offline. Get the results: {made.fetch_command(asked)}")


def _tell_results(
    output: Output, found: JobView, whole: JobView, asked: Submission, made: Outcome
) -> None:
    """Sum up an ended job, and say where its results are."""
    saved = made.saved
    if whole["rows"] and asked.noun is not None:
        lines = row_summary(whole, saved, asked.noun, checks=asked.shows_checks)
    else:
        lines = [] if output.as_json else outcome(whole, asked.shows_checks)
        lines += [] if saved is None else missing_lines(saved)
    if precision := output.fields.get("precision"):
        lines.append(f"precision: {precision}")
    if saved is not None:
        lines += saved_lines(saved, None if asked.local else asked.place, asked.shows_checks)
    elif found["settled"] and not asked.local:
        lines.append(f"get the results: {made.fetch_command(asked)}")
    for line in lines:
        output.note(line)
    if saved is None and asked.to is not None:
        tell_left(output, asked.to)


def _tell_retry(
    output: Output, whole: JobView, asked: Submission, saved: Saved | None, job: str
) -> None:
    """Say how to get the rows that are missing, if any are."""
    if asked.task is not None and not succeeded(whole):
        output.note(asked.again)
    elif asked.task is not None and saved is not None and saved.rows and saved.rows[1]:
        output.note(f"Once you have corrected the rows with an error, {asked.again.lower()}")
    if (whole["failed"] or whole["state"] in ("expired", CLOSED)) and not asked.local:
        again = () if asked.suggested is None else ("--output", asked.suggested)
        retry = command(asked.place, "job", "retry", job, *again)
        which = "failed" if whole["state"] == "completed" else "missing"
        noun = asked.noun if whole["rows"] else None
        output.note(f"to try the {which} {noun or 'unit'}s again: {retry}")
