"""Decode, scale and crop pictures. They travel as uint8, and the graph normalises them."""

from __future__ import annotations

import io
import os
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
from PIL import Image, ImageOps, UnidentifiedImageError

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.models import ModelSource
from p2pfleet.core.errors import usage_error
from p2pfleet.jobs.tasks.builder import Encoder
from p2pfleet.jobs.tasks.graph import Graph, Value
from p2pfleet.jobs.tasks.picture_config import PictureConfig, read_picture_config
from p2pfleet.jobs.tasks.sources import BadItem, check_item_file
from p2pfleet.system import usable_cores

INPUT = "pictures"
MAX_PIXELS = 120_000_000
MAX_FILE_BYTES = 256 * 2**20
UNIT_PIXELS = 224**2
"""One picture of the usual size: the activations of more do not stay in the processor's cache."""
LARGE_UNIT_PIXELS = 16 * 224**2
"""About two seconds and 300 MiB for ResNet-50."""
FIRST_PART_PICTURES = 128
THREADS = usable_cores()
DECODING_PIXELS = 160_000_000
"""Decoded at one time by all threads: 13 photos of 12 megapixels, in about 1.2 GiB at most."""
REDUCED_MARGIN = 2
"""A reduced decode keeps at least this many pixels for each one of a side of the scaled picture."""
# Not every format that Pillow knows: for EPS it would run Ghostscript on the file.
FORMATS = ("JPEG", "PNG", "WEBP", "AVIF", "TIFF", "GIF", "BMP", "PPM", "JPEG2000")


class _PixelBudget:
    """Limits the pixels that threads decode at the same time."""

    def __init__(self) -> None:
        self._used = 0
        self._changed = threading.Condition()

    @contextmanager
    def reserved(self, pixels: int) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: not self._used or self._used + pixels <= DECODING_PIXELS)
            self._used += pixels
        try:
            yield
        finally:
            with self._changed:
                self._used -= pixels
                self._changed.notify_all()


