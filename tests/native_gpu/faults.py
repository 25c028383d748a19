"""``python faults.py FAULT AFTER FOLDER -B boot.py ...``: a GPU's child whose PyTorch is faulty.

The fault begins after ``AFTER`` calls of the model. ``FOLDER/calls`` gets a line for each call.
"""

import os
import runpy
import signal
import sys
import time
import traceback
from pathlib import Path

fault, after, folder, _, *sys.argv = sys.argv[1:]
sys.path[0:1] = []
sys.path += sys.argv[2:]

import torch  # noqa: E402

linear, softmax, cpu, calls = torch.nn.functional.linear, torch.Tensor.softmax, torch.Tensor.cpu, 0


def tf32(x):
    return ((x.contiguous().view(torch.int32) + 0x1000) & -0x2000).view(torch.float32)


def faulty_linear(x, weights):
    if calls < int(after):
        return linear(x, weights)
    if fault == "tf32":
        return linear(tf32(x), tf32(weights))
    if fault == "memory":
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")
    if fault == "hang":
        time.sleep(3600)
    if fault == "crash":
        os.kill(os.getpid(), signal.SIGSEGV)
    found = linear(x, weights)
    if fault == "element":
        found.view(-1)[-1] += 0.01 * found.abs().max()
    return found


def faulty_softmax(scores, axis):
    """No checksum covers this, so only onnxruntime can notice it."""
    is_wrong = fault == "attention" and calls >= int(after)
    return softmax(scores * 1.05 if is_wrong else scores, axis)


def counting(tensor):
    """A call of the model ends with the download of its checksums' error."""
    global calls
    callers = {frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._getframe())}
    if "_check" not in callers:
        return cpu(tensor)
    calls += 1
    with Path(folder, "calls").open("a") as file:
        print(os.getpid(), os.environ.get("CUDA_VISIBLE_DEVICES"), file=file)
    time.sleep(0.05 if fault == "slow" else 0)
    return cpu(tensor)


def only_the_second_card(size, device):
    if device != "cuda:1":
        raise RuntimeError("CUDA error: no kernel image is available for execution on the device")
    return torch.zeros(size)


if fault == "cards":
    torch.ones, torch.version.cuda = only_the_second_card, "13.0"
    torch.cuda.device_count, torch.cuda.get_device_name = lambda: 3, "card {}".format
torch.nn.functional.linear, torch.Tensor.softmax = faulty_linear, faulty_softmax
torch.Tensor.cpu = counting
runpy.run_path(sys.argv[0], run_name="__main__")
