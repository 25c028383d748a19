"""Pictures of more than 8 bits, and the formats of phones and cameras."""

from __future__ import annotations

import io
import struct
import subprocess
import sys
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pfleet import P2pfleetError
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.pictures import reader as picture_files
from p2pfleet.tasks.pictures.reader import load
from p2pfleet.tasks.sources import BadItem
from tests.support.jobs.task_inputs import saved
from tests.tasks.tiny import picture_model, run

OPTIONAL = ("pillow_heif", "rawpy", "imagecodecs", "tifffile")


def seen(folder: Path, source: object, **options: Any) -> tuple[list[Any], str]:
    """Return the colour that the model gets for each picture, or its error; and the warnings."""
    found = run(Classify(**options), picture_model(folder / "m"), source)
    pixels = iter(np.concatenate([unit["pictures"] for unit in found.units]))
    rows = [row if isinstance(row, str) else next(pixels)[4, 4].tolist() for row in found.rows]
    return rows, " ".join(found.files.warnings)


def grey(value: float, dtype: str = "uint16", form: str = "TIFF") -> bytes:
    return saved(Image.fromarray(np.full((8, 8), value, dtype)), form)


def colour_png(pixels: Any) -> bytes:
    """Write 16-bit colour, which Pillow cannot."""
    height, width, channels = pixels.shape
    header = struct.pack(">IIBBBBB", width, height, 16, 2 if channels == 3 else 6, 0, 0, 0)
    data = zlib.compress(b"".join(b"\0" + row.astype(">u2").tobytes() for row in pixels))
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(part) - 4) + part + struct.pack(">I", zlib.crc32(part))
        for part in (b"IHDR" + header, b"IDAT" + data, b"IEND")
    )


@pytest.mark.parametrize(
    ("white", "dtype", "form"),
    [
        (255, "uint16", "PNG"),
        (1023, "uint16", "PNG"),
        (4095, "uint16", "TIFF"),
        (16383, "uint16", "JPEG2000"),
        (4095, "int32", "TIFF"),
        (1_000_000, "int32", "TIFF"),
        (4000, "float32", "TIFF"),
        (2**-7, "float32", "TIFF"),
    ],
)
def test_a_folder_is_scaled_by_one_range_that_its_last_picture_may_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, white: float, dtype: str, form: str
) -> None:
    monkeypatch.setattr("p2pfleet.tasks.pictures.encoder.PictureEncoder.at_once", 1)
    (tmp_path / "in").mkdir()
    for number, share in enumerate([0.2] * 20 + [1]):
        (tmp_path / "in" / f"{number}.tif").write_bytes(grey(white * share, dtype, form))

    rows, warned = seen(tmp_path, tmp_path / "in")

    np.testing.assert_allclose(rows, [[51] * 3] * 20 + [[255] * 3], atol=1)
    assert f"--pixel-range 0:{white}"[:20] in warned


def test_pictures_that_fill_their_type_get_no_warning(tmp_path: Path) -> None:
    items = [grey(200 * 257), grey(0.8, "float32"), np.full((8, 8), 90), grey(77, "uint8")]

    assert seen(tmp_path, items) == ([[value] * 3 for value in (200, 204, 90, 77)], "")


@pytest.mark.parametrize("alpha", [[], [65535], [4095]])
def test_colour_keeps_its_low_bits(tmp_path: Path, alpha: list[int]) -> None:
    picture = colour_png(np.full((8, 8, 3 + len(alpha)), [4000, 1000, 200, *alpha]))

    assert seen(tmp_path, [picture])[0] == [[249, 62, 12]]


def test_the_user_chooses_the_range(tmp_path: Path) -> None:
    items = [grey(value, "float32") for value in (-500, 100, 5000, np.nan)]
    stripe = np.full((8, 8), 300, np.uint16)
    stripe[0] = 100

    rows, warned = seen(tmp_path, items, pixel_range="-100:900")

    assert ([row[0] for row in rows], warned) == ([0, 51, 255, 0], "")
    assert seen(tmp_path, [stripe, stripe * 9], pixel_range="each") == ([[255] * 3] * 2, "")
    assert ["--pixel-range" in row for row in seen(tmp_path, items)[0]] == [1, 0, 0, 1]


@pytest.mark.parametrize("given", ["12", "9:1", "0:inf", "a:b", 4095, (1, 1)])
def test_a_range_that_is_none_is_refused(given: Any) -> None:
    with pytest.raises(P2pfleetError, match="0:4095"):
        Classify(pixel_range=given)


def test_pictures_that_stay_black_are_counted(tmp_path: Path) -> None:
    decoded = Image.open(io.BytesIO(colour_png(np.full((8, 8, 3), 4000))))

    assert "very dark or black: 2" in seen(tmp_path, [grey(4000), grey(65535), decoded])[1]


