"""Check the tables, the page, the volunteers and the logs at the end of a rehearsal."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace

import numpy as np
import pandas as pd

from p2pfleet.core.model.amounts import amounts_text
from tests.rehearsal import inputs
from tests.rehearsal.computer import say
from tests.rehearsal.project import Project, Task
from tests.rehearsal.search import search
from tests.rehearsal.story import NAMES, READ, TRIAL_ROWS

HONEST = ("desktop", "car", "browser", "veteran", "worker")
TOLERANCE = {
    "embedding": 1e-4,
    "score": 1e-3,
    "probability_yes": 0.004,
    "probability_no": 0.004,
    "choices_share": 0.004,
}
"""Processors round differently, and the summary of the labels allows for near ties."""


def read(path) -> dict[str, list[dict]]:
    """Return a table's rows by their first column. A recording has a row for each segment."""
    parquet = path.suffix == ".parquet"
    table = pd.read_parquet(path) if parquet else pd.read_csv(path, dtype=str, na_filter=False)
    found = {}
    for row in table.fillna("").to_dict("records"):
        found.setdefault(row[table.columns[0]], []).append(row)
    return found


def agree(ours: list[dict], theirs: list[dict]) -> bool:
    def same(name, one, other) -> bool:
        if name in TOLERANCE and len(one) and len(other):
            return (
                np.abs(np.asarray(one, float) - np.asarray(other, float)).max() <= TOLERANCE[name]
            )
        return np.array_equal(one, other)

    return len(ours) == len(theirs) and all(
        same(name, one[name], other[name])
        for one, other in zip(ours, theirs, strict=True)
        for name in other
    )


def tables_agree_with_local_runs(project: Project, tasks: list[Task]) -> None:
    home = project.laptop.home
    for task in tasks:
        project.run(replace(task, output=f"local-{task.output}", options="--local --anew"))
        ours, local = read(home / task.output), read(home / f"local-{task.output}")
        assert list(ours) == list(local), f"{task.output} has other rows"
        if "reviews.csv" in task.line:
            inputs = [
                {name: row[name] for name in project.table.rows[0]} for (row,) in ours.values()
            ]
            assert inputs == project.table.rows, f"{task.output} is not the table as it is now"
        else:
            folder = {READ: project.scans, NAMES: project.papers}.get(task.line, project.recordings)
            assert len(ours) == len(list(folder.path.iterdir()))
        failed = [
            key
            for key, rows in ours.items()
            if any(row["error"] and not row.get("flag") for row in rows)
        ]
        assert len(failed) == 1, f"only the unusable input may lack a result, not {failed}"
        wrong = [key for key in ours if not agree(ours[key], local[key])]
        bound = float(["0", *re.findall(r"under ([\d.]+) %", task.printed)][-1])
        say(f"  {len(wrong)} of {len(ours)} differ; the printed bound is {bound:g} %")
        assert 100 * len(wrong) <= bound * len(ours), wrong
        # The bound would allow some lies, but a lone liar never has two votes.
        assert not (wrong and task.line.startswith("embed")), wrong


def each_page_has_its_own_text(project: Project, _: list[Task]) -> None:
    *pages, blank = read(project.laptop.home / "pages.csv")["letters.pdf"]
    assert (blank["finish_reason"], blank["answer"]) == ("blank", "")
    for row, sentence in zip(pages, project.scans.sentences, strict=True):
        say(f"  page {row['page']}: {row['answer']!r}")
        words = re.findall(r"[a-z]{4,}", sentence)
        assert sum(word in row["answer"].lower() for word in words) > len(words) / 2, sentence


def each_page_has_its_own_city(project: Project, _: list[Task]) -> None:
    rows = read(project.laptop.home / "names.csv")["tour.pdf"]
    found = [(int(row["page"]), row["text"], row["label"]) for row in rows]
    assert found == [(at, city, "LOC") for at, city in enumerate(project.papers.CITIES, 1)]


def no_row_rests_on_one_volunteer(project: Project, _: list[Task]) -> None:
    assert (project.volunteers["liar"].home / "lies").read_text(), "the liar has never lied"
    assert "votes: " not in (project.laptop.home / "transcript").read_text()


def verify_accepts_the_tables(project: Project, tasks: list[Task]) -> None:
    for task in tasks:
        project.laptop.fleet("verify", task.output)
        assert project.laptop.ask("verify", task.output)["voters"], f"no votes in {task.output}"


