"""Run a decoder on a browser's GPU."""

from __future__ import annotations

import contextlib
import json
import threading
import uuid
from contextlib import asynccontextmanager

import msgspec
import psutil
from msgspec.structs import replace

from p2pfleet.adapters.browser import admission
from p2pfleet.config.machine_share import share_of
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.publishing.node.submit.generation.memory import with_one_cache
from p2pfleet.sandbox import open_executors
from tests.adapters.browser.gateway import StoredBytes, gateway, loaded, work_of
from tests.adapters.browser.real_tab import ENGINE, threaded_browser
from tests.e2e.local import document, finished
from tests.generation import masked, tiny_model
from tests.gpu.support import browser_of, in_background, int4, rows_of
from tests.sandbox import models
from tests.support.generation.groups import Grouped
from tests.support.generation.jobs import paused
from tests.support.generation.loop import CONFIG
from tests.support.waiting import wait_until

LIMITS = Limits(2**29, 200_000, 2**20)
SAMPLED = Decoding(24, masked.ENDS, temperature_ppm=900_000, top_p_ppm=900_000, seed=11)


class Rig:
    def __init__(self, tab, admit, blobs, log, sandbox):
        self.sandbox = sandbox
        self.tab, self.admit, self.blobs, self.log = tab, admit, blobs, log

    async def work(self, model, options, limits=LIMITS):
        manifest = work_of(models.doubling(), limits=limits).manifest
        manifest = replace(manifest, model=cid_of(model), model_bytes=len(model))
        stored = StoredBytes(model, tuple(self.blobs[one.cid] for one in options.weights))
        return await self.admit(manifest, options, (), stored)

    async def decoders(self, path, limits=LIMITS, masks=False, **changes):
        """Return the decoder at ``path`` on the GPU, and a native one. Masks bring a tree."""
        model, weights, _ = store_decoder(path, self.blobs.keep)
        model = masked.with_masks(model, masked.encoded(2)) if masks else model
        model = with_one_cache(model, weights)
        work = await self.work(model, RunOptions(decoding=SAMPLED, weights=weights), limits)
        joined = b"".join(self.blobs[one.cid] for one in weights)
        return await loaded(self.tab, replace(work, **changes)), Grouped(
            model, SAMPLED, weights=joined
        )


@asynccontextmanager
async def rig(blobs, changes=None):
    async with (
        open_executors(CONFIG) as executors,
        gateway(engine_folder=ENGINE) as there,
        threaded_browser(webgpu=True) as browser,
    ):
        page, log = await browser.start_tab(f"{there.url}#gpu=force", changes), []
        await browser.call(page.on, "console", lambda message: log.append(message.text))
        sandbox = executors.strangers
        yield Rig(await there.tabs.receive(), admission(sandbox, own=True), blobs, log, sandbox)


async def together(child, inputs):
    running, outputs = dict(enumerate(inputs)), {}
    while running:
        for number, done in (await child.advance(running)).items():
            del running[number]
            outputs[number] = done and done.outputs
    return [outputs[number] for number in range(len(inputs))]


DEFAULTS = msgspec.structs.asdict(share_of(8, 16 * 1024))


@contextlib.contextmanager
def within_its_memory(one):
    """Sample the proportional set size of a node and all that it has started."""
    samples, stop = [], threading.Event()

    def sample():
        while not stop.wait(0.2):
            with contextlib.suppress(psutil.Error):
                family = one.process, *one.process.children(recursive=True)
                samples.append(sum(each.memory_full_info().pss for each in family) >> 20)

    (thread := threading.Thread(target=sample)).start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    print(f"peak: {max(samples):,} MiB of {DEFAULTS['total_memory_mb']:,}")
    assert max(samples) < DEFAULTS["total_memory_mb"]
    assert browser_of(one)["units"]


TEXTS = [
    "A kettle that leaks from the very first day on.",
    "Fine tea, and it came two days earlier than the shop had promised.",
    "Nobody here can say what this thing is good for at all.",
]
"""Each byte is a token, so each has over 32 after the common beginning."""
PATIENT = "--cpu-s", 100, "--lease-s", 600
FIELDS = {"stars": {"enum": [1, 2, 3]}, "again": {"type": "boolean"}}
SCHEMA = {"type": "object", "properties": FIELDS, "required": [*FIELDS]}


class Labelling:
    """One ``generate`` command, which only volunteers compute."""

    def __init__(self, net, kind, model=None, texts=TEXTS, quorum=2, terms=PATIENT):
        self.net, self.folder = net, net.folder / uuid.uuid4().hex
        self.folder.mkdir()
        if model is None:
            model = int4(tiny_model.write_model(self.folder / "tiny"), vocabulary=258).parent
        (self.folder / "in.txt").write_text("\n".join(texts))
        (self.folder / "schema.json").write_text(json.dumps(SCHEMA))
        self.command = "generate", model, "in.txt", "--anew", "--no-hint", *{
            "schema": ("--schema", "schema.json"), "choices": ("--choices", "good,bad,so so"),
        }[kind]  # fmt: skip
        terms += "--quorum", quorum, "--own-cores", 0, "--window", 0.2, "--batch", 1
        self.job, self.done = in_background(net, self.folder, *self.command, *terms)

    def votes(self):
        return self.net.owner.client.call("job", job=self.job)["votes"]

    def check(self, patience_s=400):
        """The publisher finds no fault, and the table equals that of a local run."""
        over = finished(self.net.owner.client, self.job, patience_s)
        assert (over["failed"], over["basis"]["wrong"], over["basis"]["near"]) == (0, 0, 0)
        assert not any(against for _, against in self.net.records().values())
        assert self.done.result().returncode == 0
        document(*self.command, "--local", "--output", "local.csv", cwd=self.folder)
        found, local = (rows_of(self.folder / name) for name in ("out.csv", "local.csv"))
        for row, expected in zip(found, local, strict=True):
            assert not row["error"]
            for name, value in expected.items():
                assert row[name] == value or abs(float(row[name]) - float(value)) < 1e-3
        return found


def confirmed(one):
    return one.node.log().count("a draft is confirmed")


def one_checks_the_other(net, kind, first, second, patience_s=400, **how):
    count, before = len(how.get("texts", TEXTS)), confirmed(second)
    with paused(second):
        task = Labelling(net, kind, **how)
        wait_until("the first has answered", lambda: task.votes() >= count, patience_s)
    rows = task.check(patience_s)
    assert confirmed(second) == before + count
    assert all(net.records()[one.peer][0] for one in (first, second))
    return rows
