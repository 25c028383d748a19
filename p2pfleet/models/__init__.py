"""Find a published model and turn it into what volunteers take.

``resolve_model`` finds the ONNX file on disk or on the Hugging Face Hub. ``read_model`` folds its
side files in, removes ZipMap and rewrites tied embeddings; ``store_model`` also takes models above
2 GiB. All run outside the sandbox on a file that may be hostile, so they use
neither ``onnx`` nor ``onnxruntime``, only a bounded reader of the protobuf wire format.
"""

from p2pfleet.models.layout import ModelSource, NotOnnx, Repository
from p2pfleet.models.reading import model_files, read_model, read_parts
from p2pfleet.models.resolving import hub_spec, open_repository, resolve_model
from p2pfleet.models.weights import store_model, write_weights

__all__ = [
    "ModelSource",
    "NotOnnx",
    "Repository",
    "hub_spec",
    "model_files",
    "open_repository",
    "read_model",
    "read_parts",
    "resolve_model",
    "store_model",
    "write_weights",
]
