"""Write an encoder with a fitted head as a model that ``classify`` runs."""

from __future__ import annotations

import json
import shutil
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.core.errors import option, usage_error
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.evidence.folder import check_writable
from p2pfleet.models.side_files import LOCATION
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.class_scores import SPREAD, TRAINING_RECORD
from p2pfleet.tasks.embed import OUTPUT, Embed, embed_pictures
from p2pfleet.tasks.medium import PICTURES, SOUNDS
from p2pfleet.tasks.model_config import read_json
from p2pfleet.tasks.model_file import ModelFile
from p2pfleet.tasks.sentence_modules import MODEL_CONFIG
from p2pfleet.tasks.text.config import transformer_config

if TYPE_CHECKING:
    from p2pfleet.tasks.train.head import Head, Trained

_MODEL, _SENTENCES = "model.onnx", "sentence_bert_config.json"
_COPIED = (
    "preprocessor_config.json", "processor_config.json", "special_tokens_map.json",
    "tokenizer.json", "tokenizer_config.json", "vocab.txt",
)  # fmt: skip
_FILES = (_MODEL, LOCATION, *_COPIED, "config.json", MODEL_CONFIG, _SENTENCES)
_OF_OTHER_HEAD = ("architectures", "label2id", "label_names", "num_classes", "num_labels")


def check_folder(folder: Path) -> None:
    """Raise :class:`P2pfleetError` unless ``folder`` is new, empty, or an earlier training's."""
    with os_errors_explained(folder):
        is_free = not folder.exists() or (folder.is_dir() and not any(folder.iterdir()))
        if not is_free and not (folder / TRAINING_RECORD).is_file():
            raise usage_error(
                f"{folder} exists, and is no model that p2pfleet has trained.",
                f"Name a new folder with {option('output')}.",
            )
    check_writable(folder, folder=True)


class FrozenEncoder:
    """The model of ``job`` up to the vector that ``embed`` computes, with its original inputs."""

    def __init__(self, job: JobBuilder, embed: Embed) -> None:
        self._graph = graph = job.graph()
        graph.prefix = "trained/"
        self._settings: dict[str, Any] = {}
        if (medium := graph.medium()) is SOUNDS:
            raise usage_error(
                f"{graph.name} takes sound, and a head is trained only for texts or pictures.",
                "Use embed, and fit a model of your own on its vectors.",
            )
        medium.check_options(graph.name, embed)
        if medium is PICTURES:
            embed_pictures(graph, job, embed)
        else:
            texts, prefix, _ = embed.of_texts(graph, job)
            lower = bool(transformer_config(job.model).get("do_lower_case"))
            self._settings[_SENTENCES] = {"max_seq_length": texts.limit, "do_lower_case": lower}
            if prefix:
                prompts = {"prompts": {"trained": prefix}, "default_prompt_name": "trained"}
                self._settings[MODEL_CONFIG] = prompts
        self._source, self._file = job.model, ModelFile.read(job.model.onnx)

    def write(self, head: Head, trained: Trained, name: str) -> None:
        """Write ``trained.folder``. A number is called ``name``. It can be called only once."""
        graph, source, folder = self._graph, self._source, trained.folder
        product = graph.add("MatMul", graph.cast(OUTPUT), graph.constant(head.matrix))
        graph.redirect(
            graph.add("Add", product, graph.constant(head.bias)), "logits", len(head.bias)
        )
        stated = read_json(source, "config.json").items()
        config = {key: value for key, value in stated if key not in _OF_OTHER_HEAD}
        config["id2label"] = dict(enumerate([one.label for one in trained.classes] or [name]))
        config["problem_type"] = "single_label_classification" if trained.classes else "regression"
        config |= {} if trained.classes else {SPREAD: head.spread}
        record = {"encoder": source.name, **asdict(trained)}
        del record["folder"]
        settings = {TRAINING_RECORD: record, "config.json": config, **self._settings}
        with os_errors_explained(folder):
            folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(".part", ".", folder) as temporary:
                part = Path(temporary)
                for file, content in settings.items():
                    (part / file).write_text(json.dumps(content, indent=2), "utf-8")
                for path in filter(None, map(source.file, _COPIED)):
                    shutil.copyfile(path, part / path.name)
                self._file.save(graph, part / _MODEL)
                # No model is there while its settings change, or it could get another's labels.
                for file in _FILES:
                    (folder / file).unlink(missing_ok=True)
                for path in sorted(part.iterdir(), key=lambda one: one.name == _MODEL):
                    path.replace(folder / path.name)
