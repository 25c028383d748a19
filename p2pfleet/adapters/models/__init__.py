"""Find a published model and turn it into the one self-contained file that volunteers take.

``resolve_model`` finds the ONNX file on disk or on the Hugging Face Hub. ``read_model`` folds its
side files in and removes ZipMap. Both run outside the sandbox on a file that may be hostile, so
they use neither ``onnx`` nor ``onnxruntime``, only a bounded reader of the protobuf wire format.
"""

from __future__ import annotations

from p2pfleet.adapters.models.layout import ModelSource
from p2pfleet.adapters.models.reading import read_model
from p2pfleet.adapters.models.resolving import resolve_model

__all__ = ["ModelSource", "read_model", "resolve_model"]
