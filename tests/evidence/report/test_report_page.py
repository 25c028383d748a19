"""A report's page: it says what its evidence gives, carries it, and keeps names in their place."""

from __future__ import annotations

import base64
import io
import json
import re
import zipfile
from html.parser import HTMLParser
from pathlib import Path

import pytest

from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError
from p2pfleet.core.model.job import Confidence
from p2pfleet.core.model.labels import Labels
from p2pfleet.evidence import file_evidence
from p2pfleet.evidence.report import build, evidence, format_1
from p2pfleet.evidence.report.build import CheckedPage, check_page, make_page
from p2pfleet.evidence.writer import CERTIFICATES, FRAMES, HASHED, REPORT, SIGNATURE
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from tests.spec.folders import (
    ALICE,
    BAD,
    BOB,
    CAROL,
    GOOD,
    MALLORY,
    Folder,
    sign,
    verified_snapshot,
)

SURE = Confidence(error_ppb=1_000_000, faulty_ppm=200_000, replicas_max=16)
HOSTILE = "</title><script>alert(1)</script>\"'>\u202e\x00&amp;"


def job() -> Folder:
    """Three settled units, one of them disputed, and one that failed."""
    made = Folder(SURE, {ALICE: 300, BOB: 300, CAROL: 120})
    made.settle(0)
    made.settle(1, (ALICE, BOB, CAROL))
    votes = made.booth.vote([ALICE, BOB], 2, GOOD)
    made.certify(2, votes, made.booth.vote([MALLORY], 2, BAD))
    made.rows[3] = ("failed", b"memory: more than 512 MiB")
    return made


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    job().write(tmp_path / "results")
    return tmp_path / "results"


@pytest.fixture
def file(folder: Path) -> Path:
    made = folder.with_name("page.html")
    made.write_text(make_page(folder, outputs=False))
    return made


