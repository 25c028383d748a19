"""Pictures and pages become the units of ``generate``, and its answers say what happened."""

from __future__ import annotations

import base64
import io
import struct
import zlib
from contextlib import closing
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image, ImageDraw, TiffImagePlugin

from p2pfleet import P2pfleetError
from p2pfleet.sandbox.inside.generation.pictures import Tile
from p2pfleet.tables.outputs.joined import write_joined
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.generate.pictures.blank import is_blank
from p2pfleet.tasks.pages import pdf
from p2pfleet.tasks.pages.documents import Picture
from p2pfleet.tasks.pages.reader import PageReader
from p2pfleet.tasks.task import prepare_task
from tests.generation.seeing import CELL, IMAGE, SIDE, pixels, write_seeing
from tests.generation.tiny_model import END, tokenizer, write_model
from tests.support.generation.prompts import (
    answer,
    batch_file,
    errors,
    inputs,
    prepare,
    responses,
    results,
    units,
)
from tests.support.jobs.pdf_files import pdf_file

A, B, C = PICTURES = [Image.fromarray(pixels(seed)) for seed in range(3)]
ONE = {"longest_side": SIDE}
"""With this a picture is one tile, and one of ``PICTURES`` stays as it is."""


@pytest.fixture(autouse=True)
def _model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_seeing(tmp_path / "tiny")
    Path("in").mkdir()
    for name, picture in zip("abc", PICTURES, strict=True):
        picture.save(f"in/{name}.png")


def tiles(prepared):
    """Return the pixels of each unit's tiles."""
    found = []
    for table, data in zip(units(prepared, "tiles"), units(prepared, "pixels"), strict=True):
        stream = io.BytesIO(bytes(data or b""))
        found.append([Tile(0, row[3:6], stream.read(row[6])).pixels() for row in table or ()])
    return found


def shows(prepared, *rows):
    wanted = [[np.atleast_3d(one).tolist() for one in row] for row in rows]
    return [[one.tolist() for one in row] for row in tiles(prepared)] == wanted


def text(prepared):
    first = [63 - 33 if one == IMAGE else one for one in units(prepared)[0]]  # "?"
    found = tokenizer().decode(first)
    return found.replace("<fake_token_around_image><global-img>????<fake_token_around_image>", "@")


def png(picture):
    picture.save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def address(picture):
    return f"data:image/png;base64,{base64.b64encode(png(picture)).decode()}"


def table(cells):
    pd.DataFrame({"n": range(len(cells)), "image": cells}).to_parquet("in/rows.parquet")
    return "in/rows.parquet"


SOURCES = {
    "paths beside a table": lambda: table(["a.png", "b.png", "c.png"]),
    "bytes": lambda: table(list(map(png, PICTURES))),
    "a data set's structs": lambda: table([{"bytes": png(one), "path": "x"} for one in PICTURES]),
    "inline data": lambda: table(list(map(address, PICTURES))),
    "base64": lambda: table([address(one).partition(",")[2] for one in PICTURES]),
    "dicts": lambda: [{"image": one} for one in PICTURES],
    "an iterator of dicts": lambda: ({"image": one} for one in PICTURES),
    "a frame of PIL images": lambda: pd.DataFrame([{"image": one} for one in PICTURES])["image"],
    "PIL images": lambda: PICTURES,
    "arrays": lambda: list(map(np.asarray, PICTURES)),
    "names": lambda: [f"in/{name}.png" for name in "abc"],
    "a folder": lambda: "in",
    "a pattern": lambda: "in/*.png",
}


@pytest.mark.parametrize("kind", SOURCES)
def test_three_pictures_with_one_prompt_are_three_units(kind):
    task = Generate(prompt="Is {image} red?")
    needed, source = task.encoder(SOURCES[kind](), None, None, None)
    prepared = prepare(source, prompt="Is {image} red?", **ONE)
    assert needed != "text encoder"
    assert shows(prepared, [A], [B], [C])
    assert text(prepared) == "user Is@red?assistant "
    assert "the first prompt is 'Is[picture]red?'" in prepared.notes


def test_a_folders_pictures_come_before_the_prompt_whatever_else_it_holds():
    Path("in/notes.txt").write_text("a text")
    prepared = prepare("in", prompt="Read.", **ONE)
    assert text(prepared) == "user @Read.assistant "
    rows = results(prepared, *[answer("x", END)] * 3)
    assert [(one["file"], one["page"]) for one in rows] == [(f"{n}.png", 1) for n in "abc"]
    assert text(prepare("in", prompt="Read {text}")) == "user Read a textassistant "


