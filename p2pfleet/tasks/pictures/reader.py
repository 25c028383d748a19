"""Load a picture upright and with all its bits, through Pillow or an optional package."""

import io
import os
import re
import sys
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageOps, UnidentifiedImageError

from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.medium import RAW_SUFFIXES
from p2pfleet.tasks.pictures.pixel_range import brightest, usual_white
from p2pfleet.tasks.sources import BadItem, item_file

MAX_PIXELS = 120_000_000
MAX_FILE_BYTES = 256 * 2**20
_INK_SHARE, _NEARLY_WHITE = 0.5, 224
"""What covers more of a picture than this share is paper, and not ink."""
# Not every format that Pillow knows: for EPS it would run Ghostscript on the file.
FORMATS = ("JPEG", "PNG", "WEBP", "AVIF", "TIFF", "GIF", "BMP", "PPM", "JPEG2000")

Pixels = Image.Image | Array
"""An image of 8 bits, or an array [height, width] or [height, width, 3 or 4] of another type."""
Admit = Callable[[int, bool], None]
"""Hears a picture's number of pixels before they take memory, and whether it may exceed 8 bits."""
_File = Path | bytes

_RAW = re.compile(rb"....ftypcrx |FUJIFILM|IIR[OS]|MMOR|IIU\x00|II\*\x00....CR", re.DOTALL)
_AVIF = re.compile(rb"....ftyp(?:....)*avi[fs]", re.DOTALL)
_HEIF = re.compile(rb"....ftyp(?:he[iv][cxms]|m[is]f1)", re.DOTALL)
_JPEG_XL = re.compile(rb"\xff\x0a|\x00\x00\x00\x0cJXL ")
_TIFF = re.compile(rb"II[*+]\x00|MM\x00[*+]")
_COLOUR_16 = re.compile(r"(RGB[AX]?;16)([BLN])")
_PHOTOMETRIC = 262
_BITS, _PLANAR, _SUB_IMAGES, _SUBFILE_TYPE, _DNG_VERSION = 258, 284, 330, 254, 50706


def load(
    item: object, least_side: int | None = None, admit: Admit = lambda pixels, deep: None
) -> Pixels:
    """Load a path, a file's bytes, a PIL image or an array.

    With ``least_side``, a JPEG file may be decoded at a reduced size, with sides of at least this.

    Raises:
        BadItem: It is no picture, is damaged, exceeds a limit, or needs a missing package.
    """

    def check(width: int, height: int, deep: bool) -> None:
        _check_pixels(width, height)
        admit(width * height, deep)

    try:
        if isinstance(item, np.ndarray):
            _check_shape(item.shape)
            check(item.shape[1], item.shape[0], item.dtype != np.uint8)
            return _from_array(item)
        if isinstance(item, Image.Image):
            check(*item.size, _is_deep(item))
            return _from_image(ImageOps.exif_transpose(item), getattr(item, "tag_v2", {}))
        if isinstance(item, str | os.PathLike):
            with item_file(Path(item), MAX_FILE_BYTES):
                return _from_file(Path(item), least_side, check)
        if isinstance(item, bytes):
            return _from_file(item, least_side, check)
        raise BadItem(f"expected a picture, not a value of type {type(item).__name__}")
    except BadItem:
        raise
    except Image.DecompressionBombError:
        raise BadItem(f"the picture exceeds the limit of {MAX_PIXELS:,} pixels") from None
    except Exception as error:  # decoders raise many types for damaged files
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        raise BadItem(f"the picture cannot be read: {reason.strip():.200}") from None


_Check = Callable[[int, int, bool], None]


def _check_pixels(width: int, height: int) -> None:
    if not 0 < width * height <= MAX_PIXELS:
        raise BadItem(
            f"the picture has {width:,} x {height:,} pixels; the limit is 1 to {MAX_PIXELS:,}"
        )


def _check_shape(shape: tuple[int, ...]) -> None:
    if len(shape) < 2 or shape[2:] not in ((), (1,), (3,), (4,)):
        raise BadItem(
            f"the array has the shape {list(shape)}; a picture is [height, width] or "
            "[height, width, 1, 3 or 4]"
        )


def _is_deep(image: Image.Image) -> bool:
    return image.mode == "F" or image.mode.startswith("I")


