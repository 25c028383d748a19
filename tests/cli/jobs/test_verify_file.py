"""``verify`` of a results file, which a real publisher saved from a stored job."""

from __future__ import annotations

import csv
import json
import shutil
import warnings
import zipfile
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image
from safetensors.numpy import load_file, save_file

from p2pfleet import Job
from p2pfleet.cli.jobs.verified_file import file_lines
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.audit import AuditTally, RowTally
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.evidence import file_evidence
from p2pfleet.evidence.verify_file import check_file
from p2pfleet.publishing.records.output_names import FORMATS
from p2pfleet.runtime.basis import basis_view
from p2pfleet.tables.inputs.row_index import row_index_path
from p2pfleet.tables.outputs import saved_cells
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.rerank import Rerank
from p2pfleet.tasks.sound.windows import END, START
from p2pfleet.tasks.task import prepare_task
from tests.cli.conftest import document
from tests.evidence.stored_job import bundle, resuming, store_job
from tests.generation.tiny_model import tokenizer, write_model
from tests.spec.folders import PUBLISHER, Folder
from tests.support.jobs.results import doubler
from tests.tasks.tiny import pair_model, picture_model, text_model

TEXTS = ["red", "red", "", "red", "red", "red", "red"]
ANSWERS = ["Hello", "=1+2", 'a, "b"\nc', "é", "007", "x\r\ny"]
RESULT = {
    "embed": "embedding", "chunks": "embedding", "classify": "label", "pictures": "score",
    "rerank": "score", "generate": "answer", "plain": "y",
}  # fmt: skip
TABLES = ("parquet", "csv", "tsv", "jsonl")


