#!/usr/bin/env python3
"""Measures changes of the members of a Writer with a long history, and prints a Markdown table.

The replicas are processes on the addresses 127.0.0.11 to 127.0.0.15, so this needs Linux. A pause is the longest
time that a producer waits between two acknowledgements. The benchmark fails if any append is refused.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from systems import Program

# Each producer appends one record of 1 KiB at a time, as fast as it is acknowledged.
LOAD = ("--idempotent", "--producers", 16, "--records", 1, "--in-flight", 1)
# The time that the load gets to start, in seconds.
WARM_UP_SECONDS = 2
FILL_BYTES = 64 << 20
# A slow stream holds up two snapshots in a row, each for a quarter of the WAL budget of 2 GiB. After this many
# bytes, the second one is about to be forced.
OLDEST_SNAPSHOT_BYTES = 1 << 30


def host(number):
    return f"127.0.0.{10 + number}"


class Writer:
    """Five machines, of which the first founds a Writer."""

    def __init__(self, programs, directory):
        self.programs, self.directory, self.replicas = programs, directory, {}
        self.environment = {"PYRAMID_TLS": "pki/tls", **os.environ}
        for name, port in (("PYRAMID_WRITER", 7400), ("PYRAMID_ADMIN", 7402)):
            self.environment[name] = ",".join(f"{host(number)}:{port}" for number in range(1, 6))

    def command(self, *arguments):
        return dict(args=[self.programs / "pyramid", *map(str, arguments), "--output", "json"],
                    cwd=self.directory, env=self.environment, stdout=subprocess.PIPE)

    def run(self, *arguments, **options):
        output = subprocess.run(**self.command(*arguments), check=True, **options).stdout
        return [json.loads(line) for line in output.splitlines()]

    def start_empty(self, number):
        """Starts a replica on an empty disk. An earlier one on that machine is killed."""
        home = self.directory / str(number)
        if number in self.replicas:
            self.replicas[number].stop(signal.SIGKILL)
            shutil.rmtree(home)
        home.mkdir()
        self.run("certificate", "issue", "--data-dir", "pki", "--replica", "--host", host(number), "--out", home / "tls")
        ports = {"--listen": 7400, "--raft-listen": 7401, "--admin-listen": 7402, "--ops-listen": 7403}
        self.replicas[number] = Program(
            [self.programs / "pyramid-writer", "--data-dir", "data", "--object-store", "file:../objects",
             "--kek-file", "../pki/kek", "--tls", "tls", "--wal-bytes-max", "2GiB",
             *(word for flag, port in ports.items() for word in (flag, f"{host(number)}:{port}"))], r"(?m)^ready", home)
        self.replicas[number].start()

    def found(self, history_bytes, has_slow_stream):
        self.run("certificate", "init", "--data-dir", "pki")
        self.start_empty(1)
        self.run("replica", "bootstrap", "--writer", f"{host(1)}:7400", "--admin", f"{host(1)}:7402")
        self.run("stream", "create", "history", "slow")
        # Compression works within one chunk, so repeating these lines does not help it.
        text = os.urandom(FILL_BYTES).replace(b"\n", b"n").replace(b"\r", b"r")
        lines = b"\n".join(text[at:at + 16384] for at in range(0, FILL_BYTES, 16384))
        for _ in range(-(-history_bytes // FILL_BYTES)):
            if has_slow_stream:
                self.run("stream", "append", "slow", "x")
            self.run("stream", "append", "history", input=lines)
        self.run("stream", "seal", "history", "--wait")

    def stored_bytes(self):
        return sum(path.stat().st_size for path in (self.directory / "objects").rglob("*.pyc"))

    def ids(self, *numbers):
        by_address = {replica["address"]: replica["id"] for replica in self.run("replica", "list")}
        return [by_address[f"{host(number)}:7400"] for number in numbers]

    def measure(self, name, seconds, *change, joining=None):
        """Runs `pyramid replica CHANGE` under load, and prints a row."""
        with subprocess.Popen(**self.command("bench", "append", *LOAD, "--seconds", seconds)) as load:
            time.sleep(WARM_UP_SECONDS)
            start = time.monotonic()
            self.run("replica", *change, stderr=subprocess.DEVNULL)
            elapsed = time.monotonic() - start
            sent = f"{sent_bytes(joining) / 1e6:,.0f} MB" if joining else ""
            if elapsed + WARM_UP_SECONDS > seconds:
                raise RuntimeError(f"{name} took {elapsed:.0f} s, which is longer than the load; raise --seconds")
            report = json.loads(load.communicate()[0])
        if report["refusals"]:
            raise RuntimeError(f"appends were refused: {report}")
        rate = report["appends"] / report["seconds"]
        print(f"| {name} | {elapsed:.1f} s | {report['longest_pause_ms']:,} ms | {rate:,.0f}/s "
              f"| {sent} |", flush=True)


def sent_bytes(number):
    """Returns the bytes that the open connections have sent to a replica's Raft port."""
    sockets = subprocess.run(["ss", "-Htin", "dst", f"{host(number)}:7401"], check=True, stdout=subprocess.PIPE, text=True)
    return sum(map(int, re.findall(r"bytes_sent:(\d+)", sockets.stdout)))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--programs", type=Path, required=True, help="the directory with `pyramid` and `pyramid-writer`")
    parser.add_argument("--gigabytes", type=float, default=10, help="the size of the history")
    parser.add_argument("--seconds", type=int, default=35, help="the duration of the load per change")
    parser.add_argument("--oldest-snapshot", action="store_true",
                        help="store 1 GiB beside a slow stream, so that the snapshot is as old as it can be")
    arguments = parser.parse_args()
    history_bytes = OLDEST_SNAPSHOT_BYTES if arguments.oldest_snapshot else int(arguments.gigabytes * 1e9)
    addresses = {number: f"{host(number)}:7400" for number in range(1, 6)}
    with tempfile.TemporaryDirectory() as directory:
        writer, seconds = Writer(arguments.programs.resolve(), Path(directory)), arguments.seconds
        try:
            writer.found(history_bytes, arguments.oldest_snapshot)
            print(f"The object store holds {writer.stored_bytes() / 1e9:.1f} GB.\n")
            print("| change | duration | pause | appends | sent to a new replica |\n" + "| --- " * 5 + "|")
            for number in range(2, 6):
                writer.start_empty(number)
            writer.measure("1 → 3", seconds, "add", addresses[2], addresses[3], joining=2)
            [lost] = writer.ids(3)
            writer.start_empty(3)
            writer.measure("replace a disk", seconds, "replace", lost, joining=3)
            writer.measure("3 → 5", seconds, "add", addresses[4], addresses[5], joining=4)
            writer.measure("5 → 3, without the leader", seconds, "remove", *writer.ids(1, 2))
            writer.measure("3 → 1", seconds, "remove", *writer.ids(3, 4))
        finally:
            for replica in writer.replicas.values():
                replica.stop(signal.SIGKILL)


if __name__ == "__main__":
    main()