class PictureEncoder(Encoder):
    """Turns pictures into the input of ``graph``, and prepends their normalisation to it.

    With ``fast_decode``, large JPEG files are decoded at 1/2, 1/4 or 1/8 of their size. That moves
    results by far more than a job's tolerance, so it is never the default.
    """

    at_once = 4 * THREADS

    def __init__(
        self, graph: Graph, source: ModelSource, assumptions: list[str], fast_decode: bool = False
    ) -> None:
        self.notes: list[str] = []
        self._fast_decode, self._budget = fast_decode, _PixelBudget()
        old = graph.inputs[0]
        channels_last = old.shape[1] not in (1, 3) and old.shape[3] in (1, 3)
        axes = (1, 2, 3) if channels_last else (2, 3, 1)
        height, width, channels = (old.shape[axis] for axis in axes)
        channels = channels or 3
        if len(graph.inputs) > 1 or old.dtype.kind != "f" or channels not in (1, 3):
            raise usage_error(
                f"{graph.name} is not a model for pictures: its inputs are {graph.inputs}.",
                "Use a model with one floating-point input [batch, channels, height, width].",
            )
        fixed = (width, height) if width and height else None
        config = self._config = read_picture_config(source, fixed, assumptions)
        if fixed not in (None, config.crop) or {len(config.mean), len(config.std)} - {1, channels}:
            raise usage_error(
                f"{graph.name} takes {old}, but its configuration gives pictures of "
                f"{config.crop[0]} x {config.crop[1]} pixels with {len(config.mean)} means.",
                "Export the model for that size, or correct preprocessor_config.json.",
            )
        self._mode = "RGB" if channels == 3 else "L"
        self._pixels = config.crop[0] * config.crop[1]
        self.window = 8 * max(1, LARGE_UNIT_PIXELS // self._pixels)
        self.first_part = FIRST_PART_PICTURES * config.crop[1]
        self._input = INPUT if old.name != INPUT else f"{INPUT}_uint8"
        graph.free(self._input)
        values = graph.add("Mul", graph.cast(self._input), graph.constant(config.scale))
        values = graph.add("Sub", values, graph.constant(config.mean))
        values = graph.add("Div", values, graph.constant(config.std))
        if config.bgr and channels == 3:
            values = graph.add("Gather", values, graph.constant([2, 1, 0], np.int64), axis=3)
        if not channels_last:
            values = graph.add("Transpose", values, perm=[0, 3, 1, 2])
        shape = graph.batch, config.crop[1], config.crop[0], channels
        new = Value(self._input, np.dtype(np.uint8), shape)
        graph.feed(old, new, graph.cast(values, old.dtype))

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return each item as uint8 [height, width, channels], or its fault."""
        # A PIL image loads lazily and not thread-safely; it, or its file, may be in the list twice.
        files = [id(getattr(item, "fp", None) or item) for item in items]
        locks = {file: threading.Lock() for file in files}
        with warnings.catch_warnings(), ThreadPoolExecutor(THREADS) as pool:
            warnings.filterwarnings("ignore", module=r"PIL\.")
            return list(pool.map(self._encode, items, map(locks.__getitem__, files)))

    def _encode(self, item: object, lock: threading.Lock) -> Array | BadItem:
        least = REDUCED_MARGIN * int(np.max(self._config.resize)) if self._fast_decode else None
        with lock, ExitStack() as held:

            def reserve(pixels: int) -> None:
                held.enter_context(self._budget.reserved(pixels))

            try:
                return np.atleast_3d(
                    np.asarray(fit(decode(item, self._mode, least, reserve), self._config))
                )
            except BadItem as fault:
                return BadItem(str(fault))  # without the traceback, which holds the pixels

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many pictures a unit may have."""
        return max(1, (LARGE_UNIT_PIXELS if large else UNIT_PIXELS) // self._pixels)

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Return the model's input for ``rows``."""
        return {self._input: np.stack(rows)}


def decode(
    item: object,
    mode: str = "RGB",
    least_side: int | None = None,
    reserve: Callable[[int], None] = lambda pixels: None,
) -> Image.Image:
    """Return a path, a file's bytes, a PIL image or an array as an upright 8-bit image.

    Args:
        least_side: A JPEG file may be decoded at a reduced size, with sides of at least this.
        reserve: Called with the number of pixels, before they take memory.

    Raises:
        BadItem: It is no picture, is damaged, or exceeds a limit.
    """
    try:
        if isinstance(item, np.ndarray):
            reserve(int(np.prod(item.shape[:2])))
            return _flattened(_from_array(item), mode)
        if isinstance(item, Image.Image):
            _check_pixels(*item.size)
            reserve(item.width * item.height)
            return _flattened(ImageOps.exif_transpose(item), mode)
        if isinstance(item, str | os.PathLike):
            file: Path | io.BytesIO = Path(item)
            check_item_file(Path(item), MAX_FILE_BYTES)
        elif isinstance(item, bytes):
            file = io.BytesIO(item)
        else:
            raise BadItem(f"expected a picture, not a value of type {type(item).__name__}")
        Image.init()
        with Image.open(file, formats=[name for name in FORMATS if name in Image.OPEN]) as image:
            _check_pixels(*image.size)
            if least_side is not None:
                image.draft(None, (least_side, least_side))
            reserve(image.width * image.height)
            ImageOps.exif_transpose(image, in_place=True)
            return _flattened(image, mode)
    except BadItem:
        raise
    except Image.DecompressionBombError:
        raise BadItem(f"the picture exceeds the limit of {MAX_PIXELS:,} pixels") from None
    except UnidentifiedImageError:
        raise BadItem(f"not a picture in a supported format ({', '.join(FORMATS)})") from None
    except Exception as error:  # Pillow's decoders raise many types for damaged files
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        raise BadItem(f"the picture cannot be read: {reason:.200}") from None


def fit(image: Image.Image, config: PictureConfig) -> Image.Image:
    """Scale ``image`` and keep its centre.

    Only the centre is computed: scaled in full, a picture one pixel high would fill the memory.
    """
    if isinstance(config.resize, int):
        width, height = (int(config.resize * side / min(image.size)) for side in image.size)
    else:
        width, height = config.resize
    offset = round if config.round_crop else int
    left, top = offset((width - config.crop[0]) / 2), offset((height - config.crop[1]) / 2)
    box = (
        left * image.width / width,
        top * image.height / height,
        (left + config.crop[0]) * image.width / width,
        (top + config.crop[1]) * image.height / height,
    )
    try:
        return image.resize(config.crop, config.resample, box)
    except (ValueError, MemoryError) as error:
        raise BadItem(f"the picture cannot be scaled: {error}") from None


def _check_pixels(width: int, height: int) -> None:
    if not 0 < width * height <= MAX_PIXELS:
        raise BadItem(
            f"the picture has {width:,} x {height:,} pixels; the limit is 1 to {MAX_PIXELS:,}"
        )


def _flattened(image: Image.Image, mode: str) -> Image.Image:
    """Convert to ``mode``, with white behind transparent parts."""
    if image.mode == "F" or image.mode.startswith("I"):
        # Pillow's own conversion clips these to 255.
        image = _from_array(np.asarray(image))
    if image.has_transparency_data:
        front = image.convert("RGBA")
        image = Image.new("RGB", image.size, "white")
        image.paste(front, mask=front)
    return image.convert(mode)


def _from_array(array: Array) -> Image.Image:
    if array.ndim == 3 and array.shape[2] == 1:
        array = array[:, :, 0]
    if array.ndim != 2 and (array.ndim != 3 or array.shape[2] not in (3, 4)):
        raise BadItem(
            f"the array has the shape {list(array.shape)}; a picture is [height, width] or "
            "[height, width, 1, 3 or 4]"
        )
    _check_pixels(array.shape[1], array.shape[0])
    if array.dtype != np.uint8:
        low, high = array.min(), array.max()
        # Wider integers are what numpy and Pillow use for both 8-bit and 16-bit values.
        is_16_bit = array.dtype.name == "uint16" or high > 255
        white = 1 if array.dtype.kind in "fb" else 65535 if is_16_bit else 255
        if not 0 <= low <= high <= white:
            raise BadItem(
                f"the picture's {array.dtype.name} values run from {low:g} to {high:g}; expected "
                f"0 to {white}"
            )
        array = np.rint(array * np.float32(255 / white)).astype(np.uint8)
    return Image.fromarray(array)
