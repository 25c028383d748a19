"""The pages of PDF files as rows of the tasks, and what their reader must not leave out."""

from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pfleet import P2pfleetError
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.pages import pdf
from p2pfleet.tasks.pages.documents import Picture
from p2pfleet.tasks.pages.reader import PageReader
from p2pfleet.tasks.rerank import Rerank
from p2pfleet.tasks.sources import BadItem
from tests.generation.tiny_model import tokenizer, write_model
from tests.support.generation.prompts import prepare, units
from tests.support.jobs.pdf_files import HELVETICA, book, line, merged, pdf_file, stream
from tests.support.jobs.task_inputs import close
from tests.tasks.tiny import pair_model, picture_model, run, text_model

PAGES = ["red cat", "blue dog", "cat cat dog"]


@pytest.fixture(autouse=True)
def papers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("papers").mkdir()
    book("papers/a.pdf", *PAGES)
    book("papers/b.PDF", "dog", "")


@pytest.fixture
def model(tmp_path):
    return text_model(tmp_path / "m")


@pytest.fixture
def reader():
    with closing(PageReader()) as found:
        yield found


def places(found):
    return [(Path(one["file"]).name, one["page"]) for one in found.columns]


@pytest.mark.parametrize("task", [Embed, Classify])
def test_each_page_gives_the_result_of_its_text(tmp_path, task):
    model = text_model(tmp_path / "m", pooled="logits" if task is Classify else "")
    found = run(task(), model, "papers")
    assert places(found) == [("a.pdf", 1), ("a.pdf", 2), ("a.pdf", 3), ("b.PDF", 1), ("b.PDF", 2)]
    close(found.rows[:4], run(task(), model, [*PAGES, "dog"]).rows)
    assert "no text; read it with generate" in found.rows[4]


def test_the_pages_of_files_are_passages_for_one_query(tmp_path):
    model = pair_model(tmp_path / "p", ["LABEL_0"])
    found = run(Rerank(query="red dog"), model, "papers/a.pdf")
    close(found.rows, run(Rerank(), model, [("red dog", one) for one in PAGES]).rows)
    with pytest.raises(P2pfleetError, match="the query's text as --query"):
        run(Rerank(), model, "papers")


def test_a_prompt_with_text_reads_pages_with_a_model_that_cannot_see():
    write_model(Path("tiny"))
    prepared = prepare("papers", prompt="Sum up: {text}", pages="2-", raw=True)
    assert list(map(tokenizer().decode, units(prepared))) == [f"Sum up: {one}" for one in PAGES[1:]]
    with pytest.raises(P2pfleetError, match=r"put \{text\} into the prompt"):
        prepare("papers", prompt="Sum up.")


@pytest.mark.parametrize(("pages", "wanted"), [(2, [2]), ("2-3", [2, 3]), ("3-, 1", [1, 3])])
def test_pages_are_selected_for_texts_and_for_pictures(model, tmp_path, pages, wanted):
    for one in (model, picture_model(tmp_path / "p")):
        found = run(
            Embed(pages=pages) if one is model else Classify(pages=pages), one, "papers/a.pdf"
        )
        assert places(found) == [("a.pdf", page) for page in wanted]
        assert not found.files.failed


@pytest.mark.parametrize(
    ("source", "pages", "words"),
    [
        ("papers", "0", "from 1"),
        ("papers", "3-2", "from 1"),
        ("papers", "9-", "no file has the pages"),
        (["red"], "1", "does not apply"),
    ],
)
def test_pages_that_cannot_be_meant_are_refused(model, source, pages, words):
    with pytest.raises(P2pfleetError, match=words):
        run(Embed(pages=pages), model, source)


@pytest.mark.parametrize("overlap", [0, 2])
def test_chunks_cover_a_page_and_overlap_as_asked(model, overlap):
    words = [f"w{number}" for number in range(21)]
    task = Embed(chunk=True, chunk_overlap=overlap, max_tokens=8)
    found = run(task, model, book("long.pdf", "red", " ".join(words)))
    chunks = [one["chunk"].split() for one in found.columns if one["page"] == 2]
    assert chunks == [words[at : at + 6] for at in range(0, 21 - overlap, 6 - overlap)]