def test_two_pictures_in_a_row_and_a_schema_keep_their_places():
    schema = {"type": "boolean"}
    prepared = prepare([{"a": A, "b": B}], prompt="{a} or {b}", schema=schema, **ONE)
    assert shows(prepared, [A, B])
    assert text(prepared).endswith('"boolean"}\n\n@or@assistant ')


def test_a_large_picture_is_cut_into_tiles_and_grey_travels_as_grey():
    grey = Image.fromarray(pixels(0, 1)[..., 0]).resize((32, 32))
    (found,) = tiles(prepare([grey.convert("RGB")], prompt="Read."))
    assert [one.shape for one in found] == [(SIDE, SIDE, 1)] * 5
    assert (found[1][..., 0] == np.asarray(grey)[:SIDE, SIDE:]).all()
    ((few,),) = tiles(prepare([A], prompt="Read.", greys=4, **ONE))
    assert (few.shape[2], set(few.flat)) == (1, {0, 85, 170, 255})


def test_an_upside_down_scan_can_be_turned():
    assert shows(prepare([A.rotate(180)], prompt="Read.", rotate=180, **ONE), [A])
    assert shows(prepare([A.rotate(90)], prompt="Read.", rotate=90, **ONE), [A])


def test_ink_on_a_transparent_page_is_on_white():
    page = Image.new("RGBA", (SIDE, SIDE), (0, 0, 0, 0))
    page.putpixel((8, 8), (0, 0, 0, 255))
    ((found,),) = tiles(prepare([page], prompt="Read.", skip_blank=False, **ONE))
    assert (found[0, 0, 0], found[8, 8, 0]) == (255, 0)


def test_a_bad_cell_costs_only_its_row_and_no_address_is_fetched():
    cells = ["a.png", "gone.png", None, "http://127.0.0.1:9/a.png", "b.png"]
    prepared = prepare(table(cells), prompt="{n} {image}", **ONE)
    assert shows(prepared, [A], [B])
    _, gone, missing, remote, _ = errors(prepared)
    assert ("cannot be read" in gone, missing) == (True, "the picture is missing")
    assert "no address is ever fetched" in remote


def test_a_pixel_bomb_is_refused_from_its_header():
    def chunk(kind, data):
        return (
            struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
        )

    head = chunk(b"IHDR", struct.pack(">IIBBBBB", 60_000, 60_000, 8, 0, 0, 0, 0))
    Path("in/b.png").write_bytes(b"\x89PNG\r\n\x1a\n" + head + chunk(b"IDAT", b"x"))
    assert "limit" in errors(prepare("in", prompt="Read."))[1]


def test_a_batch_file_takes_inline_pictures_only():
    def asking(url):
        parts = [
            {"type": "text", "text": "What?"},
            {"type": "image_url", "image_url": {"url": url}},
        ]
        return {"messages": [{"role": "user", "content": parts}]}

    file = batch_file(
        {}, asking(address(A)), asking("http://127.0.0.1:9/a.png"), asking("in/a.png")
    )
    assert Generate().encoder(file, None, None, None)[0] == "either encoder"
    prepared = prepare(file, **ONE)
    assert shows(prepared, [], [A])
    assert ["no address" in (one or "") for one in errors(prepared)] == [False, False, True, True]
    looping = {"tokens": np.int32([1, 2] * 256)}
    line = responses(prepared, answer("x", END), looping)[1]
    assert line["response"]["body"]["choices"][0]["finish_reason"] == "length"


# ---- models that cannot see ----


@pytest.mark.parametrize("kind", SOURCES)
def test_a_model_that_cannot_see_describes_no_picture_in_silence(kind):
    Path("tiny/pictures.json").unlink()
    if kind in ("paths beside a table", "names"):
        prompt = "Describe {text}" if kind == "names" else "Describe {image}"
        with pytest.raises(P2pfleetError, match=r"cannot be shown any.*--no-pictures"):
            prepare(SOURCES[kind](), prompt=prompt)
        assert prepare(SOURCES[kind](), prompt=prompt, pictures=False).warnings == ()
    else:
        with pytest.raises(P2pfleetError, match="cannot be shown any"):
            prepare(SOURCES[kind](), prompt="Describe {image}")


