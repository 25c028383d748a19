"""Export a language model to ONNX, and record what transformers computes for the probes.

This script is run like ``exporter.py``, in the converter's environment. ``PROBES`` also has the
settings ``precision``, ``record_only``, ``trial`` (the weights are not there yet), ``builder``
(whether onnxruntime-genai's may be tried), ``sees`` (whether to add the encoder of pictures) and
``memory`` (the machine's, in bytes). Beside it, the file ``step`` gets the current step, and
``traced`` is made when PyTorch's exporter is used.
"""

from __future__ import annotations

import gc
import inspect
import json
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import transformers
from torch.nn import functional

if TYPE_CHECKING:
    from p2pfleet.convert import exporter, quantiser
    from p2pfleet.convert.language import (
        decoder_graph,
        mapped_model,
        miniature,
        picture_graph,
        picture_probes,
        text_model,
    )
else:
    sys.path.append(str(Path(__file__).parent))
    import exporter
    import quantiser
    from language import (
        decoder_graph,
        mapped_model,
        miniature,
        picture_graph,
        picture_probes,
        text_model,
    )

ANSWER_TOKENS = 12
LOSS_TOKENS = 256
CALIBRATION = Path(__file__).with_name("calibration.txt")
"""A text of mixed kinds. It shares no sentence with the passage on which the loss is measured."""
CALIBRATION_TOKENS = 512
PICTURE_TOKENS = 2
"""The positions that are compared after a picture. Each takes a pass of the encoder."""
SKETCH_COLUMNS = 4
LIBRARY_BYTES = 5 * 10**8
"""The memory of PyTorch and transformers themselves."""
_OF_TOKENS = ("input_ids", "attention_mask")


@contextmanager
def refusing(reason: str) -> Iterator[None]:
    """Turn a library's error in the block into a refusal. The log gets the error itself."""
    try:
        yield
    except exporter.Refusal, OSError, MemoryError:
        raise
    except Exception as error:
        raise exporter.Refusal(reason) from error


def export(
    source: Path,
    target: Path,
    builder: bool,
    rounding: quantiser.Rounding,
    step: Callable[[str], object] = print,
    processor: picture_probes.PictureProcessor | None = None,
) -> None:
    """Write model.onnx, with the builder if it may be tried and succeeds, else with PyTorch.

    With a ``processor``, the model gets its encoder of pictures.
    """
    graph, shown = None, -1

    def progress(share: float) -> None:
        nonlocal shown
        if shown != (shown := int(share * 5)):
            step(f"writing the weights in {rounding.precision} ({shown / 5:.0%})")

    try:
        graph = decoder_graph.build(load(source), source) if builder else None
    except Exception:
        traceback.print_exc()
    if not graph:
        step("exporting with PyTorch")
        target.with_name("traced").touch()
        library = load(source)  # again, because the builder changes the model
        with refusing(f"no exporter can export its architecture {type(library.model).__name__}"):
            graph = decoder_graph.trace(library)
    embeddings = picture_graph.embeddings_of(graph[0].graph) if processor else ""
    quantiser.write_model(*graph, rounding, target, progress)
    if processor:
        step("writing the encoder of pictures")
        library = load(source)
        if missing := library.missing_beside:
            raise exporter.Refusal(f"its weights lack {len(missing)} tensors, such as {missing[0]}")
        picture_graph.add_encoder(
            target, embeddings, library.whole, library.stored, processor.images
        )
        exporter.write(target / picture_probes.SETTINGS_FILE, processor.settings)


def trial(source: Path, target: Path, probes: Mapping[str, Any]) -> None:
    """Refuse from the configuration what would fail later, and export a small copy for its check.

    If no copy can be made, the model's context is cut to the first length at which its behaviour
    changes, so that nothing unchecked is used.
    """
    whole = text_model.read_config(source)
    with refusing("transformers cannot build a language model from its config.json"):
        outer = text_model.without_weights(whole)
    for name, one in inspect.signature(outer.forward).parameters.items():
        is_required = one.default is one.empty and one.kind is one.POSITIONAL_OR_KEYWORD
        if is_required and name != "input_ids":
            raise exporter.Refusal(f"it answers no text without the input {name}")
    with refusing("its language model cannot be separated from its other parts"):
        model = text_model.language_model(outer)
    config, folder = text_model.text_config(whole), target.with_name("miniature")
    if config is not whole:
        config.to_json_file(target / "config.json", use_diff=False)
    try:
        miniature.write(config, folder)
    except Exception:
        traceback.print_exc()
        decoder_graph.refuse_states(model)
        if lengths := miniature.lengths(config):
            settings = json.loads((target / "config.json").read_bytes())
            settings["max_position_embeddings"] = min(lengths)
            exporter.write(target / "config.json", settings)
    else:
        export(folder, folder, probes["builder"], quantiser.Rounding("float32"))
    refuse_size(model, quantiser.Rounding(probes["precision"]), probes["memory"])


def refuse_size(model: Any, rounding: quantiser.Rounding, memory: float) -> None:
    """Refuse a model whose weights cannot be rounded, or whose conversion exceeds ``memory``."""
    count, matrices = model.num_parameters(), [one for one in model.parameters() if one.ndim > 1]
    left = [one for one in matrices if not rounding.applies(one)]
    share = sum(one.numel() for one in left) / count
    if rounding.precision != "float32" and share > quantiser.MOST_UNROUNDED:
        what = f"matrices whose width is not divisible by {quantiser.BLOCK}"
        if max(left, key=lambda one: one.numel()).ndim > 2:
            what = "experts"
        raise exporter.Refusal(
            f"its {what} cannot be rounded to {rounding.precision}, and are {share:.0%} of its "
            f"weights; in float32 the model has {4 * count / 1e6:,.0f} MB"
        )
    needed = LIBRARY_BYTES + rounding.memory([one.numel() for one in matrices])
    if not mapped_model.is_mappable(model):
        needed += 4 * count
    if needed > memory:
        raise exporter.Refusal(
            f"that needs at least {needed / 1e9:.1f} GB of memory, and this machine has "
            f"{memory / 1e9:.1f} GB"
        )


