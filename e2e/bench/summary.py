"""The limits of the machine, and the summary of a run: the shares of these limits, and the goals."""

import mmap
import os
import platform
import re
import socket
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from rows import QUIET_RATIO, by_column, figures_of, row_numbered

BANDWIDTH_SECONDS = 2
# The disk is measured by overwriting a file, as the WAL does with its segments.
FILE_BYTES, WRITE_BYTES = 512 << 20, 16 << 20
MESSAGE_BYTES = 1 << 20

# Each goal has a row number, the name of a figure, a column and the speedup to reach over that column.
GOALS = [
    (1, "p50", "NATS, synced", 1.2),
    (13, "p50", "NATS, synced", 1.0),
    (7, "", "Kafka, synced", 1.5),
    (8, "", "Kafka, synced", 1.5),
    (11, "", "Kafka, synced", 1.5),
    (11, "", "Kafka, not synced", 1.0),
]
QUIET_RATIO_MAX = 3


def bandwidth(transfer):
    """Repeats `transfer`, which gets the bytes so far and returns those that it added. Returns MB/s."""
    start, total = time.monotonic(), 0
    while time.monotonic() - start < BANDWIDTH_SECONDS:
        total += transfer(total)
    return total / (time.monotonic() - start) / 1e6


def disk_bandwidth(directory):
    """Measures sequential writes that bypass the page cache, each followed by a sync."""
    # Direct I/O needs an aligned buffer.
    block = mmap.mmap(-1, WRITE_BYTES)
    block.write(os.urandom(WRITE_BYTES))
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        descriptor = os.open(file.name, os.O_WRONLY | os.O_DIRECT | os.O_DSYNC)
        try:
            for offset in range(0, FILE_BYTES, WRITE_BYTES):
                os.pwrite(descriptor, block, offset)
            return bandwidth(lambda total: os.pwrite(descriptor, block, total % FILE_BYTES))
        finally:
            os.close(descriptor)


def loopback_bandwidth():
    """Measures one TCP connection."""
    def discard(connection):
        buffer = bytearray(MESSAGE_BYTES)
        with connection:
            while connection.recv_into(buffer):
                pass
    message = os.urandom(MESSAGE_BYTES)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as sender:
            threading.Thread(target=discard, args=(listener.accept()[0],)).start()
            return bandwidth(lambda _: sender.send(message))


def describe_machine(tools):
    """Returns the CPU model, the number of usable cores, and the limits as text."""
    model = re.search(r"(?m)^model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    limits = subprocess.run([tools.pyramid, "bench", "machine", "--dir", tools.scratch], check=True,
                            capture_output=True, text=True).stdout
    limits += (f"disk bandwidth:        {disk_bandwidth(tools.scratch):.0f} MB/s, sequential and synced\n"
               f"loopback bandwidth:    {loopback_bandwidth():.0f} MB/s, one connection\n")
    return {"cpu": model[1] if model else platform.machine(), "cores": len(os.sched_getaffinity(0)),
            "limits": limits}


def columns(results, number, name):
    row = row_numbered(number)
    return by_column(row, name, figures_of(row, results))


def shares(results):
    """Yields a table line for each limit of the machine whose row was measured."""
    def limit(label):
        return float(re.search(rf"{label}:\s+(?:p50 )?([\d.]+)", results["machine"]["limits"])[1])
    floor = limit("synced write of 4 KiB") + limit("loopback round trip")
    if latency := columns(results, 1, "p50")["Pyramid"]:
        yield [1, "a sync and a round trip", f"{floor:.2f} ms", f"{latency:.2f} ms", f"{floor / latency:.0%}"]
    cores, disk, loopback = results["machine"]["cores"], limit("disk bandwidth"), limit("loopback bandwidth")
    # The last value converts the figure of the row to MB/s.
    for number, label, available, factor in [
        (8, "disk bandwidth", disk, 1024 / 1e6),
        (11, "disk bandwidth, for three copies", disk, 3 * 1024 / 1e6),
        (8, "loopback bandwidth", loopback, 1024 / 1e6),
        (16, "loopback bandwidth", loopback, 1),
        (22, f"chunks sealed on {cores} cores", cores * limit("chunks sealed"), 1),
        (17, f"chunks opened on {cores} cores", cores * limit("chunks opened"), 1),
    ]:
        if figure := columns(results, number, "")["Pyramid"]:
            reached = figure * factor
            yield [number, label, f"{available:,.0f} MB/s", f"{reached:,.0f} MB/s", f"{reached / available:.0%}"]


def goals(results):
    """Yields a table line for each goal whose figures were measured."""
    def verdict(is_met):
        return "met" if is_met else "missed"
    for number, name, column, goal in GOALS:
        row, values = row_numbered(number), columns(results, number, name)
        if speedup := row.speedup(name, values["Pyramid"], values[column]):
            yield [number, f"{row.label(name)}: speedup over {column}", f"{speedup:.2f}", f"at least {goal}",
                   verdict(speedup >= goal)]
    if ratio := columns(results, 25, QUIET_RATIO)["Pyramid"]:
        yield [25, "a quiet tenant's p99 under overload, relative to its p99 alone", f"{ratio:.2f}",
               f"at most {QUIET_RATIO_MAX}", verdict(ratio <= QUIET_RATIO_MAX)]
