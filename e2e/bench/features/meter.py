"""Reads the CPU time and the memory of processes from Linux."""

import re
import resource
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def cpu_seconds(running_children: Iterable[int]) -> float:
    """Returns the CPU time of these children and of all that have exited. /proc would round it to 10 ms."""
    exited = resource.getrusage(resource.RUSAGE_CHILDREN)
    # This is the clock that clock_getcpuclockid(3) returns.
    return exited.ru_utime + exited.ru_stime + sum(time.clock_gettime(~pid << 3 | 2) for pid in running_children)


def reset_peaks(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")


def peak_mib(pids: Iterable[int]) -> float:
    """Returns the highest resident size of any of the processes since `reset_peaks`."""
    peaks = [0]
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            peaks += map(int, re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()))
    return max(peaks) / 1024


def children(pid: int) -> list[int]:
    return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
