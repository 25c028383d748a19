"""A node decodes in worker threads, and two of them can be the first to use a type."""

import itertools
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated

import msgspec

from p2pfleet.core.wire.codec import decode, encode

Sizes = Annotated[list[Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(max_length=8)]


def decode_with_a_switch(call):
    """Decode a new type, and let another thread decode it at that Python call of the first."""
    kind = msgspec.defstruct("Shape", [("sizes", Sizes)], array_like=True)
    data, calls, found = encode(kind([2, 3])), itertools.count(), []

    def switch(_frame, event, _argument):
        if event == "call" and next(calls) == call:
            with ThreadPoolExecutor() as other:
                found.append(other.submit(decode, data, kind, 16).result())

    sys.setprofile(switch)
    found.append(decode(data, kind, 16))
    sys.setprofile(None)
    return [value.sizes for value in found]


def test_two_threads_can_be_the_first_to_decode_a_type():
    # In a child, because the fault is a segmentation fault.
    child = subprocess.run([sys.executable, __file__], capture_output=True, text=True, check=False)
    assert child.returncode == 0, child.stderr
    *switched, last = child.stdout.splitlines()
    assert len(switched) > 5
    assert (set(switched), last) == ({"[[2, 3], [2, 3]]"}, "[[2, 3]]")


if __name__ == "__main__":
    for number in itertools.count():
        print(sizes := decode_with_a_switch(number))
        if len(sizes) == 1:
            break
