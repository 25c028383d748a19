"""The moves of the owner on a running task. ``sequence.py`` draws from ``MOVES``.

A move leaves the project in working order: whoever removes a host or a publisher also sets up the
next one. Its main command may refuse, since a refusal loses nothing.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from tests.e2e.owner.oracle import Notice
from tests.e2e.owner.program import Command
from tests.e2e.owner.project import COLLEAGUE, EMBED, OUTPUT, OWNER, TERMS, WAITING, Project
from tests.e2e.owner.rows import TEXTS, read_table
from tests.tasks import tiny

TRIAL_ROWS = 20
NO_COLLECT = "--no-collect"


@dataclass(frozen=True)
class Move:
    """One thing that the owner does.

    Attributes:
        line: Its command and options, without their values. ``commands.py`` counts them as drawn.
        play: Takes the project, and ``NO_COLLECT`` if that is drawn.
        collects: Its command collects first, so it has that flag.
        publishers: The machines to whose task it can do harm.
        needs_host: It cannot end while the host is down.
        remark: Tells it from another move with the same line.
    """

    line: str
    play: Callable[..., object]
    collects: bool = False
    publishers: tuple[str, ...] = (OWNER, COLLEAGUE)
    needs_host: bool = False
    remark: str = ""

    @property
    def command(self) -> str:
        return self.line.partition(" --")[0]

    def __str__(self) -> str:
        return f"{self.line} {self.remark}".strip()


# ---- the task's command ----------------------------------------------------------------------


def embed(options: str, project: Project, *flags: str) -> None:
    project.run_task(*EMBED, *TERMS, *WAITING, *options.split(), *flags)


def detach(project: Project) -> None:
    project.run_task(*EMBED, *TERMS, "--detach")
    project.wait("the end of --detach", lambda: project.waiting.ended)


def try_first_rows(project: Project) -> None:
    project.oracle.tried.update(range(TRIAL_ROWS))
    project.run_task(*EMBED, *TERMS, *WAITING, "--limit", TRIAL_ROWS, whole=False)


def classify(project: Project, *flags: str) -> None:
    """Start another task for the same output."""
    tiny.text_model(project.folder / "classifier", pooled="logits")
    project.run_task("classify", "classifier", "in.txt", *TERMS, *WAITING, *flags, whole=False)


# ---- job -------------------------------------------------------------------------------------


def ensure_task(project: Project) -> None:
    """Run the task's command again if the task was removed."""
    if project.folder_of_task() is None:
        embed("", project)


def job(words: str, project: Project, *flags: str) -> Command:
    """Run a command on the task, which is in a subfolder after a change of key."""
    ensure_task(project)
    name, *options = words.split()
    return project.attempt(project.folder_of_task(), "job", name, project.task, *options, *flags)


def end_task(project: Project) -> None:
    """Cancel the task in the publisher's own folder, so that it can be retried or removed."""
    if project.folder_of_task() != project.publisher:
        embed("", project)
    job("cancel", project)


def pause_and_resume(project: Project, *flags: str) -> None:
    job("pause", project, *flags)
    job("resume", project, *flags)


def save(options: str, project: Project) -> None:
    """Write the results so far over the task's output."""
    ensure_task(project)
    project.end(project.waiting)  # it has claimed the output
    command = job(f"results --output {OUTPUT} {options}", project)
    if command.code == 0 and not options and (empty := read_table(project.folder / OUTPUT).empty):
        project.oracle.found("false report", f"exit code 0, but {len(empty)} rows have no result")


def cancel_and_retry(project: Project) -> None:
    end_task(project)
    project.run_task("job", "retry", project.task, "--own-cores", 0, *WAITING, whole=False)


def cancel_and_remove(options: str, project: Project) -> None:
    """Without ``--yes``, the command may delete only what a table has."""
    end_task(project)
    project.end(project.waiting)
    project.inspect()
    before = project.own_jobs() - project.own_jobs("removed")
    if job(f"remove {options}", project).code == 0:
        removed = before - (project.own_jobs() - project.own_jobs("removed"))
        project.oracle.owner_deletes(removed)
        if options:
            project.oracle.notices.append(Notice(frozenset(removed), len(TEXTS)))


def restore_backup(project: Project) -> None:
    """Back the data folder up, collect and save the results, restore it, and save them again.

    No job is published in between, since only its data folder knows a job's rows. The restored
    folder need not get back the jobs that she has ended meanwhile, if a table has their rows.
    """
    ensure_task(project)
    project.shut_down()
    project.copy(project.publisher, "backup")
    active = project.own_jobs("active")
    save("", project)
    project.inspect()
    project.oracle.owner_deletes(active - project.own_jobs("active"))
    project.copy("backup", project.publisher)
    save("", project)


# ---- keys, hosts and members -----------------------------------------------------------------


def change_key(words: str, project: Project, *flags: str) -> None:
    line = words.format(link=project.link).split()
    command = project.attempt(OWNER, "project", *line, *flags)
    if asked := re.search(r"On that server, run: (.*)", command.stderr):
        project.command_host(asked[1], project.host)


