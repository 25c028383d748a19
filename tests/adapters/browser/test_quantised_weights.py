"""A tab in Chromium computes quantised weights as their file says."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.models.as_written import as_written
from tests.sandbox.guarded import guarded
from tests.sandbox.models import arrays, bundle
from tests.sandbox.quantised_models import X, forms, unoptimised

from .gateway import gateway, loaded, work_of
from .real_tab import ENGINE, open_tab, threaded_browser


@pytest.mark.long
@guarded(300)
async def test_a_tab_applies_the_mode_of_a_model() -> None:
    async with gateway(engine_folder=ENGINE) as there, threaded_browser() as browser:
        page = await browser.call(open_tab, browser.browser, there.url)
        await browser.call(page.click, "#start")
        tab = await there.tabs.receive()
        for model in (
            forms("int4", "blocks")["MatMul"],
            forms("int8", "columns", False)["Gemm"],
            forms("int4", "blocks")["outer constants"],
            forms("uint8", "rows")["bytes"],
        ):
            child = await loaded(tab, work_of(as_written(model)))
            found = arrays((await child.execute(bundle(x=X))).outputs)["y"]
            np.testing.assert_allclose(found, unoptimised(model), atol=2e-5)
