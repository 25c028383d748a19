"""Download the programs and packages that tests need: ``python -m tests.fetch [NAME...]``.

Tests never download these. What cannot be fetched is reported here, and its tests skip.
"""

from __future__ import annotations

import sys
from functools import partial

from tests import debian
from tests.adapters.browser import real_tab, typecheck
from tests.interop import guest
from tests.native_gpu import environment as pytorch
from tests.packaging import wheels
from tests.windows import wine

PROGRAMS = ("mosquitto", "nft", "miniupnpd", "nginx")
FETCHERS = {name: partial(debian.fetch, name) for name in PROGRAMS} | {
    "js-libp2p": guest.fetch,
    "typescript": partial(guest.fetch, typecheck.PROJECT),
    "onnxruntime-web": real_tab.fetch,
    "wheels": wheels.fetch,
    "pytorch": pytorch.fetch,
    "wine": wine.fetch,
}

if __name__ == "__main__":
    for name in sys.argv[1:] or FETCHERS:
        try:
            FETCHERS[name]()
        except debian.NoProgram as error:
            print(f"Tests that need {name} will skip: {error}", file=sys.stderr)
