"""Read, write and synthesise radio observations: power by time and frequency.

The file format is SIGPROC filterbank (``.fil``), which Breakthrough Listen publishes, ``setigen``
writes and ``turbo_seti`` searches. :func:`synthesise` needs none of them.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from p2pfleet import P2pfleetError

USAGE = 2
"""The exit code for invalid input."""

ROWS = 16
"""Number of spectra in an observation."""
STEP_HZ = 2.7939677238464355
ROW_S = 18.253611008
FIRST_MHZ = 6095.214842353016
"""Channels, spectra and a place in the band as in Breakthrough Listen's finest files."""
AVERAGED = 51
"""Measurements behind one value: ``STEP_HZ * ROW_S``."""
MEAN = 10.0

HEADER_BYTES_MAX = 65_536
WORD_BYTES_MAX = 80
CHANNELS_MAX = 2**30
TEXTS = ("source_name", "rawdatafile")
DOUBLES = (
    "az_start", "za_start", "src_raj", "src_dej", "tstart", "tsamp", "fch1", "foff", "refdm",
    "period",
)  # fmt: skip
INTEGERS = (
    "telescope_id", "machine_id", "data_type", "barycentric", "pulsarcentric", "nbits", "nsamples",
    "nchans", "nifs", "nbeams", "ibeam",
)  # fmt: skip

Power = NDArray[np.float32]


@dataclass(frozen=True)
class Observation:
    """``power`` float32 [ROWS, channels], in the order of the file.

    Channel ``c`` lies at ``first_mhz + c * step_hz / 1e6``; ``step_hz`` is negative where
    frequencies descend. A spectrum took ``row_s`` seconds.
    """

    power: Power
    first_mhz: float = FIRST_MHZ
    step_hz: float = -STEP_HZ
    row_s: float = ROW_S

    @property
    def drift_step_hz_s(self) -> float:
        """The drift of one channel from the first spectrum to the last (Hz/s), with its sign."""
        return self.step_hz / ((len(self.power) - 1) * self.row_s)

    def mhz(self, channel: float) -> float:
        """The frequency of a channel."""
        return self.first_mhz + channel * self.step_hz / 1e6


# ---- synthesis ---------------------------------------------------------------------------------


@dataclass(frozen=True)
class Tone:
    """A signal in one channel at a time: it begins in ``channel`` and is ``drift`` channels further
    on in the last spectrum. Its power, summed along that line, is ``snr`` deviations of the noise.
    """

    channel: int
    drift: int
    snr: float


def synthesise(channels: int, tones: Sequence[Tone], seed: int = 0) -> Observation:
    """Noise of a receiver (chi-squared), and tones; the same for the same seed.

    Powers are whole multiples of 1/8, so that files compress well.
    """
    random = np.random.Generator(np.random.PCG64(seed))
    freedom = 2 * AVERAGED
    power = random.chisquare(freedom, (ROWS, channels)) * (MEAN / freedom)
    deviation = MEAN * np.sqrt(2 / freedom)
    rows = np.arange(ROWS)
    for tone in tones:
        places = tone.channel + np.rint(rows * tone.drift / (ROWS - 1)).astype(np.int64)
        seen = (places >= 0) & (places < channels)
        power[rows[seen], places[seen]] += tone.snr * deviation / np.sqrt(ROWS)
    return Observation((np.rint(power * 8) / 8).astype(np.float32))


# ---- the file ----------------------------------------------------------------------------------


def read_filterbank(file: Path) -> Observation:
    """Read a ``.fil`` file. Raises :class:`P2pfleetError` if it is invalid or unsupported."""
    try:
        with file.open("rb") as stream:
            header = _header(stream)
            channels = _checked(header)
            if header["nbits"] == 32:
                dtype = np.dtype("<f4")
            else:
                dtype = np.dtype(f"<u{header['nbits'] // 8}")
            size = ROWS * channels * dtype.itemsize
            data = stream.read(size + 1)
    except OSError as error:
        raise P2pfleetError(
            f"{file} cannot be read: {error.strerror or error}.", "Check its name and permissions."
        ) from error
    except _BadFile as bad:
        raise P2pfleetError(f"{file} {bad}.", bad.advice, USAGE) from None
    if len(data) != size:
        more = "more" if len(data) > size else "fewer"
        raise P2pfleetError(
            f"{file} holds {more} than {ROWS} spectra of {channels} channels.",
            f"Split the file into pieces of {ROWS} spectra each.",
            USAGE,
        )
    power = np.frombuffer(data, dtype).reshape(ROWS, channels).astype(np.float32)
    if not np.isfinite(power).all():
        raise P2pfleetError(
            f"{file} contains NaN or infinite values.",
            "Replace them with the mean of their neighbours.",
            USAGE,
        )
    return Observation(power, header["fch1"], header["foff"] * 1e6, header["tsamp"])


