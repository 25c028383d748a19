"""Tabs that visit a project's page, honest or altered."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np

from p2pfleet.core.wire.tensors import decode_bundle, encode_bundle
from tests.adapters.browser.real_tab import start_tab, tab_browser
from tests.adapters.browser.scripted_tab import onnx_compute
from tests.e2e.tabs.gateway import online
from tests.support.waiting import wait_until

LOOP = "for (const { name, dtype, shape, data } of tensors) {"


@contextmanager
def tabs(project, scripts, path="", webgpu=False):
    """One started tab for each change to the script."""
    with tab_browser(webgpu) as browser:
        pages = [start_tab(browser, project.url + path, changes) for changes in scripts]
        wait_until(
            "the tabs", lambda: pages[0].wait_for_timeout(100) or online(project) == len(pages)
        )
        yield pages
    wait_until("they have gone", lambda: not online(project))


def meanwhile(page, work, *arguments):
    """Call ``work`` while Playwright goes on serving the changed scripts."""
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(work, *arguments)
        while not result.done():
            page.wait_for_timeout(200)
        return result.result()


def items(page) -> int:
    return int(page.text_content("#items").replace(",", ""))


HONEST = onnx_compute()


def altered(change):
    """A tab that applies ``change`` to the array of each output."""

    def compute(model, inputs):
        (tensor,) = decode_bundle(HONEST(model, inputs), 2**30)
        data = change(np.frombuffer(tensor.data, tensor.dtype)).astype(tensor.dtype).tobytes()
        return encode_bundle((tensor.__replace__(data=data),))

    return compute
