"""Transcribe real speech in a sandbox, as whole jobs, and with faster-whisper.

    python -m tests.bench.speech whisper-tiny|whisper-base|whisper-small MINUTES [--sandbox]

Figures are processor seconds for a minute of the recording, on one thread. ``preparing`` is the
publisher's reading, voice detection and features, which faster-whisper's figure includes. Neither
that nor the sandbox's includes loading the model. Jobs run on two volunteers that have it loaded;
the publisher's loading, trial and audits count. The recording has 18 minutes, and jobs get it as
often as ``MINUTES`` needs. ``--sandbox`` leaves out the jobs and faster-whisper.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import soundfile
import trio

from p2pfleet import Client
from p2pfleet.convert import Converter, find_model
from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.models import store_model
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.builder import PreparedTask
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.transcribe import Transcribe
from tests.bench.accounting import SHARES, cpu_s
from tests.sound import recordings, tiny

MINUTE = 60 * recordings.RATE
BATCH = 8
"""faster-whisper's batched pipeline takes three quarters of the time of its sequential mode."""


async def in_sandbox(task: PreparedTask) -> float:
    stored: dict[Cid, bytes] = {}

    def keep(data: bytes) -> Cid:
        stored[cid := cid_of(data)] = data
        return cid

    model, weights, _ = store_model(task.model, keep, separate=True)
    async with open_sandbox(SandboxConfig(idle=False, nice=0), stored.__getitem__) as sandbox:
        child = await sandbox.load(
            model, Limits(2**33, 900_000, 2**26), RunOptions(weights=weights)
        )
        return (
            sum([(await child.execute(one)).cpu_us for _, one in read_bundles(task.inputs)]) / 1e6
        )


def job(client: Client, model: Path, files: list[Path], **terms: Any) -> dict[str, float]:
    before, bounds = cpu_s(os.getpid()), []
    segments = client.transcribe(
        model, files, language="en", on_bound=bounds.append, resume=False, **terms
    )
    spent = {SHARES[kind]: used - before[kind] for kind, used in cpu_s(os.getpid()).items()}
    assert any(one.text for one in segments)
    assert bounds[0].executed < bounds[0].units or bounds[0].units == 1, "volunteers computed it"
    return {"": sum(spent.values()), **{f": {kind}": used for kind, used in spent.items()}}


def measure(name: str, minutes: float, scratch: Path, alone: bool) -> dict[str, float]:
    if name == "random":
        model, samples = tiny.whisper(scratch / "model"), tiny.bursts(60 * minutes)
    else:
        model = find_model(f"hf:openai/{name}", Transcribe(), Converter(lambda _: True)).onnx.parent
        samples, _ = soundfile.read(recordings.long_recording()[0], round(minutes * MINUTE))
    copies = range(round(minutes * MINUTE / len(samples)))
    files = [tiny.wav(scratch / f"{n}.wav", samples * 0.9**n) for n in copies]
    start = time.process_time()
    task = prepare_task(Transcribe(language="en"), model, files[0], scratch)
    figures = {"preparing": time.process_time() - start, "MB": task.inputs.stat().st_size / 1e6}
    figures["sandbox"] = trio.run(in_sandbox, task)
    if not alone:
        for precision in ("float32", "int8") * (name != "random"):
            figures[precision] = recordings.rival(name, files[0], precision, BATCH)["s"]
        with Client.local(2) as client:
            client.transcribe(model, tiny.wav(scratch / "warm.wav", samples[:48_000]), resume=False)
            for terms, given in (("default terms", {}), ("quorum 1", {"quorum": 1})):
                spent = job(client, model, files, **given)
                figures |= {terms + key: used / len(files) for key, used in spent.items()}
    return {key: value * MINUTE / len(samples) for key, value in figures.items()}


if __name__ == "__main__":
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        os.environ["P2PFLEET_LOCAL_DIR"] = temporary
        found = measure(sys.argv[1], float(sys.argv[2]), Path(temporary), "--sandbox" in sys.argv)
        print(json.dumps(found))
