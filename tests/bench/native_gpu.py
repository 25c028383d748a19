"""Compare a native GPU with onnxruntime on a real model, and count the transfers of its calls.

    python -m tests.bench.native_gpu FOLDER [OPTION=VALUE...]

FOLDER is a converted language model. The device and the Python are those of ``make test-gpu``.
The options are those of ``tests/native_gpu/answers.py``.
"""

from __future__ import annotations

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.native_gpu.environment import in_pytorch
from tests.native_gpu.models import Published, answered, distance

PROMPTS = [
    "What is the capital of Australia?", "Translate into French: the train is late.",
    "Name three prime numbers above fifty.", "Why is the sky blue?", "今天天气怎么样",
    "Write a line of Python that reverses a list.", "Is a whale a fish?",
    "Summarise: the committee met twice, and postponed its vote both times.",
]  # fmt: skip
SCHEMA = {"type": "object", "properties": {"easy": {"type": "boolean"}}, "required": ["easy"]}
TASKS = {
    "free text": Generate(max_tokens=12, think=False),
    "sampled": Generate(max_tokens=12, think=False, temperature=0.7, top_p=0.9),
    "a schema": Generate(schema=SCHEMA, think=False),
    "choices": Generate(choices=["science", "language", "other"], think=False),
}


def compare(model: Path, name: str, folder: Path, options: dict[str, str]) -> None:
    task = prepare_task(TASKS[name], model, PROMPTS, folder)
    units = [one for _, one in read_bundles(task.inputs)]
    published = Published.of(model, task.decoding, task.masks and task.masks.read_text())
    found, outputs = answered(published, units, folder, **options)
    error = distance(published, units, outputs)
    print(f"{name}: {len(units)} equal answers, sketches {error:.1e}, {found}")
    if name == "choices":
        print(in_pytorch("fake_cuda.py", folder))


if __name__ == "__main__":
    for name in TASKS:
        with TemporaryDirectory() as scratch:
            compare(
                Path(sys.argv[1]), name, Path(scratch), dict(o.split("=") for o in sys.argv[2:])
            )