def test_pictures_that_no_prompt_names_are_reported():
    with pytest.raises(P2pfleetError, match="no prompt for them"):
        prepare("in")
    with pytest.raises(P2pfleetError, match=r"no prompt for them.*--no-pictures"):
        prepare(table(["a.png"]), column="image")
    beside = [{"prompt": "Describe it.", "images": "a.png"}]
    assert "does not get the pictures" in prepare(beside).warnings[0]


def test_a_sentence_that_names_a_file_stays_a_text():
    rows = [{"text": "Please see the attached a.png"}, {"text": "or else have a look at b.png"}]
    assert Generate(prompt="{text}").encoder(rows, None, None, None)[0] == "text encoder"
    assert shows(prepare(rows, prompt="{text}"), [], [])


def test_a_text_model_is_not_affected():
    prepared = prepare_task(Generate(), write_model(Path("text")), ["Hello"], Path("in"))
    assert (prepared.decoding.max_tokens, units(prepared, "tiles")) == (256, [None])


@pytest.mark.parametrize(
    "cell",
    [
        ["a.png", "b.png"],
        [{"bytes": png(one), "path": None} for one in (A, B)],
        '["a.png", "b.png"]',
        "['a.png', 'b.png']",
        [address(A), address(B)],
    ],
)
def test_a_list_in_a_cell_is_several_pictures(cell):
    assert shows(prepare(table([cell]), prompt="{image} Compare.", **ONE), [A, B])


def test_a_list_of_pil_images_is_several_pictures():
    assert shows(prepare([{"images": [A, B]}], prompt="{images}", **ONE), [A, B])


@pytest.mark.parametrize(
    "cell", ["Box 1/scan 001.png", "Screenshot 2024-01-01 at 10.00 AM.png", "https://a.example/i?7"]
)
def test_what_looks_like_a_picture_and_cannot_be_loaded_fails_its_row(cell):
    found = errors(prepare(table([cell, cell, "a.png"]), prompt="{image} What is this?"))
    assert [bool(one) for one in found] == [True, True, False]
    assert cell in found[0] or "no address" in found[0]


def test_a_path_from_windows_is_found():
    Path("in/scans").mkdir()
    B.save("in/scans/x.png")
    assert shows(prepare(table(["scans\\x.png"]), prompt="{image}", **ONE), [B])


@pytest.mark.parametrize("form", ["marked", "address"])
def test_the_data_of_a_pdf_file_is_no_text(form):
    data = save_pages(Path("one.pdf"), A).read_bytes()
    cell = f"data:application/pdf;base64,{base64.b64encode(data).decode()}"
    prepared = prepare(
        table([b"\xef\xbb\xbf" + data if form == "marked" else cell]), prompt="{image}"
    )
    assert tiles(prepared)[0]


@pytest.mark.parametrize(("ink", "ground"), [("white", 0), ("black", 255)])
def test_ink_on_transparency_gets_a_ground_on_which_it_shows(ink, ground):
    picture = Image.new("RGBA", (SIDE, SIDE))
    picture.paste(ink, (4, 4, 8, 8))
    ((tile,),) = tiles(prepare([picture], prompt="Read.", **ONE))
    assert (tile[0, 0, 0], tile[5, 5, 0]) == (ground, 255 - ground)


@pytest.mark.parametrize("page", [1, 2])
def test_a_deep_scan_whose_zero_is_white_is_no_negative(page):
    grey = np.asarray(A.convert("L"))
    save_pages("in.tif", *[Image.fromarray(~(grey.astype("u2") * 257))] * 2)
    black, white = (struct.pack("<HHIH", 262, 3, 1, value) for value in (1, 0))
    Path("in.tif").write_bytes(Path("in.tif").read_bytes().replace(black, white))
    assert shows(prepare([Path("in.tif")], prompt="Read.", pages=page, **ONE), [grey])


@pytest.mark.parametrize(("orientation", "size"), [(1, (40, 20)), (6, (20, 40)), (8, (20, 40))])
def test_a_fax_has_square_pixels_in_each_orientation(orientation, size):
    Image.new("L", (40, 10)).save("fax.tif", dpi=(200, 100), tiffinfo={274: orientation})
    with closing(PageReader()) as reader:
        assert reader.pixels(Picture(Path("fax.tif"), 1), 99).size == size


# ---- pages ----


def test_each_page_of_a_tiff_file_is_sought_once(monkeypatch):
    file, sought = save_pages(Path("book.tif"), *[A] * 30), []
    seek = TiffImagePlugin.TiffImageFile.seek
    with closing(PageReader()) as reader:
        every = list(reader.pages(file))
        monkeypatch.setattr(
            TiffImagePlugin.TiffImageFile, "seek", lambda *given: sought.append(1) or seek(*given)
        )
        for page in every:
            reader.pixels(page, 99)
    assert len(sought) < 40


