"""Identify file types from their contents, on volunteers' machines.

    python identify.py               the standard library's files, local volunteers
    python identify.py FOLDER --network NETWORK.toml

Every certified result is compared with that of the magika package, run locally.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click
import numpy as np
from numpy.typing import NDArray

sys.path.append(str(Path(__file__).resolve().parents[1]))

from magika_package import FileModel, find_model
from shared import FAILED, OK, USAGE, Options, common_options, compute, note, run, table

from p2pfleet import Job, P2pfleetError

BATCH = 32
SUFFIX_FILES = 40
"""Maximum number of files per suffix, so that common types do not crowd out rare ones."""
SEEN_MAX = 200_000
SCORE_TOLERANCE = 1e-4


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument(
    "folder", required=False, type=click.Path(path_type=Path, file_okay=False, exists=True)
)
@click.option(
    "--files", "wanted", default=512, show_default=True, type=click.IntRange(1, 100_000),
    help="Maximum number of files.",
)  # fmt: skip
@common_options("filetypes")
def identify(folder: Path | None, wanted: int, options: Options) -> int:
    """Identify the types of the files in FOLDER (default: Python's standard library).

    Exits 0 only if every result agrees with the magika package.
    """
    model = find_model()
    folder = folder or Path(sysconfig.get_path("stdlib"))
    files, rows = chosen(model, folder, wanted)
    starts = range(0, len(rows), BATCH)
    units = [{"bytes": np.stack(rows[start : start + BATCH])} for start in starts]
    options.make_folder()
    note(f"{len(files)} files in {len(units)} units")
    job = Job(
        model.file, units, name="filetypes", subject="machine-learning",
        purpose="identifies file types", licence="Apache-2.0", tolerance=True,
    )  # fmt: skip
    job_id, outputs = compute(options, job)
    scores = np.concatenate([unit["target_label"] for unit in outputs])
    found = [model.labels[best] for best in scores.argmax(axis=1)]
    differing = differences(files, found, scores.max(axis=1))
    document = {
        "ok": not differing,
        "job": job_id,
        "units": len(units),
        "files": {
            str(file.relative_to(folder)): label for file, label in zip(files, found, strict=True)
        },
        "differing": differing,
        "folder": str(options.folder),
    }
    options.show(document, report(files, found, differing))
    return OK if not differing else FAILED


def chosen(
    model: FileModel, folder: Path, wanted: int
) -> tuple[list[Path], list[NDArray[np.int32]]]:
    """Files below ``folder``, in the order of their names, and the model's input for each."""
    files, rows = [], []
    taken: Counter[str] = Counter()
    for file in _regular_files(folder):
        if taken[file.suffix] >= SUFFIX_FILES:
            continue
        features = _features(model, file)
        if features is not None:
            taken[file.suffix] += 1
            files.append(file)
            rows.append(features)
        if len(files) == wanted:
            break
    if not files:
        raise P2pfleetError(
            f"{folder} contains no readable file of at least {model.smallest} bytes.",
            "Choose another folder.",
            USAGE,
        )
    return files, rows


def _regular_files(folder: Path) -> Iterator[Path]:
    seen = 0
    for parent, folders, names in os.walk(folder):
        folders[:] = sorted(set(folders) - {"site-packages", "dist-packages"})
        for name in sorted(names):
            seen += 1
            file = Path(parent, name)
            if file.is_file() and not file.is_symlink():
                yield file
        if seen > SEEN_MAX:
            return


def _features(model: FileModel, file: Path) -> NDArray[np.int32] | None:
    try:
        with file.open("rb") as stream:
            begin = stream.read(model.block)
            stream.seek(max(0, file.stat().st_size - model.block))
            return model.features(begin, stream.read(model.block))
    except OSError:
        return None


def differences(
    files: Sequence[Path], found: Sequence[str], scores: NDArray[np.float32]
) -> list[dict[str, Any]]:
    """List the files for which magika, run in this process, gives another result."""
    from magika import Magika

    local = Magika().identify_paths(list(files))
    return [
        {"file": str(file), "found": label, "magika": str(own.prediction.dl.label)}
        for file, label, score, own in zip(files, found, scores, local, strict=True)
        if label != str(own.prediction.dl.label) or abs(score - own.score) > SCORE_TOLERANCE
    ]


def report(
    files: Sequence[Path], found: Sequence[str], differing: Sequence[dict[str, Any]]
) -> list[str]:
    """Format a table of the types found for each suffix."""
    types: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for file, label in zip(files, found, strict=True):
        types[file.suffix or "(none)"][label] += 1
    rows = [
        (suffix, labels.total(), ", ".join(f"{n} {label}" for label, n in labels.most_common(4)))
        for suffix, labels in sorted(types.items())
    ]
    same = f"{len(differing)} DIFFER from magika" if differing else "all agree with magika"
    return [*table(("suffix", "files", "types"), rows), "", f"{len(files)} files, {same}"]


if __name__ == "__main__":
    run(identify)