def test_a_folder_of_tables_stays_one_beside_its_documentation(model):
    for name in "xy":
        Path(f"papers/{name}.csv").write_text("id,text\n1,red cat\n2,blue dog\n")
    assert run(Embed(), model, "papers").files.count == 4
    Path("papers/y.csv").unlink()
    assert run(Embed(), model, "papers").files.count == 5


def test_a_text_beside_pdf_files_is_one_more_file_of_one_page(model):
    Path("papers/a.txt").write_text("red")
    first, second = (places(run(Embed(pages=one), model, "papers")) for one in (1, 2))
    assert first == [("a.pdf", 1), ("a.txt", 1), ("b.PDF", 1)]
    assert second == [("a.pdf", 2), ("b.PDF", 2)]


def test_the_source_code_of_a_pdf_file_is_never_a_text(model):
    file = pdf_file("one.pdf", line("red"))
    assert "PDF" in run(Embed(), model, iter([file, "red"])).rows[0]


# ---- what PDFium leaves out ----

SCAN = "q 200 0 0 100 0 0 cm/I Do Q "
IMAGE = "/Subtype/Image/Width 2/Height 2/ColorSpace/DeviceGray/BitsPerComponent 8"


def test_the_names_that_glob_gives_are_not_taken_for_the_texts(model):
    with pytest.raises(P2pfleetError, match=r"Give pathlib\.Path objects"):
        run(Embed(), model, ["papers/a.pdf", "papers/b.PDF"])
    assert len(run(Embed(), model, ["no such.pdf"]).rows) == 1


def test_a_scan_with_a_stamp_has_no_usable_text(reader):
    how = {"more": [stream("abcd", IMAGE)], "pictures": "/I 5 0 R"}
    with pytest.raises(BadItem, match=r"is a picture.*generate"):
        reader.text(Picture(pdf_file("a.pdf", SCAN + line("County archive"), **how), 1))
    logo = pdf_file("b.pdf", "q 20 0 0 20 0 0 cm/I Do Q " + line("County archive"), **how)
    assert reader.text(Picture(logo, 1)) == "County archive"


def test_a_damaged_scan_under_a_stamp_is_an_error(reader):
    how = {"more": [stream("abcd", f"{IMAGE}/Filter/JPXDecode")], "pictures": "/I 5 0 R"}
    with pytest.raises(BadItem, match="damaged"):
        reader.pixels(Picture(pdf_file("a.pdf", SCAN + line("County archive"), **how), 1), 200)


def test_a_merged_form_keeps_its_values_in_pixels_and_in_text(reader):
    entries = f"/Subtype/Form/BBox[0 0 200 100]/Resources<</Font<<{HELVETICA}>>>>"
    look = stream(line("Anna Berg"), entries)
    field = "<</Subtype/Widget/FT/Tx/T(a)/V(Anna Berg)/Rect[0 0 200 100]/F 4/AP<</N 6 0 R>>>>"
    how = {"page": "/Annots[5 0 R]", "catalog": "/AcroForm<</Fields[5 0 R]>>"}
    page = Picture(merged("merged.pdf", pdf_file("form.pdf", "", more=[field, look], **how)), 1)
    assert np.asarray(reader.pixels(page, 400)).min() < 50
    assert reader.text(page) == "Anna Berg"


def test_ticks_choices_and_typed_words_are_part_of_the_text(reader):
    box = "<</Subtype/Widget/FT/Btn/T({})/V/{}/AS/{}/Rect[0 0 9 9]/F 4/AP<</N<</Yes 9 0 R>>>>>>"
    more = [
        box.format("married", "Yes", "Yes"), box.format("smoker", "Off", "Off"),
        "<</Subtype/Widget/FT/Ch/T(fruit)/V(Pear)/Opt[(Fig)(Pear)]/Rect[20 0 90 40]/F 4>>",
        "<</Subtype/FreeText/Contents(Typed answer)/Rect[100 0 190 40]>>",
        stream("0 0 9 9 re f", "/Subtype/Form/BBox[0 0 9 9]"),
    ]  # fmt: skip
    how = {"page": "/Annots[5 0 R 6 0 R 7 0 R 8 0 R]", "catalog": "/AcroForm<</Fields[5 0 R]>>"}
    text = reader.text(Picture(pdf_file("form.pdf", line("Form"), more=more, **how), 1))
    assert text.splitlines()[-3:] == ["married: Yes", "fruit: Pear", "Typed answer"]
    assert "smoker" not in text


