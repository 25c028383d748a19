"""Advance the clocks of a rehearsal's processes by the nanoseconds in a shared file.

The wall clock and the clock that counts through sleep both advance, as after a real suspend.
"""

import mmap
import os
import time

if "REHEARSAL_CLOCK" in os.environ:
    with open(os.environ["REHEARSAL_CLOCK"], "rb") as file:
        ahead = memoryview(mmap.mmap(file.fileno(), 8, access=mmap.ACCESS_READ)).cast("q")
    wall_ns, clock_ns = time.time_ns, time.clock_gettime_ns
    time.time_ns = lambda: wall_ns() + ahead[0]
    time.time = lambda: time.time_ns() / 1e9
    time.clock_gettime_ns = lambda one: clock_ns(one) + ahead[0] * (one == time.CLOCK_BOOTTIME)
