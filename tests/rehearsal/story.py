"""The project's life, from its first command to its final tables."""

from __future__ import annotations

import random

from tests.rehearsal import events
from tests.rehearsal.computer import say
from tests.rehearsal.project import Project, Task

TRIAL_ROWS = 20
LABEL = "generate SmolLM2-135M-Instruct reviews.csv --choices yes,no --prompt "
# The laptop would finish these short tasks alone before it had uploaded their models.
BY_VOLUNTEERS = "--own-cores 0"


def schedule(seed: int) -> list[list]:
    """Draw the events that happen during labelling, embedding and transcribing."""
    draw = random.Random(seed)
    drawn = draw.sample(events.AT_ANY_TIME, len(events.AT_ANY_TIME))
    embedding = [*drawn[2:4], *events.WHILE_EMBEDDING]
    return [drawn[:2], draw.sample(embedding, len(embedding)), drawn[4:]]


def live(project: Project) -> list[Task]:
    """Go through the story, and return the tasks whose tables she keeps."""
    project.found()
    project.recruit()
    table, recordings = project.table, project.recordings
    table.add(760)
    recordings.add(60)
    label = Task(
        LABEL + "'{headline}. Is this review positive?'", "labels.csv", lambda: table.add(200)
    )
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

    say("she repeats her commands, since the table has changed and a volunteer was caught")
    for task in tasks:
        project.run(task)
    return tasks
