"""Tasks on pictures: decoding, the model's own preprocessing, and limits."""

from __future__ import annotations

import io
import struct
import subprocess
import sys
import threading
import zlib
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pfleet import P2pfleetError
from p2pfleet.models import ModelSource
from p2pfleet.models.local_model import LocalModel
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.pictures import encoder as pictures
from p2pfleet.tasks.pictures.config import PictureConfig, read_picture_config
from p2pfleet.tasks.pictures.encoder import fit, flattened
from p2pfleet.tasks.pictures.reader import MAX_FILE_BYTES, load
from p2pfleet.tasks.sources import BadItem
from tests.support.jobs.task_inputs import saved
from tests.tasks.tiny import STEPS, picture_model, run, softmax, write


def sample_photo():
    """Return scikit-learn's photo without importing that package, which takes seconds."""
    path = distribution("scikit-learn").locate_file("sklearn/datasets/images/china.jpg")
    with Image.open(path) as photo:
        return Image.fromarray(np.asarray(photo))


ORANGE = (200, 100, 50)


def decode(item: object, least_side: int | None = None) -> Image.Image:
    return flattened(load(item, least_side))


@pytest.mark.parametrize(("batch", "opset"), [("batch", 17), (1, 20), (4, 11), (4, 8)])
def test_pixels_travel_as_bytes_and_the_graph_normalises_them(
    tmp_path: Path, batch: int | str, opset: int
) -> None:
    colours = np.random.default_rng(0).integers(0, 256, (19, 3), np.uint8)
    model = picture_model(tmp_path / "m", batch=batch, opset=opset)
    found = run(Classify(), model, [np.tile(colour, (20, 31, 1)) for colour in colours])
    logits = (colours / 255 - np.array(STEPS["image_mean"])) / np.array(STEPS["image_std"])
    np.testing.assert_allclose(found.rows, [softmax(row) for row in logits], atol=1e-5)
    assert {one["pictures"].dtype.name for one in found.units} == {"uint8"}
    outputs = LocalModel(found.files.model.read_bytes()).signature.outputs
    assert [one.dtype for one in outputs] == ["float32"], "integers would be compared exactly"


@pytest.mark.parametrize(
    ("item", "colour"),
    [
        (saved(Image.new("L", (4, 4), 90), "PNG"), (90, 90, 90)),
        (saved(Image.new("1", (4, 4), 1), "PNG"), (255, 255, 255)),
        (saved(Image.new("I;16", (4, 4), 90 * 257), "PNG"), (90, 90, 90)),
        (saved(Image.new("I;16B", (4, 4), 90 * 257), "TIFF"), (90, 90, 90)),
        (saved(Image.new("F", (4, 4), 0.2), "TIFF"), (51, 51, 51)),
        (saved(Image.new("RGB", (4, 4), ORANGE).quantize(), "GIF"), ORANGE),
        (saved(Image.new("P", (4, 4)), "PNG", transparency=0), (255, 255, 255)),
        (saved(Image.new("RGB", (4, 4), ORANGE).convert("CMYK"), "JPEG"), ORANGE),
        (saved(Image.new("RGBA", (4, 4), (0, 0, 255, 51)), "PNG"), (204, 204, 255)),
        (saved(Image.new("LA", (4, 4), (0, 0)), "PNG"), (255, 255, 255)),
        (np.full((4, 4, 3), 0.2), (51, 51, 51)),
        (np.full((4, 4, 1), 90), (90, 90, 90)),
    ],
    ids=range(12),
)
def test_every_mode_becomes_the_colour_that_a_viewer_shows(item: object, colour: Any) -> None:
    np.testing.assert_allclose(np.asarray(decode(item))[2, 2], colour, atol=2)


def test_exif_orientation_is_applied() -> None:
    upright = Image.fromarray(np.arange(18, dtype=np.uint8).reshape(2, 3, 3))
    exif = Image.Exif()
    exif[0x0112] = 6
    data = saved(upright.transpose(Image.Transpose.ROTATE_90), "PNG", exif=exif)
    for item in (data, Image.open(io.BytesIO(data))):
        assert np.array_equal(decode(item), upright)


