"""Results folders of batched jobs (format 3), and their pages."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.core.model.audit import RowTally
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import RunOptions, UnitInput, UnitTable
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.tables import with_options
from p2pfleet.evidence.item_numbers import Batching, Failure
from p2pfleet.evidence.report.build import check_page, make_page
from p2pfleet.evidence.verify import examine, verify_results
from p2pfleet.evidence.writer import CERTIFICATES, FAILURES, REPORT, SIGNATURE, TABLE
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.tables.outputs.unit_file import outputs_path, write_outputs
from tests.spec.folders import ALICE, BAD, BOB, MALLORY, UNITS, Folder, output, rewrite, sign

BATCHING = Batching(items=17, size=3)  # six batches; the last has two items
REASON = "input: index <b>12</b> is out of bounds"
SETTLED = [0, 1, 2, 3, 5, 15, 16]
FORMAT_2 = Path(__file__).parents[1] / "spec" / "format_2"


def table(size=3, items=17):
    plain = UnitTable((Folder().manifest.model,), (UnitInput(0, 0, 1, sha256(b"")),) * UNITS)
    return encode(with_options(plain, RunOptions(batch=size, items=items)))


def batched(lock=None):
    """Batches 0, 1 and 5 are settled, 2 is certified and 3 failed; item 4 failed in batch 1."""
    made = Folder(lock=lock, table=table())
    for batch in (0, 1, 2, 5):
        data = encode_batch(REASON if n == 4 else output(f"{n:02}") for n in BATCHING.span(batch))
        data = data if lock is None else lock.unit(batch).encrypt("output", data)
        against = made.booth.vote((MALLORY,), batch, BAD) if batch == 5 else ()
        state = "certified" if batch == 2 else "settled"
        made.settle(batch, bundle=data, against=against, state=state)
    made.rows[3] = ("failed", b"no agreement")
    return made


def write(made, folder, **how):
    view = {"id": made.job.hex(), "units": 17, "state": "cancelled"}
    names = [f"scan{number}.npy" for number in range(17)]
    made.write(folder, **{"batching": BATCHING, "view": view, "names": names, **how})
    return folder


@pytest.fixture(params=["public", "private"])
def folder(request, tmp_path):
    lock = JobCipher(bytes(range(32)), bytes(16)) if request.param == "private" else None
    return write(batched(lock), tmp_path / "results")


def test_each_item_has_a_file_and_each_batch_a_certificate(folder):
    assert [int(path.stem) for path in sorted((folder / "outputs").iterdir())] == SETTLED
    assert np.load(outputs_path(folder, 15))["answer"].tobytes() == b"15"
    lines = [json.loads(line) for line in (folder / CERTIFICATES).read_text().splitlines()]
    assert [line["batch"] for line in lines] == [0, 1, 2, 3, 5]
    assert json.loads((folder / FAILURES).read_text()) == {"unit": 4, "reason": REASON}
    found = verify_results(folder)
    assert (found.problems, found.signed, found.format) == ((), True, 3)
    assert (found.units, found.settled, found.certified, found.failed) == (17, 7, 10, 4)
    assert (found.open, found.outputs, found.basis["settled"]) == (3, 7, 7)


def test_the_report_counts_items(folder):
    report = json.loads((folder / REPORT).read_text())
    assert report["course"]["executions"] == 2 * 11 + 2
    assert report["course"]["progress"][-1][1:] == [14, 11]
    if report["keys_given"] is not None:
        assert sorted(report["keys_given"].values()) == [[0, 1, 2], [0, 1, 2, 3, 4, 5]]


def swap(folder, one, other):
    first, second = outputs_path(folder, one), outputs_path(folder, other)
    data = first.read_bytes()
    first.write_bytes(second.read_bytes())
    second.write_bytes(data)


def fail(folder, *failures):
    text = "".join(f'{{"unit":{unit},"reason":"{reason}"}}\n' for unit, reason in failures)
    rewrite(folder, FAILURES, text.encode())


def report_with(folder, **fields):
    sign(folder, json.loads((folder / REPORT).read_text()) | fields)


def hide(folder):
    outputs_path(folder, 1).unlink()
    fail(folder, (1, REASON), (4, REASON))


def move_failure(folder):
    outputs_path(folder, 5).rename(outputs_path(folder, 4))
    fail(folder, (5, REASON))


def answer_failure(folder):
    write_outputs(folder, 4, output("04"))
    fail(folder)


def recut(folder):
    rewrite(folder, TABLE, table(items=18))


def unsign(folder):
    (folder / SIGNATURE).unlink()


CERTIFIED = "not the output that was certified"
# Where a file is hashed, the forger is the publisher and signs the change.
FORGERIES = {
    "change an item": (lambda f: write_outputs(f, 1, BAD), f"{CERTIFIED} for units 0 to 2"),
    "swap in a batch": (lambda f: swap(f, 0, 1), CERTIFIED),
    "swap between batches": (lambda f: swap(f, 2, 3), CERTIFIED),
    "drop an item": (lambda f: outputs_path(f, 16).unlink(), "000016"),
    "move an item": (lambda f: outputs_path(f, 16).rename(outputs_path(f, 17)), "000017"),
    "add to an open batch": (lambda f: write_outputs(f, 12, BAD), "without a certificate"),
    "add to a failed item": (lambda f: write_outputs(f, 4, BAD), "without a certificate"),
    "call an item failed": (hide, CERTIFIED),
    "move a failure": (move_failure, CERTIFIED),
    "answer a failure": (answer_failure, CERTIFIED),
    "reword a failure": (lambda f: fail(f, (4, "input: other")), CERTIFIED),
    "repeat a failure": (lambda f: fail(f, (4, REASON), (4, REASON)), "out of order"),
    "fail past the end": (lambda f: fail(f, (4, REASON), (17, REASON)), "no such unit"),
    "fail an unsettled item": (lambda f: fail(f, (4, REASON), (7, REASON)), "not in a settled"),
    "control characters": (lambda f: fail(f, (4, "\\u001b[2J")), "cannot hold this reason"),
    "edit failures unsigned": (lambda f: (f / FAILURES).write_text(""), "was written for"),
    "another table": (recut, "not the table that the manifest names"),
    "no table": (lambda f: (f / TABLE).unlink(), "table.bin is missing"),
    "another batch size": (lambda f: report_with(f, batch=2), "batches that report.json states"),
    "format 2": (lambda f: report_with(f, format=2), CERTIFICATES),
    "no signature": (unsign, "signature.json is missing"),
}


@pytest.mark.parametrize("name", FORGERIES)
def test_a_forgery_fails(folder, name):
    forge, problem = FORGERIES[name]
    forge(folder)
    assert problem in "\n".join(verify_results(folder).problems)


@pytest.mark.parametrize(
    ("counts", "problem"),
    [
        ({"executed": 2, "checked": 2}, None),
        ({"executed": 3, "checked": 2}, "claims 1 executions"),
        ({"executed": 2, "checked": 3}, "cannot have checked"),
        ({"executed": 8, "checked": 8}, "more than the 7 settled"),
    ],
)
def test_the_audit_tally_is_held_against_the_items(tmp_path, counts, problem):
    problems = verify_results(write(batched(), tmp_path, view={"basis": counts})).problems
    assert problem in problems[0] if problem else problems == ()


ROWS = {"total": 1_700, "items": 7, "settled": 700, "executed": 70, "covered": 0}


def with_rows(tmp_path):
    basis = {"rows": dict.fromkeys(RowTally.__struct_fields__, 0) | ROWS}
    return write(batched(), tmp_path, view={"basis": basis})


def change_rows(folder, **counts):
    report = json.loads((folder / REPORT).read_text())
    report["basis"]["rows"] |= counts
    sign(folder, report)


def test_a_folder_whose_bound_counts_rows_has_format_4(tmp_path):
    change_rows(with_rows(tmp_path), executed=700, covered=0)
    assert "does not follow" in verify_results(tmp_path).problems[0]
    change_rows(tmp_path, executed=70)
    found = verify_results(tmp_path)
    assert (found.problems, found.format, found.settled) == ((), 4, 7)
    assert found.basis["sentence"].startswith("70 of 700 rows")


@pytest.mark.parametrize(
    ("counts", "problem"),
    [
        ({"items": 6}, "not those of the 7"),
        ({"settled": 1_701}, "not those of the 7"),
        ({"covered": 1}, "covers more"),
        ({"executed": -1}, "not a set of counts"),
        ({"total": "many"}, "not a set of counts"),
    ],
)
def test_the_counts_in_rows_must_fit_each_other(tmp_path, counts, problem):
    change_rows(with_rows(tmp_path), **counts)
    assert problem in verify_results(tmp_path).problems[0]


def test_a_job_without_batches_cannot_claim_checks_of_single_items(tmp_path):
    made = Folder()
    made.settle(0)
    made.write(tmp_path, view={"basis": {"executed": 1, "checked": 1}})
    assert "cannot have checked" in verify_results(tmp_path).problems[0]


def test_writing_again_repairs_a_file_that_was_cut_off(tmp_path):
    folder = write(batched(), tmp_path / "results")
    outputs_path(folder, 2).write_bytes(b"")
    untouched = outputs_path(folder, 3).stat().st_ino
    assert verify_results(write(batched(), folder)).problems == ()
    assert outputs_path(folder, 3).stat().st_ino == untouched


def test_a_certified_output_that_is_no_batch_costs_only_its_own_items(tmp_path):
    made = batched()
    made.settle(4, (ALICE, BOB), bundle=encode_batch([BAD]))
    found = verify_results(write(made, tmp_path / "results"))
    assert (found.problems, found.settled, found.failed) == ((), 7, 7)


def test_the_page_speaks_of_items_and_is_verified(folder, tmp_path):
    text = make_page(folder, outputs=True)
    for phrase in ("10 of 17 units certified", "in batches of 3", "15\N{EN DASH}16", "scan4.npy"):
        assert phrase in text
    assert "disagreed on 2 certified units" in text
    assert text.count("no agreement") == 3
    assert "&lt;b&gt;12" in text
    page = tmp_path / "page.html"
    page.write_text(text)
    for results, outputs in ((None, 0), (folder, 7)):
        checked = check_page(page, results)
        found = checked.verification
        assert (checked.text, found.problems, found.failed, found.outputs) == (True, (), 4, outputs)
    swap(folder, 0, 1)
    assert CERTIFIED in check_page(page, folder).verification.problems[0]


def test_evidence_without_outputs_lists_the_same_failures(tmp_path):
    known = {1: [Failure(4, REASON)]}
    write(batched(), tmp_path, outputs=False, failures_of=lambda batch: known.get(batch, []))
    examined = examine(tmp_path, None)
    assert (examined.verification.problems, examined.jobs[0].failures) == ((), {4: REASON})


def test_files_of_format_2_still_verify():
    """The code before format 3 wrote them; do not regenerate them."""
    page = check_page(FORMAT_2 / "report.html", FORMAT_2 / "results")
    assert page.text
    for found in (verify_results(FORMAT_2 / "results"), page.verification):
        assert (found.problems, found.signed, found.format) == ((), True, 2)
        assert (found.settled, found.certified, found.failed, found.outputs) == (3, 4, 1, 3)