def _from_image(image: Image.Image, tags: Any) -> Pixels:
    """Up to 8 bits, Pillow itself inverts a TIFF file whose zero is white."""
    if not _is_deep(image):
        return image
    return _inverted(np.asarray(image)) if tags.get(_PHOTOMETRIC) == 0 else np.asarray(image)


def _inverted(grey: Array) -> Array:
    white = np.array(usual_white(grey.dtype.name, brightest(grey)), grey.dtype)
    return np.asarray(white - grey, grey.dtype)


def _from_array(array: Array) -> Pixels:
    if array.shape[2:] == (1,):
        array = array[:, :, 0]
    return Image.fromarray(array) if array.dtype == np.uint8 else array


def opaque(picture: Image.Image) -> Image.Image:
    """Put white behind the transparent parts, or black if what shows would vanish on white."""
    if not picture.has_transparency_data:
        return picture
    front = picture.convert("RGBA")
    alpha = front.getchannel("A")
    shown = front.convert("L").histogram(alpha)
    is_ink = _INK_SHARE * front.width * front.height > sum(shown)
    is_light = is_ink and sum(shown[_NEARLY_WHITE:]) > sum(shown[:_NEARLY_WHITE])
    found = Image.new("RGB", front.size, "black" if is_light else "white")
    found.paste(front, mask=alpha)
    return found


def _stream(file: _File) -> io.BufferedIOBase:
    return io.BytesIO(file) if isinstance(file, bytes) else file.open("rb")


def _open(file: _File) -> Any:
    Image.init()
    source = io.BytesIO(file) if isinstance(file, bytes) else file
    image = Image.open(source, formats=[name for name in FORMATS if name in Image.OPEN])
    # Pillow maps an uncompressed file by its name. Saving it would then change the pixels or crash.
    image.filename = ""
    return image


def _from_file(file: _File, least_side: int | None, check: _Check) -> Pixels:
    with _stream(file) as stream:
        start = stream.read(48)
    # Many raw files are TIFF files, of which Pillow would read the thumbnail.
    if _RAW.match(start) or (isinstance(file, Path) and file.suffix.lower() in RAW_SUFFIXES):
        return _raw(file, check)
    try:
        image = _open(file)
    except UnidentifiedImageError:
        if _AVIF.match(start) and "AVIF" not in Image.OPEN:
            raise _needs("AVIF", "--upgrade pillow") from None
        for magic, read in ((_HEIF, _heif), (_JPEG_XL, _jpeg_xl), (_TIFF, _tiff)):
            if magic.match(start):
                return read(file, check)
        raise BadItem(f"not a picture in a supported format ({', '.join(FORMATS)})") from None
    with image:
        _check_pixels(*image.size)
        tags = getattr(image, "tag_v2", {})
        if _DNG_VERSION in tags or (tags.get(_SUBFILE_TYPE) == 1 and _SUB_IMAGES in tags):
            return _raw(file, check)
        # Of 16-bit colour planes, Pillow reads only the high bytes, and only if compressed.
        planes = tags.get(_PLANAR) == 2 and tags.get(_BITS, ())[:3] == (16, 16, 16)
        if planes and (image.tile[0][0] == "raw" or all(map(find_spec, _TIFF_PACKAGES))):
            return _tiff(file, check)
        if least_side is not None:
            image.draft(None, (least_side, least_side))
        low_tiles = [] if planes else list(filter(None, map(_low_bytes, image.tile)))
        check(image.width, image.height, bool(low_tiles) or _is_deep(image))
        ImageOps.exif_transpose(image, in_place=True)
        if not low_tiles:
            image.load()
            return _from_image(image, tags)
        with _open(file) as low:
            low.tile = low_tiles
            ImageOps.exif_transpose(low, in_place=True)
            return np.asarray(np.asarray(image).astype(np.uint16) << 8 | np.asarray(low))


def _low_bytes(tile: Any) -> Any:
    """Return a tile of 16-bit colour with the other byte order, or ``None`` for other tiles.

    Pillow keeps only the high byte of each sample, so this tile gives the low one.
    """
    mode, *rest = tile.args if isinstance(tile.args, tuple) else (tile.args,)
    if not (match := _COLOUR_16.fullmatch(str(mode))):
        return None
    order = sys.byteorder[0].upper() if match[2] == "N" else match[2]
    other = match[1] + ("L" if order == "B" else "B")
    return tile._replace(args=(other, *rest) if rest else other)


