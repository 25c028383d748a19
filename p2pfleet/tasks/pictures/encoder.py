"""Decode, scale and crop pictures. They travel as uint8, and the graph normalises them."""

import contextvars
import os
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import chain

import numpy as np
from PIL import Image

from p2pfleet.core.errors import option, usage_error
from p2pfleet.system import usable_cores
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.builder import Encoder, JobBuilder
from p2pfleet.tasks.graph import Graph, Value
from p2pfleet.tasks.medium import Medium
from p2pfleet.tasks.options import MediaOptions
from p2pfleet.tasks.pictures.config import PictureConfig, read_picture_config
from p2pfleet.tasks.pictures.pixel_range import (
    Range,
    brightest,
    fitted_white,
    parse_range,
    to_8_bits,
    usual_white,
)
from p2pfleet.tasks.pictures.reader import Admit, Pixels, load, opaque
from p2pfleet.tasks.sources import BadItem

INPUT = "pictures"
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
DEEP_WEIGHT = 3
"""A pixel of more than 8 bits takes this many times the memory while it is scaled."""
BLACK, DARK = 16, 64
"""An 8-bit picture with no higher value looks black, and a deeper one may have a wrong range."""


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

    def __init__(self, graph: Graph, job: JobBuilder, options: MediaOptions) -> None:
        self.notes: list[str] = []
        self._fast_decode, self._budget = options.fast_decode, _PixelBudget()
        self._job, self._columns = job, {"column": options.column}
        self._range = parse_range(options.pixel_range)
        self._whites: dict[str, float] = {}
        self._dark: list[str] = []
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
        config = self._config = read_picture_config(job.model, fixed, job.assumptions)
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

    def write(self, graph: Graph, medium: Medium) -> None:
        """Write the finished ``graph`` and the job's pictures."""
        self._job.write_batches(graph, self, self._job.read(self._columns, medium))

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return each item as uint8 [height, width, channels], or its fault."""
        rows = self._map(self._encode, items)
        if waiting := [item for item, row in zip(items, rows, strict=True) if isinstance(row, str)]:
            self._choose_whites({row for row in rows if isinstance(row, str)}, waiting)
            again = iter(self.encode(waiting))
            return [next(again) if isinstance(row, str) else row for row in rows]
        return [row for row in rows if not isinstance(row, str)]

    def warnings(self) -> list[str]:
        """Count the pictures that are very dark, unless the user chose the range."""
        if not self._dark:
            return []
        return [
            f"pictures that are very dark or black: {len(self._dark):,}{min(self._dark)}. If they "
            f"have more than 8 bits, set {option('pixel_range')}; in colour, that needs PNG or "
            "TIFF files."
        ]

    def _map[T](
        self, work: Callable[[object, Admit], T], items: Sequence[object]
    ) -> list[T | BadItem]:
        """Call ``work`` on all cores, within the budget of pixels."""
        # A PIL image loads lazily and not thread-safely; it, or its file, may be in the list twice.
        files = [id(getattr(item, "fp", None) or item) for item in items]
        locks = {file: threading.Lock() for file in files}
        context = contextvars.copy_context()  # it says how messages name options

        def call(item: object, file: int) -> T | BadItem:
            with locks[file], ExitStack() as held:

                def reserve(pixels: int, deep: bool) -> None:
                    held.enter_context(self._budget.reserved(pixels * (DEEP_WEIGHT if deep else 1)))

                try:
                    return context.copy().run(work, item, reserve)
                except BadItem as fault:
                    return BadItem(str(fault))  # without the traceback, which holds the pixels

        with warnings.catch_warnings(), ThreadPoolExecutor(THREADS) as pool:
            warnings.filterwarnings("ignore", module=r"PIL\.")
            return list(pool.map(call, items, files))

    def _encode(self, item: object, reserve: Admit) -> Array | str:
        """Return the model's pixels, or their type if its range must be chosen first."""
        least = REDUCED_MARGIN * int(np.max(self._config.resize)) if self._fast_decode else None
        pixels = load(item, least, reserve)
        shown: Range | float | None = self._range
        if isinstance(pixels, np.ndarray) and shown is None:
            if pixels.dtype.name not in self._whites:
                return str(pixels.dtype.name)
            shown = self._whites[pixels.dtype.name]
        row = np.atleast_3d(np.asarray(fit(flattened(pixels, self._mode, shown), self._config)))
        if isinstance(pixels, np.ndarray):  # a few hot pixels do not make it bright
            is_dark = np.count_nonzero(row >= DARK) <= row.size // 1_000 and pixels.any()
        else:
            is_dark = 0 < row.max() <= BLACK
        if is_dark and self._range is None:
            self._dark.append(f" (such as {item})" if isinstance(item, os.PathLike) else "")
        return row

    def _choose_whites(self, dtypes: set[str], items: Sequence[object]) -> None:
        """Find the brightest pixel of each type in ``items`` and the whole input, and say so."""
        highs = dict.fromkeys(sorted(dtypes), 0.0)
        for some in chain([items], self._job.reread()):
            for found in self._map(_brightest, some):
                if isinstance(found, tuple) and found[0] in highs:
                    highs[found[0]] = max(highs[found[0]], found[1])
            if all(kind == "bool" or (kind == "uint16" and highs[kind] >= 2**14) for kind in highs):
                break  # no further picture can change the range
        for dtype, high in highs.items():
            white = self._whites[dtype] = fitted_white(dtype, high)
            if high and white != usual_white(dtype, high):
                self._job.warnings.append(
                    f"the {dtype} pictures have values up to {high:.10g}, so {white:.10g} is taken "
                    f"as white in all of them. To scale other inputs alike, give "
                    f"{option('pixel_range', f'0:{white:.10g}')}; {option('pixel_range', 'each')} "
                    "stretches each picture on its own."
                )

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many pictures a unit may have."""
        return max(1, (LARGE_UNIT_PIXELS if large else UNIT_PIXELS) // self._pixels)

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Return the model's input for ``rows``."""
        return {self._input: np.stack(rows)}


def _brightest(item: object, reserve: Admit) -> tuple[str, float] | None:
    """Return the type and the highest value of a picture's pixels, unless they have 8 bits."""

    def admit(pixels: int, deep: bool) -> None:
        if not deep:
            raise BadItem("it need not be decoded")
        reserve(pixels, deep)

    pixels = load(item, None, admit)
    return (pixels.dtype.name, brightest(pixels)) if isinstance(pixels, np.ndarray) else None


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


def flattened(pixels: Pixels, mode: str = "RGB", shown: Range | float | None = None) -> Image.Image:
    """Convert to 8 bits in ``mode``, without transparency.

    ``shown`` is as for ``to_8_bits``; by default, white is what a viewer takes.
    """
    if isinstance(pixels, np.ndarray):
        shown = shown or usual_white(pixels.dtype.name, brightest(pixels))
        pixels = Image.fromarray(to_8_bits(pixels, shown))
    return opaque(pixels).convert(mode)