@pytest.mark.parametrize(
    ("written", "is_short"),
    [("<text>The mill</text>", True), ("<text>The mill was</text><text>sold</text>", False)],
)
def test_a_reading_comes_without_tags_and_is_marked_if_it_is_short(written, is_short):
    file = pdf_file("one.pdf", "BT/F 12 Tf 10 50 Td(The mill was sold in May)Tj ET")
    prepared = prepare([file], prompt="Transcribe this page.")
    (row,) = results(prepared, answer(written, END))
    assert row["answer_text"] == ("The mill" if is_short else "The mill was sold")
    assert (row["answer"], row["short_reading"]) == (written, is_short)
    assert ("short_reading" in warnings_of(prepared, answer(written, END))) == is_short
    assert (
        "short_reading"
        not in results(prepare([file], prompt="Which month?"), answer("May", END))[0]
    )


def save_pages(path, *pictures):
    first, *others = (one.copy() for one in pictures)  # saving leaves settings in them
    first.save(path, save_all=True, append_images=others)
    return path


def pages(prepared):
    rows = results(prepared, *[answer("x", END)] * prepared.units)
    return [(one["file"], one["page"], one["error"] is None) for one in rows]


@pytest.mark.parametrize("suffix", ["tif", "pdf"])
def test_each_page_is_a_row(suffix):
    name = save_pages(f"in/book.{suffix}", A, B, C, A.rotate(90), A)
    prepared = prepare([Path(name)], prompt="Read.", **ONE)
    assert pages(prepared) == [(name, page, True) for page in range(1, 6)]
    assert suffix == "pdf" or shows(prepared, [A], [B], [C], [A.rotate(90)], [A])
    first = prepare_task(Generate(prompt="Read."), "tiny", [Path(name)], Path("in"), limit=2)
    assert first.count == 2


def test_a_document_in_a_table_repeats_its_row_for_each_page():
    save_pages("in/book.tif", A, B)
    prepared = prepare(table(["book.tif", "c.png"]), prompt="{n} {image}", **ONE)
    assert shows(prepared, [A], [B], [C])
    rows = results(prepared, *[answer("x", END)] * 3)
    assert [(one["n"], one["page"]) for one in rows] == [(0, 1), (0, 2), (1, None)]
    two = prepare([{"a": "in/book.tif", "b": "in/book.tif"}, {"a": A, "b": B}], prompt="{a}{b}")
    assert "several pages" in errors(two)[0]


