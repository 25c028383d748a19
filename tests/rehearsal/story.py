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
NAMES = "entities bert-base-NER papers"
# The laptop would finish these short tasks alone before it had uploaded their models.
BY_VOLUNTEERS = "--own-cores 0"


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
    """Show that the search of the final check finds the running task's inputs on the host.

    A volunteer gets only the rows that it computes, and holds them in memory.
    """
    form = inputs.BY_COMMAND[project.task.line.split()[0]]
    found = project.work_until(
        f"the search finds her {form.__name__} on the host",
        lambda: search(project.host.home, set().union(*form(project))),
    )
    count = len(set().union(*found.values()))
    say(f"  the host has {count} pieces of her {form.__name__}, in {len(found)} files")


def live(project: Project) -> list[Task]:
    """Go through the story, and return the tasks whose tables she keeps."""
    project.found()
    project.recruit()
    table, recordings = project.table, project.recordings
    table.add(760)
    recordings.add(60)

    def more_to_label() -> None:
        table.add(200)
        label.options = BY_VOLUNTEERS  # the laptop would compute so few rows alone

    label = Task(f"{LABEL}'{{headline}}{inputs.QUESTION}'", "labels.csv", more_to_label)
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
    for line, output in ((READ, "pages.csv"), (NAMES, "names.csv")):
        tasks.append(Task(line, output, options=BY_VOLUNTEERS))
        project.run(tasks[-1])

    say("she repeats her commands, since the table has changed and a volunteer was caught")
    for task in tasks:
        project.run(task)
    return tasks