def renew_host(project: Project, *flags: str) -> None:
    made = project.run(OWNER, "project", "update", *project.same_server(), *flags)
    project.set_up_host(made, project.host)


def move_host(project: Project, *flags: str) -> None:
    removal = "--remove-host", project.page
    made = project.run(OWNER, "project", "update", *removal, *project.new_server(), *flags)
    project.set_up_host(made, f"{project.host}-next")


def remove_volunteer(project: Project, *flags: str) -> None:
    name = project.volunteers[0]
    project.run(OWNER, "network", "members", "remove", project.peers[name], *flags)
    project.stop(project.volunteers.pop(0))
    project.add_volunteers(1)


def remove_colleague(project: Project, *flags: str) -> None:
    peer = project.peers[COLLEAGUE]
    project.run(OWNER, "network", "members", "remove", peer, *flags)
    project.run(OWNER, "project", "update")  # passes the list to the host
    project.run(OWNER, "network", "members", "add", peer)
    project.run(OWNER, "project", "update", "--publisher", peer)


def remove_publisher(project: Project, *flags: str) -> None:
    peer = project.peers[COLLEAGUE]
    project.run(OWNER, "project", "update", "--remove-publisher", peer, *flags)
    project.run(OWNER, "project", "update", "--publisher", peer)


def leave(project: Project, *flags: str) -> None:
    if project.attempt(project.publisher, "leave", *flags).code == 0:
        project.shut_down()
        project.join(project.publisher, "--profile", "publisher")


def identity(project: Project, who: str, *words: str) -> None:
    file = project.folder / "passphrase"
    file.touch(0o600)
    file.write_text("five words make a passphrase")
    project.run(who, "identity", *words, "--passphrase-file", file)


def borrow_identity(project: Project, *flags: str) -> None:
    """Import a volunteer's key by mistake, and then the right one again."""
    project.shut_down()
    own, other = (f"{name}-{len(project.commands)}.key" for name in ("own", "other"))
    identity(project, project.publisher, "export", own)
    identity(project, project.volunteers[0], "export", other)
    identity(project, project.publisher, "import", other, "--replace", *flags)
    identity(project, project.publisher, "import", own, "--replace")


def move_identity(project: Project, *flags: str) -> None:
    project.shut_down()
    file = f"moved-{len(project.commands)}.key"
    identity(project, project.publisher, "export", file, "--move", *flags)
    identity(project, project.publisher, "import", file)


def _embed(options: str, **more: bool) -> Move:
    return Move(f"embed {options.split(maxsplit=1)[0]}", partial(embed, options), **more)


_OWN = {"publishers": (OWNER,)}
_RECOVER = "recover {link} --recovery-file recovery-key"
SAME_COMMAND = Move("embed --output", partial(embed, ""))
DETACH = Move("embed --detach", detach, needs_host=True)
MOVES = (
    SAME_COMMAND,
    DETACH,
    Move("embed --limit", try_first_rows),
    _embed("--priority high"),
    _embed("--expires-h 100"),
    _embed("--name renamed"),
    _embed("--purpose Sorting."),
    _embed("--licence MIT"),
    _embed("--lease-s 45", collects=True),
    Move("classify", classify, collects=True),
    Move("job cancel", partial(job, "cancel"), collects=True),
    Move("job pause", partial(job, "pause"), collects=True),
    Move("job resume", pause_and_resume, collects=True),
    Move("job set --priority", partial(job, "set --priority low")),
    Move("job set --expires-h", partial(job, "set --expires-h 200")),
    Move("job results --output", partial(save, "")),
    Move("job results --so-far", partial(save, "--so-far")),
    Move("job retry --output", cancel_and_retry),
    Move("job remove", partial(cancel_and_remove, "")),
    Move("job remove --yes", partial(cancel_and_remove, "--yes")),
    Move("job results --output", restore_backup, remark="around a restored backup"),
    Move("project replace-key", partial(change_key, "replace-key"), **_OWN),
    Move(
        "project replace-key --abandon-jobs", partial(change_key, "replace-key --abandon-jobs"),
        collects=True, **_OWN,
    ),
    Move("project recover", partial(change_key, _RECOVER), collects=True, **_OWN),
    Move("project update --add-host", renew_host, collects=True, **_OWN),
    Move("project update --remove-host", move_host, collects=True, needs_host=True, **_OWN),
    Move(
        "project update --remove-publisher", remove_publisher, collects=True,
        publishers=(COLLEAGUE,), needs_host=True,
    ),
    Move("network members remove", remove_volunteer, collects=True, needs_host=True),
    Move(
        "network members remove", remove_colleague, remark="the publisher", collects=True,
        publishers=(COLLEAGUE,), needs_host=True,
    ),
    Move("leave", leave, collects=True, publishers=(COLLEAGUE,), needs_host=True),
    Move("identity import --replace", borrow_identity, collects=True),
    Move("identity export --move", move_identity, collects=True),
)  # fmt: skip
