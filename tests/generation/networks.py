"""Generation jobs on a small network of real nodes."""

from __future__ import annotations

import sys
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from p2pfleet.core.wire.batches import decode_batch
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.runtime.crypto.private_jobs import UnitCipher
from p2pfleet.tables.inputs.bundle_file import SUFFIX, BundleWriter
from tests.e2e import small_network as small
from tests.e2e.local import COMMAND
from tests.generation import masked
from tests.generation.tiny import prompt_files, tokens_of

CHECKOUT = Path(__file__).parents[2]


def volunteer(net, role="honest", package=None, **keys):
    """Start ``volunteer.py``; ``package`` is a folder with another onnxruntime."""
    ordinary, program = small._node, [sys.executable, "-m", "tests.generation.volunteer"]
    if package:
        program = ["env", f"PYTHONPATH={package}:{CHECKOUT}", *program]

    def node(*arguments, **more):
        process = ordinary(*arguments, **more)
        process._arguments = [*program, role, *process._arguments[len(COMMAND) :]]
        return process

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(small, "_node", node)
        return net.volunteer(**{"slots": 1, **keys})


def publish(net, model, prompts, decoding, masks=(), version=1, **terms):
    """Publish ``prompts`` for the ONNX bytes or file ``model``, and return the job's id.

    ``masks`` has the number of each prompt's mask in ``masked.encoded(version)``.
    """
    folder = net.folder / f"job-{len(list(net.folder.iterdir()))}"
    folder.mkdir()
    if isinstance(model, bytes):
        (folder / "model.onnx").write_bytes(model)
        model = folder / "model.onnx"
    files = prompt_files(folder, prompts)
    if masks:
        files = [folder / f"prompts{SUFFIX}"]
        with closing(BundleWriter(files[0])) as writer:
            for prompt, mask in zip(prompts, masks, strict=True):
                writer.add(prompt_bundle(prompt, mask=mask), "")
        (folder / "masks.txt").write_text(masked.encoded(version))
        terms["masks"] = str(folder / "masks.txt")
    return net.submit(
        model, files, decoding=msgspec.to_builtins(decoding), **{"quorum": 2, **terms}
    )


def answers(net, job, count):
    """Return the tokens of each prompt's settled answer."""
    return [tokens_of(one) for one in outputs(net, job, count)]


def outputs(net, job, count):
    found, batch = [], net.owner.client.call("job", job=job)["batch"]
    for row in net.owner.client.call("answers", job=job, units=[*range(-(-count // batch))]):
        data = (net.owner.data_dir / row["path"]).read_bytes()[row["offset"] :][: row["length"]]
        if row["key"]:
            key, salt = bytes.fromhex(row["key"]), bytes.fromhex(row["salt"])
            data = UnitCipher(key, salt, row["unit"]).decrypt("output", data)
        found += decode_batch(data) if batch > 1 else [data]
    return found
