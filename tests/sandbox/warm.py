"""One fork server for all tests of a module that leave the server alone.

Such a module has ``pytestmark = pytest.mark.usefixtures("warm_pool")``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec

from p2pfleet.sandbox import SandboxConfig, SandboxPool
from tests.support.waiting import until

from .guarded import children_of

EAGER = SandboxConfig(idle=False, nice=0)
"""Normal priority: at the default, children starve beside a busy test worker."""

POOLS: list[SandboxPool] = []


def eager(**settings: Any) -> SandboxConfig:
    return msgspec.structs.replace(EAGER, **settings)


@asynccontextmanager
async def warm_sandbox(config: SandboxConfig = EAGER) -> AsyncIterator[SandboxPool]:
    """The module's pool with the limits of ``config``; on leaving, its children are gone."""
    (pool,) = POOLS
    pool._config = config
    try:
        yield pool
    finally:
        for job in list(pool._jobs):
            job.kill()
    await until(lambda: not children_of(pool.server_pid))