# ---- optional packages -------------------------------------------------------------------------
# None is a dependency: their wheels are large, or contain codecs under the GPL or LGPL.

_TIFF_PACKAGES = ("tifffile", "imagecodecs")
_ASPECT_RATIOS = ((1, 1), (12, 10), (4, 3), (3, 2), (16, 9), (5, 4), (2, 1))


def _needs(what: str, packages: str) -> BadItem:
    python = f'"{sys.executable}"' if " " in sys.executable else sys.executable
    return BadItem(f"to read {what}, save it as PNG or run: {python} -m pip install {packages}")


def _package(what: str, *modules: str) -> Any:
    try:
        first, *_ = map(import_module, modules)
    except ImportError:
        raise _needs(what, " ".join(modules).replace("_", "-")) from None
    return first


def _heif(file: _File, check: _Check) -> Pixels:
    """Read the primary picture, which libheif turns upright and reduces to 8 bits."""
    with _stream(file) as stream:
        heif = _package("HEIC", "pillow_heif").open_heif(stream)
        check(heif.size[0], heif.size[1], False)
        image = Image.frombytes(heif.mode, heif.size, heif.data, "raw", heif.mode, heif.stride)
    # Grey stays deep, and fills its 16 bits.
    return Image.fromarray((np.asarray(image) >> 8).astype(np.uint8)) if _is_deep(image) else image


def _raw(file: _File, check: _Check) -> Pixels:
    with _stream(file) as stream, _package("camera raw", "rawpy").imread(stream) as raw:
        check(raw.sizes.width, raw.sizes.height, False)
        return Image.fromarray(raw.postprocess(use_camera_wb=True, half_size=True))


def _tiff(file: _File, check: _Check) -> Pixels:
    tifffile = _package("this TIFF file, unless it is damaged", *_TIFF_PACKAGES)
    with _stream(file) as stream, tifffile.TiffFile(stream) as tiff:
        page = tiff.pages.first
        if _DNG_VERSION in page.tags:
            return _raw(file, check)
        if (page.photometric, page.samplesperpixel) not in ((0, 1), (1, 1), (2, 3), (2, 4)):
            raise BadItem("the TIFF file is neither grey nor RGB; save it as one of them")
        planes = page.axes == "SYX"
        _check_shape((*page.shape[1:], page.shape[0]) if planes else page.shape)
        check(page.imagewidth, page.imagelength, True)
        array = np.moveaxis(page.asarray(), 0, 2) if planes else page.asarray()
        return _from_array(array if page.photometric else _inverted(array))


def _jpeg_xl(file: _File, check: _Check) -> Pixels:
    codecs = _package("JPEG XL", "imagecodecs")
    data = file if isinstance(file, bytes) else file.read_bytes()
    check(*_jpeg_xl_size(data), True)
    array = codecs.jpegxl_decode(data, index=0, numthreads=1)
    array = array[:, :, [0, 0, 0, 1]] if array.shape[2:] == (2,) else array
    _check_shape(array.shape)
    return _from_array(array)


def _jpeg_xl_size(data: bytes) -> tuple[int, int]:
    """Read the codestream's SizeHeader, since the decoder gives the size only with the pixels."""
    at = 0
    while not data.startswith(b"\xff\x0a", at):
        size, kind, skip = int.from_bytes(data[at : at + 4]), data[at + 4 : at + 8], 8
        if size == 1:
            size, skip = int.from_bytes(data[at + 8 : at + 16]), 16
        if kind in (b"jxlc", b"jxlp"):
            size = skip + (4 if kind == b"jxlp" else 0)
        if size < skip:
            raise ValueError("it has no codestream")
        at += size
    bits = int.from_bytes(data[at + 2 : at + 12], "little")

    def take(count: int) -> int:
        nonlocal bits
        bits, value = divmod(bits, 1 << count)
        return value

    def side() -> int:
        return 8 * (take(5) + 1) if small else take((9, 13, 18, 30)[take(2)]) + 1

    small = take(1)
    height, ratio = side(), take(3)
    wide, high = _ASPECT_RATIOS[ratio - 1]
    return height * wide // high if ratio else side(), height