def test_an_iterator_is_read_once_and_no_picture_is_clipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfleet.tasks.pictures.encoder.PictureEncoder.at_once", 1)

    rows, _ = seen(tmp_path, iter([grey(1023)] * 20 + [grey(4000)]))

    assert rows[:20] == [[255] * 3] * 20
    assert "expected 0 to 1023" in rows[20]


def test_what_cameras_save_is_not_skipped_and_names_its_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in OPTIONAL:
        monkeypatch.setitem(sys.modules, module, None)
    photo, heic = Image.new("RGB", (8, 8), "red"), b"\0\0\0\x18ftypheic\0\0\0\0mif1heic"
    files = {
        "a.HEIC": (heic, "pillow-heif"),
        "b.jpg": (heic, "pillow-heif"),
        "c.hif": (heic.replace(b"heic", b"heix"), "pillow-heif"),
        "d.jxl": (b"\xff\x0a\xfa\x7f", "imagecodecs"),
        "e.NEF": (saved(photo, "TIFF"), "rawpy"),
        "f.tif": (saved(photo, "TIFF", tiffinfo={50706: b"\1\4\0\0"}), "rawpy"),
        "g.avif": (saved(photo, "AVIF"), ""),
        "h.JPG": (saved(photo, "JPEG"), ""),
    }
    (tmp_path / "in").mkdir()
    for name, (content, _) in {**files, "h.CR3": (b"", "")}.items():
        (tmp_path / "in" / name).write_bytes(content)

    found = run(Classify(), picture_model(tmp_path / "m"), tmp_path / "in")

    assert [row["file"] for row in found.columns] == list(files)
    packages = [
        row.split("-m pip install ")[1] if isinstance(row, str) else "" for row in found.rows
    ]
    assert packages == [package for _, package in files.values()]
    assert any("h.CR3" in note for note in found.files.notes)


@pytest.mark.long
def test_the_named_packages_read_those_formats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = Path(__file__).parents[2] / ".cache" / f"pictures-{sys.version_info.minor}"
    if not target.exists():
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target"]
        subprocess.run([*install, target, *OPTIONAL], check=True)
    monkeypatch.syspath_prepend(target)
    heif, _, codecs, tifffile = map(__import__, OPTIONAL)
    orange = np.full((72, 300, 3), (200, 100, 50), np.uint8)
    deep = np.random.default_rng(0).integers(0, 4096, (40, 24, 3), np.uint16)

    def written(write: Any, *given: Any, **options: Any) -> bytes:
        write(file := io.BytesIO(), *given, **options)
        return file.getvalue()

    heic = written(heif.from_pillow(Image.fromarray(orange)).save)
    np.testing.assert_allclose(load(heic), orange, atol=3)
    ten_bits = written(heif.from_pillow(Image.new("I;16", (64, 64), 90 * 257)).save)
    np.testing.assert_allclose(load(ten_bits), 90, atol=1)
    for options in ({}, {"byteorder": ">"}, {"compression": "lzw", "predictor": True}):
        assert np.array_equal(load(written(tifffile.imwrite, deep, **options)), deep)
        planes = {"planarconfig": "separate", "photometric": "rgb", **options}
        stored = written(tifffile.imwrite, np.moveaxis(deep, 2, 0), **planes)
        assert np.array_equal(load(stored), deep)
    floats = written(tifffile.imwrite, deep / 2, photometric="rgb")
    assert np.array_equal(load(floats), deep / 2)
    tags = [(50706, "B", 4, (1, 4, 0, 0)), (33421, "H", 2, (2, 2)), (33422, "B", 4, (0, 1, 1, 2))]
    tags.append((50728, "2I", 3, (1,) * 6))  # the white balance
    mosaic = np.tile(np.array([[40_000, 9_000], [9_000, 0]], np.uint16), (32, 48))
    dng = written(tifffile.imwrite, mosaic, photometric="cfa", extratags=tags)
    red, green, blue = (developed := np.asarray(load(dng)))[16, 16]
    assert (developed.shape, red > green > blue) == ((32, 48, 3), True)
    for pixels, boxed in ((orange, False), (deep, True), (orange[:48, :64], True)):
        stored = codecs.jpegxl_encode(pixels.copy(), lossless=True, usecontainer=boxed)
        count = pixels.shape[0] * pixels.shape[1]
        monkeypatch.setattr(picture_files, "MAX_PIXELS", count)
        assert np.array_equal(load(stored), pixels)
        monkeypatch.setattr(picture_files, "MAX_PIXELS", count - 1)
        with pytest.raises(BadItem, match="the limit"):
            load(stored)
    for large in (heic, dng):
        with pytest.raises(BadItem, match="the limit"):
            load(large)
