"""A tab against bare onnxruntime-web in the same browser: ``python -m tests.bench.tab``.

The two take turns on the same items of Xenova/all-MiniLM-L6-v2, whose outputs are not pooled. The
node's time is that of its connection to the tab, without the protocol's votes.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from statistics import median

import numpy as np
import trio

from p2pfleet.adapters.browser.site import ENGINE_PATH
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.puzzle import DEFAULT_BITS
from tests.adapters.browser import real_tab
from tests.adapters.browser.gateway import MIB, gateway, loaded, work_of
from tests.adapters.browser.scripted_tab import onnx_compute
from tests.bench import machine, resnet
from tests.sandbox.models import arrays, bundle

RATE_MIN, SHARE_MAX = 0.9, 0.05
BASE_POINT = bytes.fromhex("58" + "66" * 31)
BARE_WORKER = """
let ort, session;
onmessage = async ({ data: { engine, model, ids, count } }) => {
  if (model) {
    ort = await import(engine + "ort.wasm.bundle.min.mjs");
    ort.env.wasm.numThreads = 1;
    session = await ort.InferenceSession.create(model, { graphOptimizationLevel: "extended" });
    return postMessage(0);
  }
  const tensor = (make) => new ort.Tensor("int64", BigInt64Array.from(ids, make), [1, ids.length]);
  const feeds = {
    input_ids: tensor(BigInt), attention_mask: tensor(() => 1n), token_type_ids: tensor(() => 0n),
  };
  const began = performance.now();
  for (let i = 0; i < count; i++) await session.run(feeds);
  postMessage((performance.now() - began) / 1000);
};
"""
BARE_PAGE = """async ([source, engine]) => {
  const worker = new Worker(URL.createObjectURL(new Blob([source])));
  window.ask = (order) => new Promise((resolve) => {
    worker.onmessage = ({ data }) => resolve(data);
    worker.postMessage(order);
  });
  const model = new Uint8Array(await document.querySelector("input").files[0].arrayBuffer());
  await ask({ engine, model });
}"""


def open_bare(browser, url: str, model: Path):
    page = browser.new_page()
    page.goto(f"{url}nothing")
    page.evaluate("document.body.innerHTML = '<input type=file>'")
    page.set_input_files("input", model)
    page.evaluate(BARE_PAGE, [BARE_WORKER, url + ENGINE_PATH])
    return page


async def through(child, item: bytes, count: int) -> tuple[float, float]:
    """Return the seconds that ``count`` items take, and this thread's processor seconds."""
    began = time.perf_counter(), time.thread_time()
    while count:
        count -= len(await child.execute_some([item] * count))
    return time.perf_counter() - began[0], time.thread_time() - began[1]


async def measure(rounds: int, seconds: float) -> dict:
    file = Path(resnet.fetch_from_hub("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx"))
    model, rows = await trio.Path(file).read_bytes(), []
    async with (
        gateway(engine_folder=real_tab.ENGINE) as there,
        real_tab.threaded_browser() as browser,
    ):
        await browser.start_tab(there.url)
        tab = await there.tabs.receive()
        child = await loaded(tab, work_of(model, limits=Limits(512 * MIB, 10_000, 16 * MIB)))
        bare = await browser.call(open_bare, browser.browser, there.url, file)
        for tokens in (16, 128):
            ids = np.random.default_rng(tokens).integers(1000, 30_000, (1, tokens))
            item = bundle(input_ids=ids, attention_mask=ids * 0 + 1, token_type_ids=ids * 0)
            (found,) = arrays((await child.execute(item)).outputs).values()
            (native,) = arrays(onnx_compute()(model, item)).values()
            count, rates, shares = 8, [], []
            for _ in range(rounds + 1):  # the first warms up, and sets the count
                order = {"ids": ids[0].tolist(), "count": count}
                bare_s = await browser.call(bare.evaluate, "(order) => ask(order)", order)
                tab_s, node_s = await through(child, item, count)
                rates.append(bare_s / tab_s)
                shares.append(node_s / bare_s)
                item_ms, count = 1000 * tab_s / count, max(1, int(seconds * count / tab_s))
            rows.append({
                "tokens": tokens, "item_ms": round(item_ms, 1),
                "rate_of_bare": round(median(rates[1:]), 3),
                "rate_range": [round(pick(rates[1:]), 3) for pick in (min, max)],
                "node_share": round(median(shares[1:]), 4),
                "difference_from_native": float(np.abs(found - native).max()),
            })  # fmt: skip
        began = time.perf_counter()
        tries = 1 + await tab.solve(bytes(50), BASE_POINT, DEFAULT_BITS)
        key_s = round((time.perf_counter() - began) * 2**DEFAULT_BITS / tries, 1)
        version = browser.browser.version
    return {"machine": machine.described(), "chromium": version, "rows": rows, "mean_key_s": key_s}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3, help="of each turn")
    parser.add_argument("--output", type=Path)
    options = parser.parse_args()
    real_tab.fetch()
    result = trio.run(measure, options.rounds, options.seconds)
    text = json.dumps(result, indent=2)
    print(text)
    if options.output:
        options.output.write_text(f"{text}\n")
    rows = result["rows"]
    return int(any(r["rate_of_bare"] < RATE_MIN or r["node_share"] > SHARE_MAX for r in rows))


if __name__ == "__main__":
    sys.exit(main())
