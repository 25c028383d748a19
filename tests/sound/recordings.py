"""Real speech and music from Debian's packages, for ``long`` tests and benchmarks. Needs ffmpeg.

``prompts`` are Asterisk's telephone prompts (English and Spanish by Allison Smith, French by June
Wallack; CC BY-SA 3.0). ``read_sentences`` are from LibriVox, as PocketSphinx ships them.
"""

from __future__ import annotations

import gzip
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import soundfile

from tests.debian import CACHE, unpacked

RATE = 16_000
FOLDER = CACHE.with_name("speech")
# faster-whisper passes `metadata_errors` to av.open, which av 19 refuses.
RIVAL = ("faster-whisper==1.2.1", "ctranslate2==4.9.5", "av==18.1.1", "jiwer==4.0.0")


def read_sentences() -> list[Path]:
    return sorted(unpacked("pocketsphinx-testdata").rglob("librivox/*.wav"))


def music() -> list[Path]:
    return sorted(unpacked("asterisk-moh-opsound-wav").rglob("*.wav"))


def prompt(name: str, language: str = "en") -> np.ndarray:
    sounds = unpacked(f"asterisk-core-sounds-{language}-g722") / "usr/share/asterisk/sounds"
    command = ["ffmpeg", "-v", "error", "-f", "g722", "-i", next(sounds.glob(f"*/{name}.g722"))]
    return np.frombuffer(subprocess.check_output([*command, "-f", "s16le", "-"]), "<i2")


def long_recording() -> tuple[Path, str]:
    """Return a file of the English prompts that have five words or more, and their script."""
    path = FOLDER / "prompts.wav"
    if not path.exists():
        script = next(unpacked("asterisk-core-sounds-en").rglob("core-sounds-en.txt.gz"))
        lines = re.findall(
            r"(?m)^([\w-]+): ([^[(<\n]+)$", gzip.decompress(script.read_bytes()).decode()
        )
        names = {one.stem for one in unpacked("asterisk-core-sounds-en-g722").rglob("en_*/*.g722")}
        lines = [(name, text) for name, text in lines if len(text.split()) >= 5 and name in names]
        pauses = np.random.default_rng(0).integers(0, RATE // 2, len(lines))
        sounds = [np.pad(prompt(name), (0, n)) for (name, _), n in zip(lines, pauses, strict=True)]
        FOLDER.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".txt").write_text("\n".join(text for _, text in lines))
        soundfile.write(path, np.concatenate(sounds), RATE)
    return path, path.with_suffix(".txt").read_text()


def words(text: str) -> list[str]:
    """Return the words without case and punctuation, and with each digit spelled."""
    digits = "zero one two three four five six seven eight nine".split()  # noqa: SIM905
    spelled = re.sub(r"\d", lambda found: f" {digits[int(found[0])]} ", text.lower())
    return re.findall(r"[\w']+", spelled)


def word_errors(right: str, found: str) -> dict:
    """Return jiwer's ``wer``, and the ``places`` in ``found`` where words are lost or added."""
    program = (
        "import sys, json, jiwer; found = jiwer.process_words(*json.load(sys.stdin))\n"
        "gaps = [one for one in found.alignments[0] if one.type in ('delete', 'insert')]\n"
        "places = [(one.type, one.hyp_start_idx, one.hyp_end_idx) for one in gaps]\n"
        "print(json.dumps({'wer': found.wer, 'places': places}))"
    )
    texts = json.dumps([" ".join(words(text)) for text in (right, found)]).encode()
    return json.loads(subprocess.check_output([rival_python(), "-c", program], input=texts))


def rival(
    name: str, file: Path, precision: str = "float32", batch: int = 0, language: str = "en"
) -> dict:
    """Return the ``text`` of faster-whisper, and its processor time ``s``."""
    command = rival_python(), Path(__file__).with_name("rival.py"), rival_model(name), file
    variables = os.environ | {"ORT_DISABLE_TELEMETRY": "1", "OPENBLAS_NUM_THREADS": "1"}
    return json.loads(
        subprocess.check_output([*command, precision, str(batch), language], env=variables)
    )


def rival_python() -> Path:
    """Return the interpreter of an environment with faster-whisper, installing it if necessary."""
    root = FOLDER / "rival"
    installed, pins = root / "installed", "\n".join(RIVAL)
    if not installed.exists() or installed.read_text() != pins:
        subprocess.run([sys.executable, "-m", "venv", root], check=True)
        subprocess.run([root / "bin/pip", "install", "--quiet", *RIVAL], check=True)
        installed.write_text(pins)
    return root / "bin/python"


def rival_model(name: str) -> Path:
    """Return ``openai/NAME`` in faster-whisper's format, converting it if necessary."""
    from p2pfleet.convert import Converter

    if not (FOLDER / name / "model.bin").exists():
        packages = next(rival_python().parents[1].glob("lib/*/site-packages"))
        program = (
            f"import sys; sys.path.append({str(packages)!r}); sys.modules['torchvision'] = None\n"
            "from ctranslate2.converters import TransformersConverter as Converter\n"
            f"Converter('openai/{name}', copy_files=['tokenizer.json'])"
            f".convert({str(FOLDER / name)!r}, force=True)"
        )
        python = Converter(lambda _: True).python(name)
        variables = os.environ | {"USE_HUB_KERNELS": "NO"}
        subprocess.run([python, "-c", program], stdout=sys.stderr, env=variables, check=True)
    return FOLDER / name