def write_filterbank(file: Path, observation: Observation) -> None:
    """Write a ``.fil`` that other programs read as well."""
    header: dict[str, Any] = {
        "machine_id": 0, "telescope_id": 0, "data_type": 1, "source_name": "synthetic",
        "src_raj": 0.0, "src_dej": 0.0, "az_start": 0.0, "za_start": 0.0, "tstart": 60000.0,
        "tsamp": observation.row_s, "fch1": observation.first_mhz,
        "foff": observation.step_hz / 1e6, "nchans": observation.power.shape[1],
        "nifs": 1, "nbeams": 1, "ibeam": 0, "nbits": 32,
    }  # fmt: skip
    parts = [_word("HEADER_START")]
    for key, value in header.items():
        parts.append(_word(key))
        if isinstance(value, str):
            parts.append(_word(value))
        else:
            parts.append(struct.pack("<d" if key in DOUBLES else "<i", value))
    parts.append(_word("HEADER_END"))
    file.write_bytes(b"".join(parts) + observation.power.astype("<f4").tobytes())


class _BadFile(Exception):
    """What is wrong with a file, as the end of a sentence, and what to do about it."""

    def __init__(self, clause: str, advice: str = "Give a SIGPROC filterbank file (.fil).") -> None:
        super().__init__(clause)
        self.advice = advice


def _word(text: str) -> bytes:
    return struct.pack("<i", len(text)) + text.encode("ascii")


def _read_word(stream: BinaryIO) -> str:
    (length,) = _number(stream, "<i")
    if not 0 < length <= WORD_BYTES_MAX:
        raise _BadFile("is not a filterbank file")
    data = stream.read(length)
    if len(data) < length:
        raise _BadFile("ends within its header")
    return data.decode("ascii", "replace")


def _number(stream: BinaryIO, kind: str) -> tuple[Any, ...]:
    data = stream.read(struct.calcsize(kind))
    if len(data) < struct.calcsize(kind):
        raise _BadFile("ends within its header")
    return struct.unpack(kind, data)


def _header(stream: BinaryIO) -> dict[str, Any]:
    if _read_word(stream) != "HEADER_START":
        raise _BadFile("is not a filterbank file")
    found: dict[str, Any] = {}
    while (key := _read_word(stream)) != "HEADER_END":
        if key in TEXTS:
            found[key] = _read_word(stream)
        elif key in DOUBLES:
            (found[key],) = _number(stream, "<d")
        elif key in INTEGERS:
            (found[key],) = _number(stream, "<i")
        else:
            raise _BadFile(f"has the unknown header field {key[:20]!r}")
        if stream.tell() > HEADER_BYTES_MAX:
            raise _BadFile(f"has a header of more than {HEADER_BYTES_MAX} bytes")
    return found


def _checked(header: dict[str, Any]) -> int:
    """How many channels the file has, once its header says all that is needed."""
    for key in ("nchans", "nbits", "fch1", "foff", "tsamp"):
        if key not in header:
            raise _BadFile(f"has no {key} in its header")
    if header.get("nifs", 1) != 1:
        raise _BadFile("holds several polarisations", "Sum them to one value per channel.")
    if header["nbits"] not in (8, 16, 32):
        raise _BadFile(f"has values of {header['nbits']} bits", "Write them as 8, 16 or 32 bits.")
    if not 0 < header["nchans"] <= CHANNELS_MAX:
        raise _BadFile(f"declares {header['nchans']} channels; the limit is {CHANNELS_MAX}")
    places = (header["foff"], header["tsamp"], header["fch1"])
    if not (all(map(math.isfinite, places)) and header["foff"] and header["tsamp"] > 0):
        raise _BadFile("has an invalid foff, tsamp or fch1 in its header")
    return int(header["nchans"])