def test_unreadable_pictures_are_named_and_do_not_end_the_task(tmp_path: Path) -> None:
    folder = tmp_path / "photos"
    folder.mkdir()
    good = saved(sample_photo(), "JPEG")
    files = {"a.jpg": good[:9000], "b.jpg": good, "c.png": b"", "d.jpg": b"%!PS-Adobe-3.0 EPSF"}
    for name, content in files.items():
        (folder / name).write_bytes(content)
    with (folder / "e.tif").open("wb") as sparse:
        sparse.truncate(MAX_FILE_BYTES + 1)
    found = run(Classify(), picture_model(tmp_path / "m"), folder)
    assert found.rows.pop(1).shape == (3,)
    words = ("truncated", "not a picture", "not a picture", "the limit is 268,435,456")
    assert all(word in error for word, error in zip(words, found.rows, strict=True))
    assert "4 of 5" in found.files.warnings[0]
    assert "a.jpg" in found.files.warnings[0]


@pytest.mark.parametrize("array", [np.zeros((3, 9, 9)), np.full((9, 9), 2.0), np.zeros((0, 9))])
def test_arrays_that_are_no_pictures_are_not_guessed_at(array: Any) -> None:
    with pytest.raises(BadItem):
        decode(array)


def black_png(width: int, height: int) -> bytes:
    """A valid one-bit PNG, written without holding its pixels."""
    packer, row = zlib.compressobj(1), bytes(1 + -(-width // 8))
    data = b"".join(packer.compress(row) for _ in range(height)) + packer.flush()
    header = struct.pack(">IIBBBBB", width, height, 1, 0, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(part) - 4) + part + struct.pack(">I", zlib.crc32(part))
        for part in (b"IHDR" + header, b"IDAT" + data, b"IEND")
    )


CAPPED = """
import resource, sys
from pathlib import Path
from p2pfleet.tasks.pictures.config import PictureConfig
from p2pfleet.tasks.pictures.encoder import BadItem, fit, flattened, load
used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_AS, (used + 100 * 2**20,) * 2)
for path in sys.argv[1:]:
    try:
        print(fit(flattened(load(path)), PictureConfig(256, (224, 224), 3, 1, (0,), (1,))).size)
    except BadItem as fault:
        print(fault)
"""


def test_decompression_bombs_are_refused_under_a_memory_cap(tmp_path: Path) -> None:
    paths = [tmp_path / f"{number}.png" for number in range(3)]
    for path, size in zip(paths, [(12_000, 12_000), (20_000, 20_000), (500_000, 1)], strict=True):
        path.write_bytes(black_png(*size))
    done = subprocess.run(
        [sys.executable, "-c", CAPPED, *paths], capture_output=True, text=True, check=True
    )
    large, larger, thin = done.stdout.splitlines()
    assert "120,000,000" in large
    assert "120,000,000" in larger
    assert thin == "(224, 224)"


CONVNEXT = {"feature_extractor_type": "ConvNextFeatureExtractor", "crop_pct": 0.875}
CROPPED = {"do_center_crop": True, "crop_size": {"height": 224, "width": 224}}
TIMM = {"input_size": [3, 224, 224], "crop_pct": 0.95, "mean": [0.5] * 3, "std": [0.5] * 3}


@pytest.mark.parametrize(
    ("steps", "resize", "crop"),
    [
        ({**CONVNEXT, "size": 224}, 256, (224, 224)),
        ({**CONVNEXT, "size": {"shortest_edge": 384}}, (384, 384), (384, 384)),
        ({"size": 224}, (224, 224), (224, 224)),
        ({"size": {"height": 100, "width": 200}}, (200, 100), (200, 100)),
        ({**CROPPED, "size": {"shortest_edge": 256}}, 256, (224, 224)),
        ({**CROPPED, "size": 256, "image_processor_type": "BitImageProcessor"}, 256, (224, 224)),
        (
            {**CROPPED, "size": 256, "image_processor_type": "DeiTImageProcessor"},
            (256, 256),
            (224, 224),
        ),
        ({"image_processor_type": "DeiTImageProcessor"}, (256, 256), (224, 224)),
        ({"image_processor_type": "PoolFormerImageProcessor"}, 248, (224, 224)),
        ({"image_processor_type": "BitImageProcessor", "crop_pct": 0.5}, 224, (224, 224)),
        ({"image_processor_type": "ViTImageProcessor", "crop_size": 9}, (224, 224), (224, 224)),
        (TIMM, 235, (224, 224)),
        ({"pretrained_cfg": TIMM}, 235, (224, 224)),
        ({"pretrained_cfg": {**TIMM, "crop_mode": "squash"}}, (235, 235), (224, 224)),
    ],
)
def test_sizes_follow_the_models_configuration(
    tmp_path: Path, steps: Any, resize: Any, crop: Any
) -> None:
    is_timm = "pretrained_cfg" in steps or steps is TIMM
    write(tmp_path, {"config.json" if is_timm else "preprocessor_config.json": steps})
    config = read_picture_config(ModelSource(tmp_path / "model.onnx", "m"), None, [])
    assert (config.resize, config.crop) == (resize, crop)


def test_unstated_values_are_the_processors_own_and_an_unknown_one_is_named(tmp_path: Path) -> None:
    source, assumptions = ModelSource(tmp_path / "model.onnx", "m"), []
    steps = {"image_processor": {"image_processor_type": "CLIPImageProcessor"}}
    write(tmp_path, {"processor_config.json": steps})
    config = read_picture_config(source, None, assumptions)
    assert (config.mean[0], config.resample, assumptions) == (0.48145466, 3, [])

    steps = {"image_processor": {"image_processor_type": "OddImageProcessor", "size": 8}}
    write(tmp_path, {"processor_config.json": steps})
    read_picture_config(source, None, assumptions)
    assert "OddImageProcessor" in assumptions[0]


def test_the_centre_is_what_scaling_and_then_cropping_gives() -> None:
    photo = sample_photo()
    expected = photo.resize((383, 256), Image.Resampling.BICUBIC).crop((79, 16, 303, 240))
    found = fit(photo, PictureConfig(256, (224, 224), 3, 1, (0,), (1,)))
    assert np.abs(np.asarray(found, int) - np.asarray(expected)).max() <= 1


@pytest.mark.parametrize(
    ("steps", "words"),
    [
        ({}, "does not say how"),
        ({"size": 16}, "16 x 16"),
        ({"size": 8, "do_pad": True}, "do_pad"),
        ({"size": {"shortest_edge": 8, "longest_edge": 9}, "crop_size": 8}, "longest_edge"),
        ({"size": 10**6}, "invalid value"),
        ({"size": 8, "image_processor_type": "LevitImageProcessor"}, "Levit"),
    ],
)
def test_unusable_preprocessing_is_refused(tmp_path: Path, steps: Any, words: str) -> None:
    model = write(picture_model(tmp_path / "m"), {"preprocessor_config.json": steps})
    with pytest.raises(P2pfleetError, match=words):
        run(Classify(), model, [np.zeros((9, 9))])


def test_a_large_photo_is_decoded_at_a_reduced_size_only_on_request(tmp_path: Path) -> None:
    photo = saved(sample_photo(), "JPEG")
    assert decode(photo, least_side=100).size == (160, 107)
    model = picture_model(tmp_path / "m")

    def pixels(task: Classify, item: object) -> Any:
        return run(task, model, [item]).units[0]["pictures"].astype(int)

    exact = pixels(Classify(), np.asarray(Image.open(io.BytesIO(photo))))
    assert (pixels(Classify(), photo) == exact).all()
    assert 0 < np.abs(pixels(Classify(fast_decode=True), photo) - exact).mean() < 3


@pytest.mark.parametrize(("budget", "together"), [(6 * 400, 6), (3 * 400, 3), (399, 1)])
def test_all_cores_decode_within_a_budget_of_pixels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, budget: int, together: int
) -> None:
    monkeypatch.setattr(pictures, "THREADS", 6)
    monkeypatch.setattr(pictures, "DECODING_PIXELS", budget)
    meeting, inside, counts = threading.Barrier(together, timeout=60), [], []

    def scale(image: Image.Image, config: PictureConfig) -> Image.Image:
        inside.append(None)
        counts.append(len(inside))
        meeting.wait()
        threading.Event().wait(0.02)  # a thread that ignores the budget would enter now
        inside.pop()
        return fit(image, config)

    monkeypatch.setattr(pictures, "fit", scale)
    files = [io.BytesIO(saved(Image.new("RGB", (20, 20), ORANGE), "PNG")) for _ in range(6)]
    run(Classify(), picture_model(tmp_path / "m"), [Image.open(file) for file in files])
    assert max(counts) == together
