"""Compress blocks of bytes without loss, pictures above all (``protocol/compression.md``).

Everything here computes, so call it in a thread.
"""

import zlib

import numpy as np
from numpy.typing import NDArray

from p2pfleet.core.errors import Malformed
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.blobs import Block, CompressedInput
from p2pfleet.core.wire.names import BLOCK_BYTES

_WORTHWHILE = 0.85
"""A block is compressed if samples shrink to this share. Ordinary floats reach about 0.93."""
_PLANES_WORTHWHILE = 0.8
"""Quantised weights and their scales shrink further in planes; ordinary floats reach 0.83."""
_PLANES = 4
_SAMPLES, _SAMPLE_BYTES = 8, 512
_ROW_BYTES_MIN, _ROW_BYTES_MAX = 16, 8192
_RAW_DEFLATE = -zlib.MAX_WBITS

Octets = NDArray[np.uint8]


def compress_all(data: bytes, shrink: bool) -> bytes:
    """Return data as an encoded :class:`CompressedInput`, compressed if it may ``shrink``."""
    pieces = (data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES))
    blocks = (compress(one) if shrink else Block((), one) for one in pieces)
    return codec.encode(CompressedInput(len(data), tuple(blocks)))


def decompress_all(data: bytes, most_bytes: int) -> bytes:
    """Undo :func:`compress_all`. Raises :class:`Malformed`, also for over ``most_bytes``."""
    whole: CompressedInput = codec.decode(data, CompressedInput, len(data))
    starts = range(0, whole.length, BLOCK_BYTES)
    if whole.length > most_bytes or len(starts) != len(whole.blocks):
        raise Malformed(f"its blocks do not make {whole.length} bytes, or that is too many")
    lengths = (min(BLOCK_BYTES, whole.length - at) for at in starts)
    return b"".join(map(decompress, whole.blocks, lengths, strict=True))


def compress(data: bytes) -> Block:
    """Return one block, which holds ``data`` unchanged unless compression pays."""
    block, values = _in_order(data), np.frombuffer(data, np.uint8)
    if _planes_share(values) < min(len(block.data) / len(data), _PLANES_WORTHWHILE):
        planes = _deflate(b"".join(data[at::_PLANES] for at in range(_PLANES)), zlib.Z_RLE)
        return Block((), planes, planes=True) if len(planes) < len(block.data) else block
    return block


def _in_order(data: bytes) -> Block:
    step = max(_SAMPLE_BYTES, len(data) // _SAMPLES)
    sample = b"".join(data[at : at + _SAMPLE_BYTES] for at in range(0, len(data), step))
    plain = len(_deflate(sample)) / len(sample)
    values = np.frombuffer(data, np.uint8)
    share, lags = _best_filter(values)
    if min(plain, share) > _WORTHWHILE:
        return Block((), data)
    if share < plain:
        # Differences are small but rarely repeat, so a search for matches only wastes time.
        block = Block(lags, _deflate(_filtered(values, lags).tobytes(), zlib.Z_RLE))
    else:
        block = Block((), _deflate(data))
    return block if len(block.data) < len(data) else Block((), data)


def decompress(block: Block, length: int) -> bytes:
    """Return the ``length`` bytes of a block, never unpacking more. Raises :class:`Malformed`."""
    if len(block.data) >= length:
        if block.lags or block.planes or len(block.data) > length:
            raise Malformed(f"a block is neither compressed nor {length} plain bytes")
        return block.data
    stream = zlib.decompressobj(_RAW_DEFLATE)
    try:
        data = stream.decompress(block.data, length + 1)
    except zlib.error as error:
        raise Malformed(f"a block cannot be unpacked: {error}") from error
    if len(data) != length or not stream.eof or stream.unused_data:
        raise Malformed(f"a block does not unpack to exactly {length} bytes")
    data = _interleaved(data) if block.planes else data
    for lag in block.lags:
        rows = np.frombuffer(data + bytes(-length % lag), np.uint8).reshape(-1, lag)
        data = rows.cumsum(axis=0, dtype=np.uint8).tobytes()[:length]
    return data


def _deflate(data: bytes, strategy: int = zlib.Z_DEFAULT_STRATEGY) -> bytes:
    stream = zlib.compressobj(1, wbits=_RAW_DEFLATE, strategy=strategy)
    return stream.compress(data) + stream.flush()


def _interleaved(planes: bytes) -> bytes:
    data, start = bytearray(len(planes)), 0
    for at in range(_PLANES):
        end = start + len(range(at, len(planes), _PLANES))
        data[at::_PLANES], start = planes[start:end], end
    return bytes(data)


def _entropy(values: Octets) -> float:
    """Return the share of their size that Huffman codes leave, judged from a sample."""
    counts = np.bincount(values[:: len(values) // 4096 | 1])
    shares = counts[counts > 0] / counts.sum()
    return float(-(shares * np.log2(shares)).sum() / 8)


def _planes_share(values: Octets) -> float:
    if len(values) < _PLANES * _SAMPLES * _SAMPLE_BYTES:
        return 1.0
    return sum(_entropy(values[at::_PLANES]) for at in range(_PLANES)) / _PLANES


def _filtered(values: Octets, lags: tuple[int, ...]) -> Octets:
    """Subtract from each byte the one that lies ``lag`` before it, for each lag in turn."""
    for lag in lags:
        values = np.concatenate([values[:lag], values[lag:] - values[:-lag]])
    return values


def _best_filter(values: Octets) -> tuple[float, tuple[int, ...]]:
    """Return the estimated share of the size that the best filter leaves, and its lags.

    In a picture, lag 1 is the previous colour or grey pixel, lag 3 the previous colour pixel, and
    the length of a row the pixel above.
    """
    if len(values) < _SAMPLES * _SAMPLE_BYTES:
        return 1.0, ()

    def rated(*lags: int) -> tuple[float, tuple[int, ...]]:
        return _entropy(_filtered(values, lags)), lags

    best = min(rated(1), rated(3), rated(1, 3))
    if best[0] > _WORTHWHILE:
        return best
    return min(best, rated(*best[1], _row_bytes(values)))


def _row_bytes(values: Octets) -> int:
    """Guess the length of a picture's rows: the lag at which its edges repeat best."""
    start = max(0, len(values) // 2 - _ROW_BYTES_MAX)
    window = values[start : start + 2 * _ROW_BYTES_MAX].astype(np.float32)
    spectrum = np.fft.rfft(np.sign(window[3:] - window[:-3]), 2 * _ROW_BYTES_MAX)
    correlation = np.fft.irfft(spectrum * spectrum.conj())
    return _ROW_BYTES_MIN + int(correlation[_ROW_BYTES_MIN:_ROW_BYTES_MAX].argmax())