@pytest.mark.parametrize("suffix", ["tif", "pdf"])
def test_half_a_file_costs_only_its_own_rows(suffix):
    half = save_pages(Path(f"in/b.{suffix}"), A, B, C)
    half.write_bytes(half.read_bytes()[: half.stat().st_size // 2])
    found = pages(prepare("in", prompt="Read."))
    assert [one for one in found if one[0] != half.name] == [(f"{n}.png", 1, True) for n in "abc"]
    assert (half.name, False) in [(name, is_right) for name, _, is_right in found]


def test_a_page_whose_scan_is_damaged_does_not_pass_for_blank():
    file = save_pages(Path("in/b.pdf"), B)
    data = file.read_bytes()
    start = data.index(b"\xff\xd8\xff")
    file.write_bytes(data[:start] + bytes(400) + data[start + 400 :])
    save_pages("in/white.pdf", Image.new("L", (50, 70), 255))
    found = errors(prepare("in", prompt="Read."))
    assert ("is damaged" in found[1], found[-1]) == (True, None)


def test_a_tables_own_column_of_pages_keeps_its_name():
    save_pages("in/book.tif", A, B)
    prepared = prepare([{"page": 7, "image": "in/book.tif"}], prompt="{image}{page}", **ONE)
    rows = results(prepared, *[answer("x", END)] * 2)
    assert [(one["page"], one["file_page"]) for one in rows] == [(7, 1), (7, 2)]
    assert text(prepared) == "user @7assistant "


def test_the_values_of_a_filled_form_are_visible():
    field = (
        "<</Type/Annot/Subtype/Widget/FT/Tx/T(a)/V(Filled)/Rect[10 10 190 90]/DA(/F 40 Tf 0 g)>>"
    )
    form = "/AcroForm<</Fields[5 0 R]/NeedAppearances true>>"
    file = pdf_file("form.pdf", "", page="/Annots[5 0 R]", catalog=form, more=[field])
    reader = pdf.PdfReader()
    try:
        assert np.asarray(reader.render(file, 1, 200)).min() < 50
    finally:
        reader.close()


def test_a_page_of_200_inches_is_scaled_to_a_size():
    file = pdf_file("huge.pdf", "1 0 0 rg 0 0 7200 7200 re f", (14_400, 7_200))
    ((tile,),) = tiles(prepare([file], prompt="Read.", **ONE))
    assert (tile[8, 2].tolist(), tile[8, 13].tolist()) == ([255, 0, 0], [255] * 3)


def test_a_reader_that_hangs_or_dies_is_started_again(monkeypatch):
    file, reader = pdf_file("one.pdf", ""), pdf.PdfReader()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(pdf, "PAGE_S", 0)
            with pytest.raises(pdf.BadItem, match="crashes its reader"):
                reader.count(file)
        assert reader.count(file) == 1
    finally:
        reader.close()


# ---- invented text ----


def paper(colour="white", grain=0, ink=None):
    page = Image.new("RGB", (1654, 2339), colour)
    if ink:
        ImageDraw.Draw(page).text((800, 1100), "7", ink, font_size=30)
    noise = np.random.default_rng(0).normal(0, grain, (2339, 1654, 1))
    return Image.fromarray((np.asarray(page) + noise).clip(0, 255).astype(np.uint8))


@pytest.mark.parametrize(
    ("how", "blank"),
    [
        ({}, True),
        ({"colour": "black"}, True),
        ({"colour": (232, 220, 192), "grain": 5}, True),
        ({"ink": (240, 240, 240)}, False),
        ({"colour": (232, 220, 192), "grain": 5, "ink": (200, 190, 165)}, False),
        ({"colour": "red"}, False),
    ],
)
def test_paper_is_blank_unless_it_has_the_faintest_mark(how, blank):
    assert is_blank(paper(**how)) == blank


def warnings_of(prepared, *answers):
    job, out = inputs(prepared.units, prepared.rows), Path("out.jsonl")
    write_joined(out, "jsonl", list(enumerate(answers)), False, job)
    return " ".join(job.warnings)


def test_a_white_page_is_marked_and_not_shown():
    white = [Image.new("L", (50, 70), shade) for shade in (255, 250)]
    prepared, said = prepare([*white, A], prompt="Read.", **ONE), [answer("x", END)] * 3
    assert shows(prepared, [], [], [A])
    assert units(prepared, "max_tokens")[:2] == [1, 1]
    found = [
        (one["answer"], one["finish_reason"], one["error"]) for one in results(prepared, *said)
    ]
    assert found == [("", "blank", None), ("", "blank", None), ("x", "stop", None)]
    assert "in 2 of 3 answers, the picture is blank" in warnings_of(prepared, *said)
    for option in ({"skip_blank": False}, {"choices": ["blank", "map"]}):
        assert all(tiles(prepare(white, prompt="Read.", **option)))


def test_blank_pages_do_not_make_the_written_ones_count_as_long():
    white = Image.new("L", (50, 70), 255)
    write_seeing(Path("tiny"), context=8192)
    for pages in ([white, white, A], [white]):
        assert "need more memory" not in " ".join(prepare(pages, prompt="Read.", **ONE).notes)


def test_a_loop_is_marked_and_kept_once_and_a_cut_answer_is_counted():
    prepared = prepare([A, B], prompt="Read.")
    said = answer("Two words" + "; again" * 80), answer("and so on")
    rows = [(one["answer"], one["finish_reason"]) for one in results(prepared, *said)]
    assert rows == [("Two words; again", "loop"), ("and so on", "length")]
    warned = warnings_of(prepared, *said)
    assert "in 1 of 2 answers, the model fell into a loop" in warned
    assert "in 1 of 2 answers, the token limit cut" in warned


def test_the_tags_between_a_tables_cells_stay():
    one, two = (tokenizer().encode(cell).ids for cell in ("1,204", "22.5"))
    said = {"tokens": np.int32([*one, CELL, *two, END])}
    assert results(prepare([A], prompt="Read."), said)[0]["answer"] == "1,204<cell>22.5"
    assert results(prepare(["Hello"]), said)[0]["answer"] == "1,20422.5"


def test_the_default_limit_fits_a_full_page():
    write_seeing(Path("tiny"), context=8192)
    assert units(prepare([A], prompt="Read."), "max_tokens") == [4096]
