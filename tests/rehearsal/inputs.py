"""The researcher's inputs, in the forms in which nodes store them.

Each function returns the pieces to search for, as one set for every input that she has ever had.
"""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path

import numpy as np
import soundfile
from tokenizers import Tokenizer

from p2pfleet.tasks.transcribe import SETTINGS
from p2pfleet.tasks.transcribe.features import FeatureEncoder
from tests.rehearsal.project import Project
from tests.rehearsal.search import PIECE, pieces, search

QUESTION = ". Is this review positive?"


@cache
def _tokenizer(model: Path) -> Tokenizer:
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    tokenizer.no_padding()
    tokenizer.no_truncation()
    return tokenizer


@cache
def _tokens(model: Path, text: str, dtype: str, plus: int = 0) -> set[bytes]:
    ids = _tokenizer(model).encode(text, add_special_tokens=False).ids
    return pieces((np.array(ids, dtype) + plus).tobytes())


@cache
def _frames(model: Path, recording: Path) -> set[bytes]:
    filters = np.array(json.loads((model / SETTINGS).read_text())["filters"])
    encoder = FeatureEncoder(filters, task=(0, 0), weights=0, prompt=[0])
    samples, _ = soundfile.read(recording, dtype="float32")
    frames = encoder.batch(encoder.encode([(samples, len(samples))]))["mels"][0, 0]
    return pieces(frames[::20, :PIECE].tobytes())


def _rows(project: Project) -> list[tuple[str, str]]:
    return [(headline, text) for _, headline, text in sorted(project.table.saved) if text]


def prompts(project: Project) -> list[set[bytes]]:
    """Token numbers of four bytes."""
    model = project.laptop.home / "SmolLM2-135M-Instruct"
    return [_tokens(model, headline + QUESTION, "<i4") for headline, _ in _rows(project)]


def texts(project: Project) -> list[set[bytes]]:
    """Token numbers of two bytes, which count from 1 because 0 is padding."""
    model = project.laptop.home / "all-MiniLM-L6-v2"
    return [_tokens(model, text, "<u2", plus=1) for _, text in _rows(project)]


def recordings(project: Project) -> list[set[bytes]]:
    """Whisper's log-mel frames, of which five in each second are searched for."""
    model = project.laptop.home / "whisper-tiny"
    return [_frames(model, file) for file in sorted(project.recordings.path.glob("call *"))]


def plain_text(project: Project) -> list[set[bytes]]:
    """The rows as she wrote them, which should never leave her laptop."""
    return [pieces(headline.encode()) | pieces(text.encode()) for headline, text in _rows(project)]


BY_COMMAND = {"generate": prompts, "embed": texts, "transcribe": recordings}
FORMS = (*BY_COMMAND.values(), plain_text)


def on_the_laptop(project: Project) -> set[bytes]:
    """Return the pieces of all forms that her data folder has now."""
    wanted = (piece for form in FORMS for one in form(project) for piece in one)
    return set().union(*search(project.laptop.folder, wanted).values())
