"""The task ``transcribe``: speech to timed text, with Whisper.

``pauses`` cuts a recording into windows, and ``features`` encodes them. The model, which
``whisper_graph`` writes during the conversion, returns the tokens of its ``passes``. ``segments``
judges those, and ``timeline`` merges them into rows. ``sound.recordings`` sums the rows, and
``subtitles`` turns them into files.
"""

from collections.abc import Mapping
from textwrap import shorten
from typing import Any

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.amounts import SPEECH
from p2pfleet.core.rules.comparison import TIED_CHOICES
from p2pfleet.tables.inputs.row_index import TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.model_config import interpreting, packed_tokenizer, read_json
from p2pfleet.tasks.options import TranscribeOptions
from p2pfleet.tasks.sound.windows import PACKAGES, read_windows
from p2pfleet.tasks.task import Task, register
from p2pfleet.tasks.transcribe.features import FeatureEncoder
from p2pfleet.tasks.transcribe.graph_format import FORMAT, RATE
from p2pfleet.tasks.transcribe.segments import SegmentDecoder
from p2pfleet.tasks.transcribe.subtitles import write_subtitles
from p2pfleet.tasks.transcribe.vocabulary import prompt_tokens, vocabulary_text

SETTINGS, DETECTOR = "whisper.json", "vad.onnx"
"""What a conversion has besides the model and its tokenizer."""


@register
class Transcribe(TranscribeOptions, Task):
    """Write down the speech in each recording."""

    kind = "transcribe"
    packages = ("onnx", "pyarrow", "tokenizers", *PACKAGES)
    models = ("speech recogniser",)

    _vocabulary: str

    def __post_init__(self) -> None:
        super().__post_init__()
        text = "" if self.vocabulary is None else vocabulary_text(self.vocabulary)
        object.__setattr__(self, "_vocabulary", text)

    def prepare(self, job: JobBuilder) -> None:
        """Cut the recordings at pauses, and write their features in batches."""
        from p2pfleet.tasks.transcribe import pauses

        settings, detector = read_json(job.model, SETTINGS), job.model.file(DETECTOR)
        if not settings or detector is None:
            raise usage_error(
                f"{job.model.name} is not a conversion of Whisper by p2pfleet.",
                "Name the original model, such as hf:openai/whisper-small, which is converted "
                "automatically.",
            )
        graph = job.graph()
        graph.keep()
        with interpreting(job.model, SETTINGS):
            languages = {str(token): code for code, token in settings["languages"].items()}
            job.about.update(end=settings["end"], first_stamp=settings["first_stamp"])
        tokenizer = packed_tokenizer(read_json(job.model, "tokenizer.json"))
        job.about.update(rate=RATE, languages=languages, tokenizer=tokenizer)
        job.about.update(subtitles=self.subtitles, amounts=SPEECH)
        with interpreting(job.model, SETTINGS):
            task, prompt = self._task(job, settings), self._prompt(job, settings)
            filters, bits = np.array(settings["filters"]), self.mel_bits
            encoder = FeatureEncoder(filters, task, settings["weights"], prompt, bits)
        contexts, gap = (task[0] < 0, pauses.GAP) if prompt else (False, pauses.GAP_OF_FORMAT_1)
        cutter = pauses.SpeechCutter(pauses.Detector(detector), not self.vad, contexts, gap)
        windows = read_windows(job, self.column, RATE, cutter.cut, self.track)
        job.write_batches(graph, encoder, windows)

    def _prompt(self, job: JobBuilder, settings: Mapping[str, Any]) -> list[int]:
        """Return the tokens before the language; none for a graph of format 1."""
        if settings.get("format") == FORMAT:
            job.about.update(format=FORMAT, prompt=self._vocabulary)
            if self._vocabulary:  # a mistyped path shows here
                job.notes.append(f"the vocabulary is {shorten(self._vocabulary, 80)!r}")
            return prompt_tokens(self._vocabulary, SegmentDecoder(job.about).tokenizer, settings)
        if "format" in settings:
            raise usage_error(
                f"{job.model.name} was converted by a later release.", "Upgrade p2pfleet."
            )
        fault = f"{job.model.name} was converted to an earlier format, so it"
        remedy = "Name the original model, such as hf:openai/whisper-small."
        if self._vocabulary:
            raise usage_error(f"{fault} takes no {option('vocabulary')}.", remedy)
        job.assumptions.append(
            f"{fault} flags skipped speech without decoding it again, and needs over twice the "
            f"upload. {remedy}"
        )
        return []

    def _task(self, job: JobBuilder, settings: Mapping[str, Any]) -> tuple[int, int]:
        """Return the tokens of the language, or -1 to detect it, and of the task."""
        name, known = job.model.name, settings["languages"]
        asked = str(self.language or settings["language"] or "").strip("<|>").lower()
        code = settings["codes"].get(asked, asked)
        if not known:
            if self.translate or code not in ("", "en"):
                raise usage_error(
                    f"{name} knows only English.", "Use a model without .en in its name."
                )
            return settings.get("start", -1), -1  # the graph reads neither
        if code and code not in known:
            raise usage_error(
                f"{name} does not know the language {asked!r:.80}.",
                f"Give an English name, or one of {', '.join(sorted(known))}.",
            )
        if self.translate and settings["distilled"]:
            job.assumptions.append(
                f"{name} is a turbo or distilled model. Those were not trained to translate, and "
                "may write the original language. Use a full model, such as whisper-small."
            )
        return known.get(code, -1), settings["tasks"]["translate" if self.translate else self.kind]

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give a row for each segment."""
        columns = SegmentDecoder(about).columns
        return TaskResults(
            TIED_CHOICES, columns, second="scores", splits=True, write_subtitles=write_subtitles
        )
