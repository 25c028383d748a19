"""Time a default volunteer of a laptop, and llama.cpp beside it.

    python -m tests.bench.volunteer smollm3|smollm2 [--works text,schema,choices,embed]
        [--only ours,llama]

The laptop has 8 cores and 16 GB, so its volunteer has 7 slots and 8 GiB. A volunteer with those
settings computes a whole job, and the publisher computes none of it. On a machine with fewer cores,
the children take turns, and a child for all slots gets only a thread for each core.

Figures are the processor time of the volunteer's node and sandboxes, from before the download of
the model. llama.cpp has one thread, and its time leaves out loading. The machine must be quiet.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import asdict

from p2pfleet import Client
from p2pfleet.config.machine_share import share_of
from p2pfleet.tasks.generate import Generate
from p2pfleet.tasks.task import prepare_task
from tests.bench import embedders
from tests.bench.accounting import cpu_s
from tests.bench.generation import LLAMA, gguf, rival
from tests.bench.quantised import MODELS, converted, rate
from tests.bench.sandboxed import work_of
from tests.bench.slots import MB, memory_of
from tests.e2e.small_network import small_network
from tests.foreground import sitecustomize
from tests.generation.classes import TOPICS
from tests.generation.exports import tools
from tests.support.e2e.releases import released
from tests.support.generation.reviews import PROMPT, SCHEMA, reviews

LAPTOP = share_of(8, 16_384)
TASKS = (
    "Describe {} in one sentence.",
    "Suggest a title for a book about {}, and say who should read it.",
    "Write a poem of four lines about {}.",
    "Name three short facts about {}.",
    "Explain {} to a child in one paragraph.",
    "What do people get wrong about {}?",
)
PROMPTS = [task.format(topic) for topic in TOPICS[:8] for task in TASKS]
LABELS, SENTENCES, MAX_TOKENS = 16, 3_000, 64
TUNING = ({}, {"flash": False})
"""A cache for each sequence, in place of a unified one, takes over twice as long."""
TERMS = {"quorum": 1, "audit": 0, "own_cores": 0}


def compute(client, work, model):
    """Return the rows of a job, and how many tokens or rows they count as."""
    if work == "embed":
        texts = embedders.sentences(SENTENCES)
        rows = client.embed(f"hf:{embedders.MODEL}", texts, resume=False, **TERMS)
        return rows.argmax(1).tolist(), len(rows)
    form = {"schema": {"schema": SCHEMA}, "choices": {"choices": ["positive", "negative"]}}
    form["text"] = {"max_tokens": MAX_TOKENS}
    texts = PROMPTS if work == "text" else [PROMPT.format(one) for one in reviews()[:LABELS]]
    answers = client.generate(model, texts, think=False, resume=False, **form[work], **TERMS)
    rows = [list(one.tokens) for one in answers]
    return rows, sum(map(len, rows)) if work == "text" else len(rows)


@contextmanager
def memory_samples(node):
    """Yield a list that gets the memory of a node and its sandboxes every two seconds."""
    samples, ended = [0], threading.Event()

    def watch():
        while not ended.wait(2):
            samples.append(memory_of([node, *node.children(recursive=True)], node.pid))

    (thread := threading.Thread(target=watch)).start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()


def on_volunteer(work, model, code, folder):
    """Return the figures of a volunteer that has ``code`` on its import path."""
    with small_network(folder) as net:
        with released(code):
            volunteer = net.volunteer(**asdict(LAPTOP))
        pid, began = volunteer.process.pid, time.monotonic()
        before = sum(cpu_s(pid).values())
        with (
            Client(data_dir=net.owner.data_dir) as client,
            memory_samples(volunteer.process) as memory,
        ):
            _, count = compute(client, work, model)
        spent = sum(cpu_s(pid).values()) - before
        units = sum(job["units"] for job in net.owner.client.call("jobs"))
        executed = volunteer.status()["executed"]
        # The rate counts only what the volunteer has executed, which may lack a unit.
        assert executed > 0.9 * units, f"the volunteer has computed {executed} of {units} units"
        count *= min(1, executed / units)
        threads = [one.num_threads() for one in volunteer.children()]
    shutil.rmtree(folder)
    found = {"rate": count / spent, "count": count, "cpu_s": spent, "threads": threads}
    found |= {"executed": executed, "units": units, "peak_mb": max(memory) // MB}
    return found | {"wall_s": time.monotonic() - began}


def with_llama(name, model, scratch):
    """Return the figures of llama.cpp's best settings, with all prompts in one batch."""
    task = Generate(think=False, max_tokens=MAX_TOKENS)
    work = work_of(prepare_task(task, model, PROMPTS, scratch))
    given = tools("llama") / "python", "llama", gguf(MODELS[name], "Q4_0"), work
    runs = [rival(*given, together=len(PROMPTS), **LLAMA | change) for change in TUNING]
    return {"rate": max(map(rate, runs)), "rates": list(map(rate, runs))}


def measure(name, work, only, scratch):
    model, found = converted(name, "int4").resolve(), {}
    if "ours" in only:
        # With this on its import path, a node's sandboxes run at llama.cpp's priority.
        found["ours"] = on_volunteer(
            work, model, Path(sitecustomize.__file__).parent, scratch / "net"
        )
    if "llama" in only and work == "text":
        found["llama"] = with_llama(name, model, scratch)
    print(work, found, file=sys.stderr)
    return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("name", choices=MODELS)
    parser.add_argument("--works", default="text,schema,choices,embed")
    parser.add_argument("--only", default="ours,llama")
    given = parser.parse_args()
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        how = given.only.split(","), Path(temporary)
        print(json.dumps({one: measure(given.name, one, *how) for one in given.works.split(",")}))