def calibrate(source: Path, tokenizer: Any, rounding: quantiser.Rounding) -> None:
    """Show ``rounding`` the inputs of each product, in one pass with the original weights."""
    library = load(source)
    context = getattr(library.model.config, "max_position_embeddings", CALIBRATION_TOKENS)
    ids = tokenizer(CALIBRATION.read_text("utf-8"))["input_ids"][: min(CALIBRATION_TOKENS, context)]
    library.logits(ids, 1, quantiser.Rounding("float32"), rounding.calibrate)


def load(source: Path) -> mapped_model.MappedModel:
    """Load the model. The library fills missing weights with random numbers, so refuse those."""
    gc.collect()  # an earlier copy
    library = mapped_model.MappedModel(source)
    if missing := library.missing:
        raise exporter.Refusal(f"its weights lack {len(missing)} tensors, such as {missing[0]}")
    exporter.check_own_code(library.model, library.unused)
    return library


def answer(
    library: mapped_model.MappedModel,
    rounding: quantiser.Rounding,
    prompt: list[int],
    forced: Any,
    pictures: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return the best token, and its sketch, after the prompt and after each ``forced`` token."""
    logits = library.logits(prompt + forced, len(forced) + 1, rounding, pictures=pictures).numpy()
    starts = np.arange(SKETCH_COLUMNS) * logits.shape[1] // SKETCH_COLUMNS
    sketch = np.maximum.reduceat(logits, starts, axis=1) - logits.max(1, keepdims=True)
    best = logits.argmax(1).tolist()
    return {"prompt": prompt, "forced": forced, "best": best, "sketch": sketch.tolist()}


def picture_answer(
    library: mapped_model.MappedModel,
    rounding: quantiser.Rounding,
    inputs: Mapping[str, Any],
    forced: list[int],
) -> dict[str, Any]:
    """Return :func:`answer` for the ``inputs`` of a prompt with a picture."""
    further = {name: one for name, one in inputs.items() if name not in _OF_TOKENS}
    if (kinds := further.get("mm_token_type_ids")) is not None:
        further["mm_token_type_ids"] = functional.pad(kinds, (0, len(forced)))
    return answer(library, rounding, inputs["input_ids"][0].tolist(), forced, further)


def end_tokens(source: Path, config: Any) -> list[int]:
    """Return the tokens at which transformers ends an answer."""
    if (source / "generation_config.json").exists():
        config = transformers.GenerationConfig.from_pretrained(source)
    ends = getattr(config, "eos_token_id", None)
    return [] if ends is None else [ends] if isinstance(ends, int) else list(ends)


def main(_kind: str, source: Path, target: Path, probes_file: Path) -> None:
    """Convert the language model in ``source``."""
    probes: Mapping[str, Any] = json.loads(probes_file.read_bytes())
    step = probes_file.with_name("step").write_text
    rounding = quantiser.Rounding(probes.get("precision", "float32"))
    tokenizer = exporter.tokenizer_of(source, target)
    processor = None
    if probes.get("sees"):
        with refusing("transformers cannot read the settings for its pictures"):
            config = text_model.read_config(source)
            processor = picture_probes.PictureProcessor(source, config, tokenizer)
    if probes.get("trial"):
        step("trying a small copy with random weights")
        trial(source, target, probes)
        exporter.write(probes_file.with_name("checks.json"), [])
        return
    if not probes.get("record_only"):
        if rounding.precision == "int4":
            step("computing a calibration text with the original weights")
            calibrate(source, tokenizer, rounding)
        try:
            export(source, target, probes["builder"], rounding, step, processor)
        except quantiser.Unsuitable as error:
            raise exporter.Refusal(error) from None
    library = load(source)
    config = library.model.config
    context = getattr(config, "max_position_embeddings", probes["longest"])
    passage = tokenizer(probes["passage"])["input_ids"][: min(LOSS_TOKENS, context)]
    answers: list[Any] = []
    for name, text in probes["prompts"].items():
        step(f"computing {name} with transformers")
        if tokenizer.chat_template:
            chat = [{"role": "user", "content": text}]
            prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
        else:
            prompt = tokenizer(text)["input_ids"]
        fits = len(prompt) + ANSWER_TOKENS <= context
        answers.append(
            answer(library, rounding, prompt, passage[1:ANSWER_TOKENS]) if fits else None
        )
    if rounding.precision != "float32":
        step("computing a test text with the original weights")
        logits = library.logits(passage, len(passage), quantiser.Rounding("float32"))
        np.savez(probes_file.with_name("original.npz"), tokens=passage, logits=logits.numpy())
    check: exporter.Check = {"task": "generate", "probes": "prompts"}
    check["options"] = {"max_tokens": ANSWER_TOKENS}
    check |= {"answers": answers, "end_tokens": end_tokens(source, config)}
    checks = [check]
    if processor:
        step("computing two pictures with transformers")
        given = map(processor.inputs, probes["questioned"].values())
        seen = [picture_answer(library, rounding, one, passage[1:PICTURE_TOKENS]) for one in given]
        options = check["options"] | processor.options() | {"prompt": picture_probes.QUESTION}
        checks.append(check | {"probes": "questioned", "options": options, "answers": seen})
    exporter.write(probes_file.with_name("checks.json"), checks)


if __name__ == "__main__":
    exporter.run(main)
