"""Search a radio observation for drifting narrowband signals, on volunteers' machines.

    python search.py                    a synthetic observation, local volunteers
    python search.py OBSERVATION.fil --network NETWORK.toml

Splits the observation into units and publishes them. Writes hits.json, a picture of the strongest
hits and the certified results to --output.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

sys.path.append(str(Path(__file__).resolve().parents[1]))

from cutting import REACH, UNIT_CHANNELS, Hit, cut, hits_of, noise_of
from observation import (
    Observation,
    Tone,
    read_filterbank,
    synthesise,
    write_filterbank,
)
from picture_file import check_picture, save_picture
from shared import OK, Options, common_options, compute, note, run, table
from waterfall import waterfall

from p2pfleet import Job

HERE = Path(__file__).resolve().parent
CHANNELS = 262_144
TONES = (
    Tone(12_000, 49, 75.0),
    Tone(31_500, -118, 36.0),
    Tone(32_700, 353, 40.0),  # begins in one unit and ends in the next
    Tone(77_000, 0, 30.0),  # no drift, like a source on Earth: not a hit
    Tone(101_000, -7, 30.0),
    Tone(150_500, 216, 32.0),
    Tone(199_000, -340, 300.0),
    Tone(240_000, 21, 48.0),
)
"""The signals in the synthetic observation."""


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument(
    "file", type=click.Path(path_type=Path), metavar="[OBSERVATION.fil]", required=False
)
@click.option(
    "--snr", default=25.0, show_default=True, type=click.FloatRange(1, 1e6),
    help="Minimum signal-to-noise ratio, in standard deviations of the noise.",
)  # fmt: skip
@click.option(
    "--coarse-channels", "coarse", default=1, show_default=True, type=click.IntRange(1, 4096),
    help="Number of coarse channels in the file.",
)  # fmt: skip
@click.option(
    "--unit-channels", default=UNIT_CHANNELS, show_default=True, type=click.IntRange(1024, 2**22),
    help="Channels per work unit.",
)  # fmt: skip
@click.option(
    "--picture", default="hits.svg", show_default=True, metavar="NAME",
    help="File name of the picture in --output; .png needs rsvg-convert, resvg or inkscape.",
)  # fmt: skip
@common_options("seti-search")
def search(
    file: Path | None,
    snr: float,
    coarse: int,
    unit_channels: int,
    picture: str,
    options: Options,
) -> int:
    """Search a SIGPROC filterbank file of 16 spectra for drifting narrowband signals.

    Signals may drift by up to 375 channels in either direction.
    """
    check_picture(Path(picture))
    observation = synthesise(CHANNELS, TONES) if file is None else read_filterbank(file)
    units = list(cut(observation, snr, unit_channels, coarse))
    options.make_folder()
    folder = options.folder
    if file is None:
        write_filterbank(folder / "observation.fil", observation)
    note(
        f"{len(units)} units of at most {unit_channels} channels, drifts of up to "
        f"{REACH * abs(observation.drift_step_hz_s):.2f} Hz/s"
    )
    job = Job(
        HERE / "seti.onnx", [unit.arrays for unit in units], name="seti", subject="astronomy",
        purpose="looks for narrow radio signals that drift", exact=True,
    )  # fmt: skip
    job_id, outputs = compute(options, job)
    hits = sorted(
        hit
        for unit, arrays in zip(units, outputs, strict=True)
        for hit in hits_of(unit.first, arrays)
    )
    found = [describe(observation, hit) for hit in hits]
    (folder / "hits.json").write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")
    title = f"Drifting narrowband signals: {file.name if file else 'synthetic'}"
    drawn = waterfall(observation, noise_of(observation.power), hits, title)
    save_picture(folder / picture, drawn)
    document = {"job": job_id, "units": len(units), "hits": found, "folder": str(folder)}
    options.show(document, report(found, folder / picture))
    return OK


def describe(observation: Observation, hit: Hit) -> dict[str, Any]:
    """A hit in MHz and Hz/s."""
    return {
        "mhz": round(observation.mhz(hit.channel), 6),
        "drift_hz_s": round(hit.drift * observation.drift_step_hz_s, 6),
        "snr": round(hit.snr, 3),
        "channel": hit.channel,
        "drift_channels": hit.drift,
    }


def report(found: Sequence[dict[str, Any]], picture: Path) -> list[str]:
    """Format the hits as a table."""
    rows = [
        (f"{hit['mhz']:.6f}", f"{hit['drift_hz_s']:+.4f}", f"{hit['snr']:.1f}", hit["channel"])
        for hit in found
    ]
    return [
        *table(("MHz", "Hz/s", "SNR", "channel"), rows),
        "",
        f"{len(found)} certified hits; picture: {picture}",
    ]


if __name__ == "__main__":
    run(search)
