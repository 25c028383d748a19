"""The task ``transcribe``: speech to timed text, with Whisper.

``pauses`` cuts a recording into windows, and ``features`` encodes them. The model, which
``whisper_graph`` writes during the conversion, returns their tokens. ``segments`` turns those into
rows, and ``subtitles`` into files.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from p2pfleet.adapters.inputs.row_index import TaskResults
from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.rules.comparison import TIED_CHOICES
from p2pfleet.jobs.task_options import TranscribeOptions
from p2pfleet.jobs.tasks.builder import JobBuilder
from p2pfleet.jobs.tasks.model_config import interpreting, packed_tokenizer, read_json
from p2pfleet.jobs.tasks.sound.windows import PACKAGES, read_windows
from p2pfleet.jobs.tasks.task import Task, register
from p2pfleet.jobs.tasks.transcribe.features import FeatureEncoder
from p2pfleet.jobs.tasks.transcribe.segments import SegmentDecoder
from p2pfleet.jobs.tasks.transcribe.subtitles import write_subtitles

SETTINGS, DETECTOR = "whisper.json", "vad.onnx"
"""What a conversion has besides the model and its tokenizer."""
SKIPPED_SHARE = 0.1


@register
class Transcribe(TranscribeOptions, Task):
    """Write down the speech in each recording."""

    kind = "transcribe"
    packages = ("onnx", "pyarrow", "tokenizers", *PACKAGES)
    models = ("speech recogniser",)

    def prepare(self, job: JobBuilder) -> None:
        """Cut the recordings at pauses, and write their features in batches."""
        from p2pfleet.jobs.tasks.transcribe.pauses import RATE, Detector, SpeechCutter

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
            prompt = self._prompt(job, settings)
            encoder = FeatureEncoder(np.array(settings["filters"]), prompt, settings["weights"])
            languages = {str(token): code for code, token in settings["languages"].items()}
            job.about.update(end=settings["end"], first_stamp=settings["first_stamp"])
        tokenizer = packed_tokenizer(read_json(job.model, "tokenizer.json"))
        job.about.update(rate=RATE, languages=languages, tokenizer=tokenizer)
        job.about["subtitles"] = self.subtitles
        cutter = SpeechCutter(Detector(detector) if self.vad else None)
        job.write_batches(graph, encoder, read_windows(job, self.column, RATE, cutter.cut))
        if self.vad and (skipped := cutter.heard - cutter.sent) > SKIPPED_SHARE * cutter.heard:
            job.notes.append(
                f"{skipped / RATE / 60:,.1f} of {cutter.heard / RATE / 60:,.1f} minutes seem to "
                f"have no speech, and are not sent; {option('vad', False)} sends them"
            )

    def _prompt(self, job: JobBuilder, settings: Mapping[str, Any]) -> tuple[int, int]:
        """Return the tokens of the language and the task, or -1 for each that is not given."""
        name, known = job.model.name, settings["languages"]
        asked = str(self.language or settings["language"] or "").strip("<|>").lower()
        code = settings["codes"].get(asked, asked)
        if not known:
            if self.translate or code not in ("", "en"):
                raise usage_error(
                    f"{name} knows only English.", "Use a model without .en in its name."
                )
            return -1, -1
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
