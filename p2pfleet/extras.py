"""Check for optional packages, and name the command that installs a missing one."""

import importlib
from importlib.util import find_spec

from p2pfleet.core.errors import P2pfleetError, usage_error

PACKAGES = {
    "data": {"pyarrow": "pyarrow"},
    "models": {
        "filelock": "filelock",
        "huggingface_hub": "huggingface-hub",
        "jsonschema": "jsonschema",
        "onnx": "onnx",
        "openpyxl": "openpyxl",
        "outlines_core": "outlines-core",
        "PIL": "pillow",
        "pip": "pip",
        "pyarrow": "pyarrow",
        "pypdfium2": "pypdfium2",
        "soundfile": "soundfile",
        "soxr": "soxr",
        "tokenizers": "tokenizers",
    },
    "train": {"sklearn": "scikit-learn", "threadpoolctl": "threadpoolctl"},
    "sklearn": {"sklearn": "scikit-learn", "skl2onnx": "skl2onnx"},
    "torch": {"torch": "torch", "onnx": "onnx", "onnxscript": "onnxscript"},
}
"""For each extra, the modules that it provides and their package names."""
_LIMITED = {"scikit-learn": '"scikit-learn<1.10"'}  # as in pyproject.toml, which says why


def need(extra: str) -> None:
    """Import every module of ``extra``, or raise :class:`P2pfleetError`."""
    for module, package in PACKAGES[extra].items():
        try:
            importlib.import_module(module)
        except ImportError as error:
            message = f"this needs the package {package}, which cannot be imported: {error}."
            raise _missing(message, extra) from None


def require(module: str, purpose: str) -> None:
    """Raise :class:`P2pfleetError` if ``module`` is not installed, without importing it.

    ``purpose`` starts the message, as in "reading papers.csv".
    """
    if find_spec(module) is None:
        extra = next(name for name, modules in PACKAGES.items() if module in modules)
        package = PACKAGES[extra][module]
        raise _missing(f"{purpose} needs the package {package}, which is not installed.", extra)


def _missing(message: str, extra: str) -> P2pfleetError:
    # By name: pip, asked for p2pfleet[extra], would resolve libp2p again and compile fastecdsa.
    names = " ".join(_LIMITED.get(name, name) for name in PACKAGES[extra].values())
    return usage_error(message, f"Install it with: pip install {names}")
