"""``python -m tests.native_gpu.volunteer ordinary|two|demanding ARGUMENT...``

A GPU need not be faster here, since the models are tiny. With ``two``, the device is found twice.
With ``demanding``, no device is fast enough.
"""

import sys

from p2pfleet.cli.main import main
from p2pfleet.runtime.executor.gpus import runner, trial
from p2pfleet.sandbox.gpu_children import GpuChildren


async def find(children, real=GpuChildren.find):
    found = await real(children)
    return found._replace(devices=found.devices[:1] * (2 if role == "two" else 1))


if __name__ == "__main__":
    role, trial.LEAST_SPEED = sys.argv.pop(1), 0
    if role == "demanding":
        trial.LEAST_SPEED, runner.too_slow = 10**6, lambda _, speed: trial.too_slow("cuda", speed)
    GpuChildren.find = find
    main()
