"""Every family that the converter's builder writes, at every precision, against onnxruntime."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
import trio
from PIL import Image

from p2pfleet.convert import Converter, find_model
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.medium import PICTURE_ENCODER
from p2pfleet.tasks.task import prepare_task
from tests.convert.families import FAMILIES, LONG_TOKENS, OLDER_FAMILIES, TRACED
from tests.generation.seeing import pixels
from tests.generation.tiny_model import chat
from tests.native_gpu.models import HALF_TOLERANCE, Published, distance, largest_error, on_gpu
from tests.support.models.converter import library
from tests.support.models.families import folder, write_settings

__all__ = ["folder"]

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

BUILT = {
    name: one
    for name, one in (FAMILIES | OLDER_FAMILIES).items()
    if name not in (*TRACED, "Olmo")  # PyTorch exports that too
}


@pytest.fixture(scope="module")
def _models(folder):
    for family, config in BUILT.items():
        write_settings(folder / family, config)
    library("build_and_answer", "", {family: ([chat("user Hello")], {}) for family in BUILT})


@pytest.mark.usefixtures("_models")
@pytest.mark.parametrize("family", BUILT)
def test_a_family_is_within_half_of_the_tolerances(family):
    model = find_model(family, Generate(), Converter())
    for precision in (None, "int8", "int4"):
        rounded = find_model(model.onnx, Generate(), Converter(), precision)
        longest = 300 if precision else min(4400, LONG_TOKENS.get(family, 300))
        error = trio.run(largest_error, rounded.onnx.parent, longest)
        print(f"RESULT {family} {precision or 'float32'}: {error:.1e}")
        assert error < HALF_TOLERANCE


@pytest.mark.parametrize("name", ["qwen", "hf:HuggingFaceTB/SmolVLM-256M-Instruct"])
def test_an_encoder_of_pictures_is_within_half_of_the_tolerances(
    folder, tmp_path, name, monkeypatch
):
    monkeypatch.setenv("USE_HUB_KERNELS", "NO")
    for seed, size in enumerate([(420, 200), (150, 500)]):
        Image.fromarray(pixels(seed)).resize(size).save(f"{seed}.png")
    if name == "qwen":
        Path("rows.json").write_text(json.dumps({"pictures": []}))
        script = Path(__file__).parents[1] / "convert" / "tuned_models.py"
        python = Converter().python("a test")
        subprocess.run([python, script, "seeing", Converter().peft(python)], check=True)
    task = Generate(prompt="Describe {picture}", pictures=True, max_tokens=12, longest_side=512)
    model = find_model(name, task, Converter(), tower=lambda: PICTURE_ENCODER).onnx.parent
    prepared = prepare_task(task, model, [{"picture": f"{n}.png"} for n in range(2)], tmp_path)
    published = Published.of(model, prepared.decoding)
    units = [one for _, one in read_bundles(prepared.inputs)]
    assert all(b"pixels" in one for one in units)
    error = distance(published, units, trio.run(on_gpu, published, units))
    print(f"RESULT {name}: {error:.1e}")
    assert error < HALF_TOLERANCE
