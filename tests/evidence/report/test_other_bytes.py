"""An answer with other bytes is a disagreement only if it is known to be another answer."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from p2pfleet.cli.jobs.summary_text import account_lines
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.job import Exact
from p2pfleet.evidence.joint_summary import joint_summary
from p2pfleet.evidence.report.build import check_page, make_page
from p2pfleet.evidence.summary import account_at
from p2pfleet.ports.store import StoredJob
from p2pfleet.publishing.records.group import JobGroup
from tests.compat.released import DATA, text_of
from tests.spec.folders import (
    ALICE,
    BOB,
    CAROL,
    DAVE,
    MALLORY,
    PUBLISHER,
    UNITS,
    sign,
    with_other_bytes,
)


def table(page: str, heading: str) -> list[list[str]]:
    """Return the text of the cells under a heading."""
    section = page.partition(f"<h2>{heading}</h2>")[2].partition("<h2>")[0]
    rows = re.findall("<tr>(<td.*)</tr>", section)
    return [[re.sub("<.*?>", "", cell) for cell in row.split("</td>")[:-1]] for row in rows]


def nodes(page: str) -> dict[str, list[int]]:
    return {peer: list(map(int, counts)) for peer, *counts in table(page, "Nodes")}


def by_peer(*counts: list[int]) -> dict[str, list[int]]:
    return dict(zip(map(peer_text, (ALICE, BOB, CAROL, DAVE, MALLORY)), counts, strict=True))


def test_with_a_tolerance_only_an_answer_that_was_found_wrong_is_overruled(tmp_path: Path) -> None:
    report = with_other_bytes(Tolerance()).write(tmp_path / "results")
    assert report["verdicts"] == [
        (0, peer_text(CAROL), "right"),
        (1, peer_text(MALLORY), "overruled"),
    ]
    page = make_page(tmp_path / "results", outputs=False)
    assert nodes(page) == by_peer([5, 0, 0], [5, 0, 0], [1, 0, 0], [0, 0, 2], [0, 1, 0])
    assert [row[0] for row in table(page, "Disagreements")] == ["1"]
    assert [row[-1] for row in table(page, "Certificates")] == ["0", "1", "0", "0", "0"]
    assert "Not judged: 2 answers" in page
    (file := tmp_path / "page.html").write_text(page)
    assert (check_page(file).text, check_page(file).format) == (True, 5)


def test_in_an_exact_job_other_bytes_disagree_unless_they_were_found_right(tmp_path: Path) -> None:
    with_other_bytes(Exact()).write(tmp_path)
    page = make_page(tmp_path, outputs=True)
    assert nodes(page) == by_peer([5, 0], [5, 0], [1, 0], [0, 2], [0, 1])
    assert [row[0] for row in table(page, "Disagreements")] == ["1", "2", "3"]
    assert "judged" not in page


@pytest.mark.parametrize("verdicts", [None, [[0, "a", "<b>"]]])
def test_a_folder_without_valid_verdicts_blames_nobody(verdicts: object, tmp_path: Path) -> None:
    sign(tmp_path, with_other_bytes(Tolerance()).write(tmp_path) | {"verdicts": verdicts})
    page = make_page(tmp_path, outputs=True)
    assert nodes(page) == by_peer([5, 0, 0], [5, 0, 0], [0, 0, 1], [0, 0, 2], [0, 0, 1])
    assert "has one answer" not in page


def test_job_show_counts_as_the_page_does(tmp_path: Path) -> None:
    made = with_other_bytes(Tolerance())
    made.write(tmp_path)

    class Store:
        units, job_frames, unit_times, moves = (
            made.units,
            made.job_frames,
            made.unit_times,
            made.moves,
        )
        job = staticmethod(lambda job: StoredJob(job, made.sealed, True, "active", None))

    account = account_at(Store(), made.job)
    counts = {one.peer: [one.votes, one.against, one.unjudged] for one in account.shares}
    assert counts == nodes(make_page(tmp_path, outputs=True))
    said = "\n".join(account_lines(account, UNITS))
    assert re.findall(r"unit (\d): .*dissenting: (\w+)", said) == [("1", peer_text(MALLORY)[-8:])]
    assert "not judged: 2 answers" in said
    parts = JobGroup.of([("a", UNITS), ("b", UNITS)]).members
    assert sum(one.unjudged for one in joint_summary(parts, [account] * 2).shares) == 4


def test_a_page_of_format_4_still_verifies_with_its_own_count() -> None:
    """Release 0.6.0 wrote it from ``with_other_bytes(Tolerance())``."""
    file = DATA / "0.6.0" / "other-bytes.html"
    assert "Nodes disagreed on 4 certified units" in file.read_text()
    assert (check_page(file).text, check_page(file).format) == (True, 4)
    assert "text matches its evidence" in text_of(
        "verify", file, "--publisher", peer_text(PUBLISHER)
    )
