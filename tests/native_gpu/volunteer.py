"""``python -m tests.native_gpu.volunteer waiting|two|demanding ARGUMENT...``

A tiny model ends on the processor before PyTorch has started. So native groups wait here
while a GPU takes the job, and a GPU need not be faster. With ``two``, the device is found twice.
With ``demanding``, no device is fast enough.
"""

import sys

from p2pfleet.cli.main import main
from p2pfleet.runtime.executor.gpus import runner, trial
from p2pfleet.runtime.executor.gpus.runner import GpuRunner
from p2pfleet.runtime.executor.pipeline.calls import NativeCalls
from p2pfleet.sandbox.gpu_children import GpuChildren


def advance(calls, real=NativeCalls.advance):
    runners = [one for one in calls._queue.consumers if isinstance(one, GpuRunner)]
    if calls._queue.suspects or not any(one.width or one._gpus.found is None for one in runners):
        real(calls)


def wake(one, real=GpuRunner._wake):
    real(one)
    one._queue._schedule()


async def find(children, real=GpuChildren.find):
    found = await real(children)
    return found._replace(devices=found.devices[:1] * (2 if role == "two" else 1))


if __name__ == "__main__":
    role, trial.LEAST_SPEED = sys.argv.pop(1), 0
    if role == "demanding":
        trial.LEAST_SPEED, runner.too_slow = 10**6, lambda _, speed: trial.too_slow("cuda", speed)
    NativeCalls.advance, GpuRunner._wake, GpuChildren.find = advance, wake, find
    main()
