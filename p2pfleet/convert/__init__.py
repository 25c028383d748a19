"""Convert a model with safetensors weights to ONNX, on the publisher.

``checkpoint`` decides what the model is and refuses what is unsafe. ``staging`` fetches its files
and lets ``merger`` apply an adapter. ``exporter`` runs in the ``environment`` and also records the
answers of the model's own library, which ``proof`` compares with ours. ``conversion`` joins these
steps and caches the result. ``published`` applies the same proof to a repository's own ONNX file.
"""

from p2pfleet.convert.conversion import find_model
from p2pfleet.convert.environment import Converter

__all__ = ["Converter", "find_model"]