def receipts(project: Project, name: str) -> Counter:
    """Add up the receipts that a volunteer holds, by the kind of work."""
    found = Counter()
    for publisher in project.volunteers[name].ask("credit")["publishers"]:
        for job in publisher["jobs"]:
            found[job["did"]["kind"]] += job["did"]["amount"]
    return found


def the_page_agrees_with_the_receipts(project: Project, _: list[Task]) -> None:
    page = project.tab.context.new_page()
    page.goto(project.link)
    for name, one in (("page", page), ("tab", project.tab)):
        one.screenshot(path=project.net.folder / f"{name}.png", full_page=True)
    rows = (
        re.split(r"[\t\n]+", row.strip())
        for row in page.locator(".leaders tbody tr").all_inner_texts()
    )
    shown = {name: amounts for _, name, *amounts in rows}
    held = {name: amounts_text(receipts(project, name)) for name in (*HONEST, "liar")}
    say(f"  {shown}")
    shown.pop("liar", None)  # it has lost what it did before its catch, but not its receipts
    assert shown == {name: held[name] for name in HONEST if held[name]}, f"the receipts: {held}"
    totals, table = page.inner_text("#totals"), project.table
    assert re.search(rf"Machines online\s+{len(held) + 1}\b", totals), totals  # with the tab
    # No row counts twice, however often she repeats a command. A row that repeats an input of an
    # earlier command is reused, and so does not count; headlines often do.
    scans, papers = len(project.scans.sentences), len(project.papers.CITIES)
    kinds = ("prompts", "headline", TRIAL_ROWS + scans), ("texts", "text", papers)
    for kind, column, more in kinds:
        done = int(re.search(rf"([\d,]+) {kind}", totals)[1].replace(",", ""))
        least = len({row[column] for row in table.rows} - {""})
        say(f"  {done} {kind} for {len(table.rows)} rows, of which {least} are distinct")
        assert least <= done <= len(table.saved) + more


def honest_volunteers_contributed_unharmed(project: Project, _: list[Task]) -> None:
    project.laptop.run()
    project.laptop.fleet("project", "volunteers")
    project.laptop.fleet("job", "list")
    for name in HONEST:
        record = project.record_of(name)
        assert (record["contradicted"], record["banned"]) == (0, False), record
        assert record["agreed"], f"{name} has no accepted result"
        assert receipts(project, name).total(), f"{name} has no receipt"
        project.volunteers[name].fleet("credit", "--data-dir", project.volunteers[name].folder)
    records = project.laptop.ask("reputation")  # these include the visitor's key
    penalised = [one["peer"] for one in records if one["contradicted"] or one["fault"]]
    assert penalised == [project.volunteers["liar"].peer]
    nodes = {one.peer for one in project.volunteers.values()}
    assert any(one["agreed"] for one in records if one["peer"] not in nodes), "the visitor has none"
    for one in (project.host, *project.volunteers.values()):
        assert not one.ask("peers", "--banned"), f"{one.name} has banned a peer"


def no_input_remains(project: Project, _: list[Task]) -> None:
    """The search finds all inputs on her laptop, and so would notice each of them elsewhere."""
    forms = {form.__name__: form(project) for form in inputs.FORMS}
    names = {piece: name for name, each in forms.items() for one in each for piece in one}
    hers = inputs.on_the_laptop(project) | project.evicted
    for name, each in forms.items():
        missed = [place for place, one in enumerate(each) if not one & hers]
        say(f"  it found {len(each) - len(missed)} of {len(each)} inputs as {name} on the laptop")
        assert not missed, f"the places of the missing {name}: {missed}"
    others = (project.host, project.visitor, *project.volunteers.values())
    left = [
        f"{file}: {dict(Counter(names[piece] for piece in found))}"
        for one in others
        for file, found in search(one.home, names).items()
    ]
    say(f"  {len(left)} files on {len(others)} other machines have any of {len(names)} pieces")
    assert not left, "\n".join(left)


def no_log_has_a_traceback(project: Project, _: list[Task]) -> None:
    for one in (project.laptop, project.host, *project.volunteers.values()):
        assert one.node is None or one.node.poll() is None, f"the node of {one.name} has ended"
        for file in (*one.home.glob("log"), one.home / "transcript", *one.folder.rglob("*.log")):
            assert not re.search(r"Traceback|Internal error", file.read_text()), file


CHECKS = (
    no_row_rests_on_one_volunteer, verify_accepts_the_tables, no_input_remains,
    tables_agree_with_local_runs, each_page_has_its_own_text, each_page_has_its_own_city,
    the_page_agrees_with_the_receipts, honest_volunteers_contributed_unharmed,
    no_log_has_a_traceback,
)  # fmt: skip
