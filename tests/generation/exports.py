"""Export a published language model with the standard exporters, for ``long`` tests.

The first call installs torch, transformers and both exporters into ``.cache/generation``. Set
``P2PFLEET_TEST_EXPORTS`` to keep the environment and the models in another folder.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FOLDER = Path(
    os.environ.get("P2PFLEET_TEST_EXPORTS") or Path(__file__).parents[2] / ".cache" / "generation"
)
TORCH = "torch==2.16.0"
AMX_CONFIG = Path(__file__).with_name("amx_config.h")
ENVIRONMENTS = {
    "env": (TORCH, "optimum-onnx==0.1.0", "onnxruntime"),
    # The builder needs a newer transformers than optimum, so it gets a layer on top.
    "genai": (TORCH, "onnxruntime-genai==0.18.0", "onnx-ir", "transformers>=5"),
    # Only for the benchmark. It is compiled for this processor, which takes about ten minutes.
    "llama": (
        "llama-cpp-python==0.3.38", "gguf", "--no-binary=llama-cpp-python", "--no-cache-dir",
        "--config-settings=cmake.define.LLAVA_BUILD=OFF",
        "--config-settings=cmake.define.GGML_OPENMP=OFF",
        f'--config-settings=cmake.define.CMAKE_CXX_FLAGS=-include "{AMX_CONFIG}"',
    ),
}  # fmt: skip
BUILDER = ("genai", "python", "-m", "onnxruntime_genai.models.builder", "-m", MODEL, "-e", "cpu")
COMMANDS = {
    "optimum": (
        "env", "optimum-cli", "export", "onnx", "--model", MODEL,
        "--task", "text-generation-with-past",
    ),
    "genai": (*BUILDER, "--extra_options", "hf_token=false", "-p", "fp32", "-o"),
    "genai-int4": (*BUILDER, "--extra_options", "hf_token=false", "-p", "int4", "-o"),
    "genai-pruned": (
        *BUILDER, "--extra_options", "hf_token=false", "prune_lm_head=true", "-p", "fp32", "-o",
    ),
}  # fmt: skip


def call(*command: str | Path) -> None:
    environment = {**os.environ, "ORT_DISABLE_TELEMETRY": "1"}
    environment.pop("PYTHONPATH", None)  # a test's copy of onnxruntime would hide the tools' own
    subprocess.run(command, cwd=FOLDER, env=environment, check=True, timeout=3000)


def tools(name: str = "env") -> Path:
    """Return the ``bin`` folder of one of ``ENVIRONMENTS``, installing it if needed."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    root = FOLDER / name
    if not (root / "installed").exists():
        call(sys.executable, "-m", "venv", name)
        if name == "genai":
            (below,), (above,) = (e.glob("lib/*/site-packages") for e in (tools().parent, root))
            (above / "env.pth").write_text(f"{below}\n")
        call(root / "bin" / "pip", "install", "--quiet", *ENVIRONMENTS[name])
        (root / "installed").touch()
    return root / "bin"


def exported(kind: str) -> Path:
    """Return the folder of the export ``kind`` (a key of ``COMMANDS``), making it if needed."""
    folder = FOLDER / f"smollm2-{kind}"
    if not folder.exists():
        environment, program, *arguments = COMMANDS[kind]
        partial = folder.with_suffix(".partial")
        call(tools(environment) / program, *arguments, partial)
        partial.rename(folder)
    return folder


if __name__ == "__main__":
    for name in sys.argv[1:] or COMMANDS:
        print(exported(name), flush=True)