def test_a_hyphen_at_the_end_of_a_line_stays_unless_it_splits_a_word(reader):
    content = "BT/F 12 Tf 14 TL 10 80 Td(Mrs Smith-)Tj(Jones is care-)'(ful)' ET"
    assert reader.text(Picture(pdf_file("a.pdf", content), 1)) == "Mrs Smith-Jones is careful"


def test_letters_whose_font_is_not_embedded_are_drawn_or_an_error(reader):
    """The first needs a Chinese font on this machine."""
    font = "<</Type/Font/Subtype/Type0/BaseFont/Song/Encoding/UniGB-UCS2-H/DescendantFonts[6 0 R]>>"
    glyphs = "<</Subtype/CIDFontType0/BaseFont/Song/CIDSystemInfo<</Ordering(GB1)>>>>"
    content = "BT/C 30 Tf 10 40 Td<6cb36d41>Tj ET"
    page = Picture(pdf_file("a.pdf", content, fonts="/C 5 0 R", more=[font, glyphs]), 1)
    assert reader.text(page) == "河流"
    try:
        outcome = "drawn" * int(np.asarray(reader.pixels(page, 200)).min() < 50)
    except BadItem as fault:
        outcome = str(fault)
    assert outcome == "drawn" or "has its font Song" in outcome


def test_text_whose_font_has_no_mapping_is_an_error(reader):
    font = "<</Type/Font/Subtype/Type0/BaseFont/X/Encoding/Identity-H/DescendantFonts[6 0 R]>>"
    glyphs = "<</Type/Font/Subtype/CIDFontType2/BaseFont/X/CIDToGIDMap/Identity>>"
    content = "BT/C 12 Tf 10 50 Td<003700480056>Tj ET"
    with pytest.raises(BadItem, match="do not say which letters"):
        reader.text(Picture(pdf_file("a.pdf", content, fonts="/C 5 0 R", more=[font, glyphs]), 1))


ATTACHED = "/Names<</EmbeddedFiles<</Names[(a)<</Type/Filespec/F(a)/EF<</F 5 0 R>>>>]>>>>"


@pytest.mark.parametrize(
    ("catalog", "fault"),
    [
        ("/NeedsRendering true/AcroForm<</Fields[]/XFA 5 0 R>>", "XFA form"),
        (f"/Collection<</Type/Collection>>{ATTACHED}", "portfolio"),
        (ATTACHED, ""),
        ("/AcroForm<</Fields[]/XFA 5 0 R>>", ""),
    ],
)
def test_a_placeholder_page_does_not_stand_for_its_document(reader, catalog, fault):
    (page,) = reader.pages(pdf_file("a.pdf", line("Hello"), catalog=catalog, more=[stream("<a/>")]))
    assert fault in str(page) if fault else reader.text(page) == "Hello"


@pytest.mark.parametrize("suffix", ["pdf", "tif"])
def test_a_file_that_is_saved_again_gives_no_false_page(reader, suffix):
    def save(side):
        blank = Image.new("L", (side, side))
        blank.save(file, save_all=True, append_images=[blank.copy()])

    file = Path(f"book.{suffix}")
    save(20)
    first, second = reader.pages(file)
    reader.pixels(first, 20)
    save(300)
    with pytest.raises(BadItem, match="modified"):
        reader.pixels(second, 20)


def test_a_reader_that_has_grown_is_replaced(monkeypatch):
    file, children = Path("papers/a.pdf"), set()
    with closing(pdf.PdfReader()) as reader:
        for kept in (pdf.KEPT_BYTES, 0):
            monkeypatch.setattr(pdf, "KEPT_BYTES", kept)
            assert [reader.text(file, page) for page in (1, 2, 3)] == PAGES
            children.add(reader._child is None)
    assert children == {False, True}
