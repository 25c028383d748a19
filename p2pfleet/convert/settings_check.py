"""Refuse a checkpoint by its settings alone, before its weights are downloaded."""

from p2pfleet.convert.checkpoint import Checkpoint
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.models import ModelSource
from p2pfleet.tasks.model_config import read_json


def check_settings(checkpoint: Checkpoint, model: ModelSource) -> None:
    """Refuse now what the task would refuse after the download and the conversion."""
    from p2pfleet.tasks.chat_pairs import PairTemplate, takes_messages
    from p2pfleet.tasks.pictures.config import read_picture_config
    from p2pfleet.tasks.sentence_modules import check_no_modules
    from p2pfleet.tasks.text.config import transformer_config

    kind = checkpoint.kind
    try:
        if kind == "text encoder":
            transformer_config(model)
        elif kind in ("text classifier", "reranker"):
            check_no_modules(model, scores_tokens=kind == "reranker")
            if takes_messages(model):
                PairTemplate(model)
        elif kind.startswith("picture") and "architecture" not in read_json(model, "config.json"):
            read_picture_config(model, None, [])
    except P2pfleetError as error:
        if "hf:" not in error.advice:
            error.advice += f" {checkpoint.example()}"
        raise
