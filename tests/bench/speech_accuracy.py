"""Measure the word errors, the coverage and the bytes of ``transcribe``.

    python -m tests.bench.speech_accuracy FOLDER MODEL [BITS|best]

``FOLDER`` has WAV files, each with its transcript in a .txt file of the same name. ``MODEL`` is a
converted folder, or a name such as whisper-tiny for faster-whisper. That detects the language in
each window, and decodes greedily unless ``best`` is given (see ``rival.py``). ``without_row_s`` is
the most detected speech between two rows.
"""

import json
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import soundfile

from p2pfleet.adapters.network.bulk.compression import wire_bytes
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.transcribe import Transcribe
from p2pfleet.tasks.transcribe.pauses import FRAME, Detector, _speech
from tests.sound import recordings
from tests.sound.tiny import RATE, arrays_from_bundle, computed, read_bundles


def without_row_s(model, file, rows):
    samples, _ = soundfile.read(file, dtype="float32")
    frames = samples[: len(samples) // FRAME * FRAME].reshape(-1, FRAME)
    speech = _speech(Detector(Path(model, "vad.onnx")).start()(frames))
    has_row = np.zeros(len(frames), bool)
    for row in rows:
        has_row[round(row["start"] * RATE / FRAME) : round((row["end"] or 0) * RATE / FRAME)] = True
    return np.bincount(has_row.cumsum(), speech & ~has_row).max() * FRAME / RATE


def measure(folder, model, bits=None):
    files, figures = sorted(Path(folder).glob("*.wav")), {}
    if Path(model).is_dir():
        task = Transcribe(mel_bits=int(bits)) if bits else Transcribe()
        rows = computed(task, model, files)
        rows = {file: [row for row in rows if row["file"] == str(file)] for file in files}
        texts = [" ".join(row["text"] or "" for row in some) for some in rows.values()]
        figures["without_row_s"] = max(without_row_s(model, *one) for one in rows.items())
        with TemporaryDirectory() as scratch:
            inputs = prepare_task(task, model, files, Path(scratch)).inputs
            units = [bytes(unit) for _, unit in read_bundles(inputs)]
        frames = sum(arrays_from_bundle(one, len(one))["mels"].shape[-2] for one in units)
        figures["MB a minute sent"] = sum(map(wire_bytes, units)) / 1e6 / (frames / 6000)
    else:
        texts = [
            recordings.rival(model, file, batch=bits or 0, language="")["text"] for file in files
        ]
    counts, rates = [], {}
    for file, text in zip(files, texts, strict=True):
        right = file.with_suffix(".txt").read_text("utf-8")
        counts.append(len(recordings.words(right)))
        rates[file.stem] = 100 * recordings.word_errors(right, text)["wer"]
    figures |= {"words": sum(counts), "wer": np.average([*rates.values()], weights=counts)}
    return {key: round(value, 2) for key, value in (figures | rates).items()}


if __name__ == "__main__":
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    print(json.dumps(measure(*sys.argv[1:])))