def jobs(root):
    """Yield the name, task, model and input of each job, and the outputs of its six units."""
    table, batch = root / "in.csv", root / "batch.jsonl"
    frame = pd.DataFrame({"id": [f"0{n}" for n in range(7)], "text": TEXTS, "note": "é"})
    frame.to_csv(table, index=False)
    numbers = np.random.default_rng(1).random((6, 1, 4), np.float32) + np.eye(6, 4)[:, None]
    numbers = numbers.astype(np.float32)
    vectors = [bundle(embedding=one) for one in numbers]
    encoder, decoder = text_model(root / "encoder"), write_model(root / "decoder")
    yield "embed", Embed(column="text"), encoder, table, vectors
    yield "chunks", Embed(column="text", chunk=True), encoder, table, vectors
    classifier = text_model(root / "classifier", pooled="logits")
    scores = [bundle(scores=one) for one in numbers]
    yield "classify", Classify(column="text", top=2), classifier, table, scores
    (root / "photos").mkdir()
    for number in range(7):
        Image.new("RGB", (8, 8)).save(root / "photos" / f"{number}.png")
    (root / "photos" / "2.png").write_bytes(b"broken")
    scores = [bundle(scores=one[:, :3].copy()) for one in numbers]
    yield "pictures", Classify(), picture_model(root / "seer"), root / "photos", scores
    scores = [bundle(score=one[:, :1].copy()) for one in numbers]
    yield (
        "rerank",
        Rerank(query="id", passage="text"),
        pair_model(root / "pairs", ["a"]),
        table,
        scores,
    )
    tokens = (np.int32(tokenizer().encode(text).ids) for text in ANSWERS)
    answers = [bundle(tokens=one, sketch=np.zeros((len(one), 4), np.float32)) for one in tokens]
    yield "generate", Generate(column="text", max_tokens=16), decoder, table, answers
    for name, field, task, model, outputs in (
        ("embeddings-batch", "input", Embed(), encoder, vectors),
        ("completions-batch", "prompt", Generate(max_tokens=16), decoder, answers),
    ):
        lines = ({"custom_id": f"r{n}", "body": {field: text}} for n, text in enumerate(TEXTS))
        batch.write_text("\n".join(map(json.dumps, lines)))
        yield name, task, model, batch, outputs
    rest = {"big": np.int64([2**60 + 1]), "mask": np.ones((1, 2, 2), bool), "half": np.float16([1])}
    numbers[0, 0, :3] = np.nan, -np.inf, -0.0
    yield "plain", None, None, None, [bundle(y=one, **rest) for one in numbers]


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A folder with the results of each job in each format."""
    root = tmp_path_factory.mktemp("saved")
    (root / "out").mkdir()
    for name, task, model, source, outputs in jobs(root):
        data = root / name
        options = RunOptions(decoding=Decoding(16)) if isinstance(task, Generate) else PLAIN
        job = store_job(data, outputs, options=options, private=name == "classify")
        if task is not None:
            (data / "submitted").mkdir()
            prepared = prepare_task(task, model, source, data / "submitted")
            assert prepared.units == len(outputs)
            prepared.rows.rename(row_index_path(data, job))
        with pytest.MonkeyPatch.context() as patch, resuming(data, job, patch) as client:
            published = client.publish(Job(doubler(), [np.zeros((1, 4), np.float32)]))
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "This data folder has no record")
                for form in FORMATS:
                    published.save(root / "out" / f"{name}.{form}")
    return root / "out"


@pytest.fixture
def verify(saved, invoke, tmp_path, monkeypatch):
    """Copy the saved files here, and return a function that verifies one of them."""
    shutil.copytree(saved, tmp_path, dirs_exist_ok=True)
    monkeypatch.setattr(saved_cells, "BATCH_ROWS", 3)  # the files were hashed in other batches

    def run(name, *options, code=ExitCode.OK):
        result = invoke("verify", name, "--publisher", peer_text(PUBLISHER), "--json", *options)
        assert result.exit_code == code, result.output
        return document(result)

    return run


def rewrite(name, change):
    """Let ``change`` edit the rows of a table, which are dictionaries, and save it again."""
    form = Path(name).suffix
    if form == ".parquet":
        rows = pq.read_table(name).to_pylist()
        for row in (row for row in rows if "mask" in row):  # pyarrow flattens a tensor
            row["mask"] = np.reshape(row["mask"], (2, 2)).tolist()
    elif form == ".jsonl":
        rows = [json.loads(line) for line in Path(name).read_bytes().splitlines()]
    else:
        with open(name, encoding="utf-8-sig", newline="") as file:
            rows = list(csv.DictReader(file, delimiter="," if form == ".csv" else "\t"))
    change(rows)
    if form == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), name)
    elif form == ".jsonl":
        Path(name).write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    else:
        with open(name, "w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, rows[0], delimiter="," if form == ".csv" else "\t")
            writer.writeheader()
            writer.writerows(rows)


def nudged(value):
    """Return a cell with the smallest change: one step of a float32, or one more character."""
    if isinstance(value, list):
        return [*value[:-1], nudged(value[-1])]
    if isinstance(value, float):
        return float(np.nextafter(np.float32(value), np.float32(9)))
    try:
        return json.dumps(nudged(json.loads(value)))
    except ValueError:
        return f"{value}."


@pytest.mark.parametrize("form", TABLES)
@pytest.mark.parametrize("job", RESULT)
def test_a_table_verifies_until_a_result_is_changed_or_moved(verify, saved, job, form):
    name, column = f"{job}.{form}", RESULT[job]
    found = verify(name)["file"]
    assert (found["identical"], column in found["checked_columns"]) == (True, True)
    assert (found["rows"], found["failed_rows"]) == ((6, 0) if job == "plain" else (7, 1))

    rewrite(name, lambda rows: [row.update(mine=1) for row in rows])
    found = verify(name)["file"]
    assert (found["identical"], found["unchecked_columns"][-1]) == (False, "mine")

    rewrite(name, lambda rows: rows[1].update({column: nudged(rows[1][column])}))
    changed = verify(name, code=ExitCode.FAILED)
    assert changed["file"]["different_rows"] == [2]
    assert changed["problems"] == [
        f"row 2 has results that were not signed (in the column {column!r})"
    ]

    def swap(rows):
        for key in found["checked_columns"]:
            rows[0][key], rows[4][key] = rows[4][key], rows[0][key]

    shutil.copy(saved / name, name)
    rewrite(name, swap)
    swapped = verify(name, code=ExitCode.FAILED)
    assert swapped["file"]["different_rows"] == [1, 5]
    assert "rows 1, 5 have the results that were signed for another row" in swapped["problems"][0]


@pytest.mark.parametrize("form", ["npz", "safetensors"])
@pytest.mark.parametrize("job", ["embed", "classify", "generate"])
def test_the_arrays_of_a_task_are_checked_by_row(verify, job, form):
    name = f"{job}.{form}"
    assert verify(name)["file"]["rows"] == 7
    arrays = load_file(name) if form == "safetensors" else dict(np.load(name))

    def save():
        if form == "safetensors":
            return save_file(arrays, name, {"saved": "again"})
        return np.savez_compressed(name, **{k: np.asfortranarray(v) for k, v in arrays.items()})

    save()
    assert not verify(name)["file"]["identical"]
    changed = arrays.get(RESULT[job], arrays.get(f"{RESULT[job]}.utf8"))
    changed[0] = "z" if changed.dtype.kind == "U" else 33
    save()
    assert verify(name, code=ExitCode.FAILED)["file"]["different_rows"] == [1]
    arrays.update(
        {key: one[:-1] for key, one in arrays.items() if key in ("error", "error.offsets")}
    )
    save()
    assert "different numbers of rows" in verify(name, code=ExitCode.FAILED)["problems"][0]


def test_the_arrays_of_a_plain_job_are_checked_as_a_whole(verify):
    assert verify("plain.npz")["file"]["checked_columns"] == []
    np.savez("plain.npz", y=np.zeros(4))
    assert "as a whole" in verify("plain.npz", code=ExitCode.FAILED)["problems"][0]


@pytest.mark.parametrize("job", ["embeddings-batch", "completions-batch"])
def test_a_batch_output_covers_its_ids_and_responses(verify, saved, job):
    name = f"{job}.jsonl"
    rewrite(name, lambda rows: rows.__setitem__(0, dict(reversed(rows[0].items()))))
    found = verify(name)["file"]
    assert (found["rows"], found["failed_rows"], found["unchecked_columns"]) == (7, 1, [])
    rewrite(name, lambda rows: rows[0].update(custom_id="r1"))
    rewrite(name, lambda rows: rows[3]["response"]["body"]["usage"].update(total_tokens=0))
    assert verify(name, code=ExitCode.FAILED)["file"]["different_rows"] == [1, 4]
    Path(name).write_text((saved / name).read_text().replace('"body":', '"body": 1, "body":', 1))
    assert verify(name, code=ExitCode.FAILED)["file"]["different_rows"] == [1]


def by_pandas(**options):
    return lambda text, name: pd.read_csv(name).to_csv(**options).encode()


HARMLESS = {
    "LF": lambda text, _: text.replace("\r\n", "\n").encode(),
    "CRLF": lambda text, _: text.replace("\r\n", "\n").replace("\n", "\r\n").encode(),
    "BOM": lambda text, _: text.encode("utf-8-sig"),
    "UTF-16": lambda text, _: text.encode("utf-16"),
    "blank lines": lambda text, _: f"\n{text}  \n\n".encode(),
    "pandas with its index": by_pandas(),
    "semicolons and decimal commas": by_pandas(sep=";", decimal=",", quoting=csv.QUOTE_ALL),
}


@pytest.mark.parametrize("how", HARMLESS)
def test_saving_a_csv_file_again_changes_no_result(verify, how):
    for name in ("embed.csv", "classify.csv", "generate.csv", "plain.csv"):
        Path(name).write_bytes(HARMLESS[how](Path(name).read_bytes().decode("utf-8-sig"), name))
        verify(name)


def test_pandas_can_save_the_other_formats_again_or_convert_them(verify):
    for job in ("embed", "classify", "generate"):
        frame = pd.read_parquet(f"{job}.parquet")
        frame.to_parquet(f"{job}.parquet")
        frame.to_json("converted.jsonl", orient="records", lines=True, double_precision=15)
        verify(f"{job}.parquet")
        verify("converted.jsonl", "--evidence", f"{job}.parquet.evidence")


@pytest.mark.parametrize(
    ("name", "change", "said"),
    [
        ("rerank.csv", lambda rows: rows.pop(), "has 6 rows, but 7 were signed"),
        ("rerank.jsonl", lambda rows: rows.append(rows[0]), "has 8 rows, but 7 were signed"),
        ("rerank.csv", lambda rows: rows.append({}), "row 8 has neither a result nor an error"),
        ("rerank.parquet", lambda rows: rows.reverse(), "Sorting"),
        ("rerank.csv", lambda rows: [one.update(score=one["score"][:5]) for one in rows], "rounds"),
        ("rerank.csv", lambda rows: [one.pop("score") for one in rows], "lacks the signed column"),
        ("rerank.csv", lambda rows: rows[2].update(score="0.5", error=""), "row 3 has"),
        ("rerank.csv", lambda rows: rows[2].update(score="high"), "row 3 has"),
        ("rerank.jsonl", lambda rows: rows[2].update(error="other"), "row 3 has"),
        ("embed.jsonl", lambda rows: rows[0].update(embedding=[rows[0]["embedding"]]), "row 1 has"),
        ("plain.jsonl", lambda rows: rows[0].update(big=2**60), "row 1 has"),
        ("plain.csv", lambda rows: rows[1].update(unit="1.5"), "row 2 has"),
    ],
)
def test_other_edits_fail_and_are_explained(verify, name, change, said):
    rewrite(name, change)
    assert said in " ".join(verify(name, code=ExitCode.FAILED)["problems"])


@pytest.mark.parametrize(
    ("name", "old", "new", "said"),
    [
        ("rerank.csv", b"note,", b"score,", "2 columns named 'score'"),
        ("rerank.csv", b"id,", b"My results\r\nid,", "on the first line"),
        ("rerank.csv", b"\r\n00,", b"\r\n00,extra,", "line 2"),
        ("rerank.jsonl", b'"score":', b'"score":9,"score":', "repeats the key 'score'"),
        ("rerank.jsonl", b"}\n", b"\n", "line 1"),
        ("rerank.parquet", b"PAR1", b"", "Parquet"),
        ("rerank.npz", b"PK\x05\x06", b"", "damaged"),
    ],
)
def test_a_damaged_or_ambiguous_file_is_refused(verify, name, old, new, said):
    before, _, after = Path(name).read_bytes().rpartition(old)
    Path(name).write_bytes(before + new + after if "line 1" not in said else b"{\n" + before)
    assert said in " ".join(verify(name, code=ExitCode.FAILED)["problems"])


def test_the_text_says_what_is_not_covered(verify, invoke):
    rewrite("embed.csv", lambda rows: rows[0].update(text="another text"))
    result = invoke("verify", "embed.csv")
    assert result.exit_code == ExitCode.UNTRUSTED
    facts = {line[:12].strip(): line[12:] for line in result.stdout.splitlines()}
    assert "(id, text, note)" in facts["not checked"]
    assert "may have changed" in facts["not checked"]
    assert "embedding, error" in facts["checked"]
    assert facts["certified"].endswith(("volunteers", "volunteers and the publisher"))
    assert "volunteers" in facts["asked for"]
    assert ("the publisher" in facts["certified"]) == facts["asked for"].startswith("the publisher")
    assert "only the publisher's signature" in facts["on trust"]


def test_missing_or_foreign_evidence_gives_the_remedy(verify):
    Path("embed.csv").rename("renamed.csv")
    advice = verify("renamed.csv", code=ExitCode.USAGE)["error"]["advice"]
    assert all(one in advice for one in ("--evidence FILE", "--local", "job results"))
    assert "does not exist" in verify("embed.csv", code=ExitCode.USAGE)["error"]["message"]
    assert "verify embed.csv" in verify("embed.csv.evidence", code=2)["error"]["advice"]
    verify("renamed.csv", "--evidence", "embed.csv.evidence")
    for name, other in (("renamed.csv", "rerank.csv"), ("rerank.csv", "pictures.csv")):
        found = verify(name, "--evidence", f"{other}.evidence", code=ExitCode.FAILED)
        assert "evidence of another output" in found["problems"][-1]
    found = verify("renamed.csv", "--evidence", "rerank.csv", code=ExitCode.FAILED)
    assert "not valid evidence" in found["error"]["message"]


def repack(name, change):
    with zipfile.ZipFile(name) as archive:
        members = {one: archive.read(one) for one in archive.namelist()}
    change(members)
    with zipfile.ZipFile(name, "w", zipfile.ZIP_DEFLATED) as archive:
        for one, data in members.items():
            archive.writestr(one, data)


def unsigned(members):
    del members["signature.json"]
    members["report.json"] = members["report.json"].replace(b'"format": 2', b'"format": 1')


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (lambda m: m.update({"rows.bin": m["rows.bin"][::-1]}), "rows.bin is not the one"),
        (lambda m: m.update({"report.json": m["report.json"] + b" "}), "signature"),
        (unsigned, "signature"),
        (lambda m: m.update({"frames.jsonl": b""}), "certificate is invalid"),
        (lambda m: m.update({"../outside": b""}), "files of evidence"),
        (lambda m: m.update({"snapshots.jsonl": bytes(2**21)}), "unpacks to more"),
    ],
)
def test_changed_evidence_is_refused(verify, monkeypatch, change, said):
    monkeypatch.setattr(file_evidence, "_UNPACKED_MIN", 2**20)
    repack("embed.csv.evidence", change)
    assert said in json.dumps(verify("embed.csv", code=ExitCode.FAILED))


def test_the_evidence_of_a_private_job_has_no_keys_or_inputs(saved):
    with zipfile.ZipFile(saved / "classify.csv.evidence") as archive:
        report = json.loads(archive.read("report.json"))
        assert b'"key"' not in archive.read("certificates.jsonl")
    assert report["certificates_without_keys"], "the job is private"
    assert not {"unit_names", "keys_given", "course"} & set(report)
    assert list(report["job"]) == ["id"]


@pytest.mark.filterwarnings("ignore:This data folder has no record")
def test_results_are_kept_if_their_evidence_cannot_be_written(tmp_path, monkeypatch):
    data, outputs = tmp_path / "data", [bundle(y=np.zeros((1, 4), np.float32))] * 6
    # The place becomes unusable only after it was checked.
    monkeypatch.setattr("p2pfleet.evidence.folder.check_writable", lambda path: None)
    (tmp_path / "y.csv.evidence").mkdir()
    with resuming(data, store_job(data, outputs), monkeypatch) as client:
        job = client.publish(Job(doubler(), [np.zeros((1, 4), np.float32)]))
        with pytest.warns(UserWarning, match="saved without evidence"):
            job.save(tmp_path / "y.csv")
    assert len(pd.read_csv(tmp_path / "y.csv")) == 6
    assert not list(tmp_path.glob(".*"))


@pytest.mark.parametrize(
    ("name", "timed", "counted", "noun"),
    [
        ("chunks", False, 6, "row"),
        ("rerank", False, 7, "row"),
        ("embeddings-batch", False, 18, "input"),
        ("classify", True, 6, "audio window"),
    ],
)
def test_the_bound_says_rows_only_of_the_rows_of_the_file(saved, name, timed, counted, noun):
    file = check_file(saved / f"{name}.jsonl", saved / f"{name}.jsonl.evidence")
    tally = AuditTally(executed=3, covered=3, rows=RowTally(counted, 6, counted, 3, counted - 3))
    basis = basis_view(Folder(audit_ppm=500_000).manifest, tally, 6)
    times = tuple(file_evidence.SignedColumn(one, "float64", "") for one in (START, END))
    signed = msgspec.structs.replace(file.signed, columns=times) if timed else file.signed
    job = msgspec.structs.replace(file.job, basis=basis, one_signature=2)
    file = replace(file, signed=signed, job=job)
    shown = "\n".join(file_lines(file, [], None))
    assert f"3 of {counted} {noun}s re-executed" in shown
    assert f"2 {noun}s rest on" in shown