class _Tags(HTMLParser):
    """The elements of a page, its text, and whether each is closed where it has to be."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: set[str] = set()
        self.links: list[str] = []
        self.said = ""
        self.feed(text)
        assert self.open == []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.links += [value or "" for name, value in attrs if name in ("href", "src")]
        assert not [name for name, _ in attrs if name.startswith("on")]
        if tag not in ("meta", "link", "br"):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)

    def handle_data(self, data: str) -> None:
        self.said += data if self.open[-1:] != ["style"] else ""


# ---- what it says --------------------------------------------------------------------------------


def test_the_page_tells_the_outcome_and_asks_nothing_of_anybody(file: Path) -> None:
    page = _Tags(file.read_text())
    for told in (
        "forged", "3 of 6", "99.9 % sure of an answer", "memory: more than 512 MiB",
        "2 votes against 1", "newcomer", "99.9333 %", "Progress since publication",
    ):  # fmt: skip
        assert told in page.said, told
    (link,) = page.links
    assert link.startswith("data:application/zip;base64,")
    assert not page.tags & {"script", "iframe", "img", "link", "form", "object"}
    assert "http" not in file.read_text().replace("http-equiv", "")
    assert "@import" not in file.read_text()


def test_names_from_strangers_stay_text(tmp_path: Path) -> None:
    made = job()
    text = made.write(tmp_path)
    calm = _Tags(make_page(tmp_path, outputs=True)).tags
    text["unit_names"] = [HOSTILE] * 6
    text["job"]["state"] = HOSTILE
    text["course"]["published_ms"] = HOSTILE
    text["job"]["energy"] = {"joules": -1}
    sign(tmp_path, text)
    page = _Tags(make_page(tmp_path, outputs=True))
    assert page.tags <= calm
    assert "<script>alert(1)</script>" in page.said
    assert "\u202e" not in page.said
    assert "Progress since" not in page.said, "a course that makes no sense is left out"


def test_what_the_manifest_says_is_escaped_as_well(tmp_path: Path) -> None:
    import msgspec

    from p2pfleet.core.wire.messages import job_id
    from tests.spec.folders import SIGNERS
    from tests.votes import Booth

    made = Folder()
    named = HOSTILE.replace("\x00", "").replace("\u202e", "")
    made.manifest = msgspec.structs.replace(
        made.manifest, name=HOSTILE, labels=Labels(named), issued_ms=2**53 - 1
    )
    made.sealed = SIGNERS["publisher"].seal(made.manifest)
    made.job = job_id(made.sealed)
    made.booth = Booth(made.manifest.network, made.job, made._seal)
    made.settle(0)
    made.write(tmp_path)
    page = _Tags(make_page(tmp_path, outputs=True))
    assert "script" not in page.tags
    assert page.said.count("<script>alert(1)</script>") == 3
    assert "ms after 1970" in page.said


def test_a_retry_names_the_job_that_it_completes(tmp_path: Path) -> None:
    told = job().write(tmp_path)
    for of, shown in (("ab" * 32, True), ("<b>", False)):
        told["retry_of"] = {"job": of, "units": [1, 2, 4, 5, 8, 9]}
        sign(tmp_path, told)
        said = _Tags(make_page(tmp_path, outputs=True)).said
        assert (f"{of}: 6 units that it left without an answer" in said) is shown


def test_a_long_table_is_folded_and_ends_somewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job().write(tmp_path)
    assert "<details open>" in make_page(tmp_path, outputs=True)
    monkeypatch.setattr("p2pfleet.evidence.report.page.OPEN_ROWS", 3)
    monkeypatch.setattr("p2pfleet.evidence.report.page.ROWS_MAX", 2)
    folded = make_page(tmp_path, outputs=True)
    assert "<details>" in folded
    assert "and 2 more, listed in the evidence" in folded


def test_results_that_do_not_hold_have_no_page(folder: Path) -> None:
    (folder / FRAMES).write_bytes(b"")
    with pytest.raises(P2pfleetError, match="fail verification"):
        make_page(folder, outputs=True)


# ---- what it proves ------------------------------------------------------------------------------


def test_the_evidence_is_a_results_folder_that_anybody_can_unpack(folder: Path, file: Path) -> None:
    (link,) = _Tags(file.read_text()).links
    archive = zipfile.ZipFile(io.BytesIO(base64.b64decode(link.partition(",")[2])))
    assert archive.namelist() == [*HASHED, REPORT, SIGNATURE]
    for name in (*HASHED, REPORT, SIGNATURE):
        assert archive.read(name) == (folder / name).read_bytes()


def test_a_page_is_verified_by_itself_and_with_the_outputs(folder: Path, file: Path) -> None:
    alone = check_page(file)
    assert (alone.text, alone.outputs, alone.verification.problems) == (True, False, ())
    assert (alone.verification.settled, alone.verification.outputs) == (3, 0)
    both = check_page(file, folder)
    assert (both.text, both.outputs, both.verification.outputs) == (True, True, 3)
    (folder / "outputs" / "000001.npz").write_bytes(b"")
    assert "000001" in check_page(file, folder).verification.problems[0]


def test_the_keys_of_a_private_job_stay_out_of_its_page(tmp_path: Path) -> None:
    lock = JobCipher(bytes(range(32)), bytes(16))
    made = Folder(lock=lock)
    ciphertext = lock.unit(0).encrypt("output", GOOD)
    made.settle(0, bundle=ciphertext)
    made.write(tmp_path / "results")
    key = json.loads((tmp_path / "results" / CERTIFICATES).read_text())["key"]
    file = tmp_path / "page.html"
    file.write_text(make_page(tmp_path / "results", outputs=True))
    _, archive = evidence.find(file.read_text())
    assert isinstance(archive, bytes)
    with file_evidence.unpacked(io.BytesIO(archive)) as unpacked:
        assert all(key not in found.read_text() for found in unpacked.iterdir())
    assert check_page(file).text is True
    both = check_page(file, tmp_path / "results")
    assert (both.text, both.verification.problems, both.verification.outputs) == (True, (), 1)


def test_votes_of_a_page_are_weighed_by_a_snapshot_of_ones_own_too(file: Path) -> None:
    less = verified_snapshot({ALICE: 20}, signer="mallory")
    assert "by your trust snapshot" in check_page(file, None, less).verification.problems[0]


def changed(file: Path, old: str, new: str) -> CheckedPage:
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new, 1))
    return check_page(file)


def test_a_page_whose_text_was_changed_is_told(file: Path) -> None:
    assert changed(file, "3 of 6", "6 of 6").text is False


@pytest.mark.parametrize("name", ["report.html", "confidence.html"])
@pytest.mark.parametrize("running", ["0.1.0", "7.0.0"])
def test_the_text_of_format_1_is_checked_by_every_version(
    name: str, running: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build, "__version__", running)
    file = tmp_path / name
    file.write_bytes((Path(__file__).parents[2] / "spec" / "format_1" / name).read_bytes())
    assert check_page(file).text is True
    assert changed(file, "units settled", "units audited").text is False


def test_format_1_wording_cannot_match_escaped_text() -> None:
    assert all(set(key) & set('<>"') for key in format_1.WORDING)


def test_other_text_of_another_version_is_not_judged(file: Path) -> None:
    assert changed(file, 'content="p2pfleet ', 'content="p2pfleet 99.').text is True
    found = changed(file, "3 of 6", "three of 6")
    assert found.text is None
    assert found.version.startswith("99.")


def test_evidence_that_was_changed_proves_nothing(folder: Path, file: Path) -> None:
    lines = (folder / CERTIFICATES).read_text().splitlines()
    (folder / CERTIFICATES).write_text("\n".join([lines[0], *lines[2:]]) + "\n")
    archive = evidence.packed(folder)
    assert archive is not None
    text = file.read_text()
    element, _ = evidence.find(text)
    file.write_text(text.replace(element, evidence.carrying(archive)))
    found = check_page(file)
    assert "not the file" in found.verification.problems[0]


def test_a_page_that_cannot_carry_its_evidence_names_the_folder(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build.evidence, "packed", lambda _: None)
    with pytest.raises(P2pfleetError, match="too large") as caught:
        make_page(folder, outputs=False)
    assert "job report --results results-" in caught.value.advice
    file = tmp_path / "page.html"
    file.write_text(make_page(folder, outputs=True))
    assert check_page(file, folder).text is True
    with pytest.raises(P2pfleetError, match="does not carry its evidence"):
        check_page(file)
    (folder / REPORT).write_bytes((folder / REPORT).read_bytes() + b" ")
    with pytest.raises(P2pfleetError, match="is not the results folder"):
        check_page(file, folder)


def test_evidence_has_a_limit(folder: Path) -> None:
    whole = evidence.packed(folder)
    assert whole is not None
    assert evidence.packed(folder, len(whole)) == whole
    assert evidence.packed(folder, len(whole) - 1) is None


# ---- hostile pages -------------------------------------------------------------------------------


def archive_of(files: dict[str, bytes], method: int = zipfile.ZIP_DEFLATED) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", method) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return buffer.getvalue()


WHOLE = dict.fromkeys((*HASHED, REPORT), b"{}\n")


@pytest.mark.parametrize(
    "archive",
    [
        b"",
        b"PK\x03\x04" + bytes(100),
        archive_of({}),
        archive_of({**WHOLE, "../../evil": b""}),
        archive_of({"../manifest.json": b"", **WHOLE}),
        archive_of(WHOLE, zipfile.ZIP_STORED),
        archive_of(WHOLE, zipfile.ZIP_LZMA),
        archive_of(WHOLE)[:-30],
        re.sub(rb"\{\}", b"!!", archive_of(WHOLE)),
    ],
)
def test_an_archive_that_is_no_evidence_is_refused(archive: bytes, tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    file.write_text(evidence.carrying(archive))
    with pytest.raises(P2pfleetError) as caught:
        check_page(file)
    assert caught.value.code in (ExitCode.USAGE, ExitCode.FAILED)


def test_an_archive_that_grows_without_end_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_evidence, "_UNPACKED_MIN", 5 * 2**20)
    bomb = archive_of({**WHOLE, FRAMES: bytes(6 * 2**20)})
    assert len(bomb) < 20_000
    with (
        pytest.raises(Malformed, match="unpacks to more"),
        file_evidence.unpacked(io.BytesIO(bomb)),
    ):
        pass


@pytest.mark.parametrize(
    "text",
    [
        "", "<html></html>", evidence.carrying(b"x") * 2, evidence.carrying(b"x")[:-30],
        evidence.carrying(b"x").replace("base64,", "base64,!"), evidence.naming("../../etc"),
        "\udcff",
    ],
)  # fmt: skip
def test_what_is_no_report_is_refused_with_a_sentence(text: str, tmp_path: Path) -> None:
    file = tmp_path / "page.html"
    file.write_bytes(text.encode(errors="surrogateescape"))
    with pytest.raises(P2pfleetError, match="not a verifiable report") as caught:
        check_page(file)
    assert caught.value.code is ExitCode.USAGE
    with pytest.raises(P2pfleetError, match="cannot be read"):
        check_page(tmp_path / "missing.html")
