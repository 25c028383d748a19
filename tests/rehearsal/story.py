"""The project's life, from its first command to its final tables."""

from __future__ import annotations

import random

from tests.rehearsal import events, inputs
from tests.rehearsal.computer import say
from tests.rehearsal.project import Project, Task
from tests.rehearsal.search import search

TRIAL_ROWS = 20
LABEL = "generate SmolLM2-135M-Instruct reviews.csv --choices yes,no --prompt "
READ = (
    "generate granite-docling-258M scans --prompt 'Convert this page to docling.' "
    "--longest-side 1024 --max-tokens 96"
)
# The laptop would finish these short tasks alone before it had uploaded their models.
BY_VOLUNTEERS = "--own-cores 0"
CAUGHT = "To correct your earlier tables too, repeat their commands"


def schedule(seed: int) -> list[list]:
    """Draw the events that happen during labelling, embedding and transcribing."""
    draw = random.Random(seed)
    drawn = draw.sample(events.AT_ANY_TIME, len(events.AT_ANY_TIME))
    embedding = [*drawn[2:4], *events.WHILE_EMBEDDING]
    by_task = [drawn[:2], draw.sample(embedding, len(embedding)), drawn[4:]]
    by_task[seed % 3].append(events.she_requires_an_upgrade)
    by_task[0].append(events.she_raises_the_priority_after_a_night)
    return by_task


def find_her_inputs(project: Project) -> None:
    """Show that the search of the final check finds the running task's inputs on other machines."""
    form = inputs.BY_COMMAND[project.task.line.split()[0]]
    # Beside a host, volunteers store only a small job's inputs, and hold the others in memory.
    names = () if form is inputs.recordings else ("desktop", "worker")
    for one in (project.host, *(project.volunteers[name] for name in names)):
        found = project.work_until(
            f"the search finds her {form.__name__} on {one.name}",
            lambda o=one: search(o.home, set().union(*form(project))),
        )
        count = len(set().union(*found.values()))
        say(f"  {one.name} has {count} pieces of her {form.__name__}, in {len(found)} files")


def repeat(project: Project, tasks: list[Task]) -> None:
    for task in tasks:
        project.run(task)


def live(project: Project) -> list[Task]:
    """Go through the story, and return the tasks whose tables she keeps."""
    project.found()
    project.recruit()
    table, recordings = project.table, project.recordings
    table.add(760)
    recordings.add(60)
    label = Task(f"{LABEL}'{{headline}}{inputs.QUESTION}'", "labels.csv", lambda: table.add(200))
    embed = Task(
        "embed all-MiniLM-L6-v2 reviews.csv --column text",
        "vectors.parquet",
        lambda: table.add(200),
        BY_VOLUNTEERS,
    )
    transcribe = Task(
        "transcribe whisper-tiny calls --language en",
        "calls.csv",
        lambda: recordings.add(20),
        BY_VOLUNTEERS,
    )
    for line in (LABEL + "'{headline}'", label.line):
        project.run(Task(line, label.output, options=f"--limit {TRIAL_ROWS}"))

    tasks = [label, embed, transcribe]
    for task, happening in zip(tasks, schedule(project.seed), strict=True):
        project.begin(task)
        project.computes("worker")
        find_her_inputs(project)
        for event in happening:
            project.computes("desktop")
            say(event.__name__.replace("_", " "))
            event(project)
        for name in ("browser", "visitor") if task is embed else ():
            project.work_until(
                f"a result of the {name} is accepted",
                lambda n=name: project.record_of(n).get("agreed"),
            )
        project.look_around()
        project.finish()

    project.scans.add(6)
    tasks.append(read := Task(READ, "pages.csv", options=BY_VOLUNTEERS))
    project.run(read)

    say("she repeats her commands, since the table has changed and a volunteer was caught")
    repeat(project, tasks)
    # The liar gets work in each new job. A second catch withdraws its rows of the other tasks too.
    if any(CAUGHT in task.printed for task in tasks):
        say("she repeats them once more, since a volunteer was caught again")
        repeat(project, tasks)
    return tasks
