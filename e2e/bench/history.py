#!/usr/bin/env python3
"""Measures how a Writer with 1 GiB copes with a long history, and plots memory and objects.

`large` and `trim` add synthetic references to the checkpoint of a real Writer, whose chunks do not
exist. `slow` and `erase` seal real chunks. The object store is `fake_s3.py`.
This script needs grpcio-tools.
"""

import argparse
import hashlib
import json
import os
import queue
import re
import struct
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from measure import print_line
from plot import plot
from systems import Program, Pyramid, Tools, free_port, writer_metrics

HERE = Path(__file__).resolve().parent
# The length of a checkpoint's header and of its hash; see docs/internals/formats.md.
HEADER_LEN, HASH_LEN = 72, 32
PAGE_CHUNKS, CHUNK_RECORDS, CHUNK_BYTES = 900, 8_000, 8 << 20
SLOW_STREAMS = 20
# With these flags, snapshots and deletions follow within seconds.
SHORT_WAITS = ["--chunk-age", "2s", "--chunk-url-lifetime", "2s"]

sys.path.append(str(HERE.parents[1] / "dataplane/protocol/proto"))
stored = grpc.protos("pyramid/stored/v1/stored.proto")
messages, services = grpc.protos_and_services("pyramid/v1/writer.proto")


class Writer(Pyramid):
    """A Writer with its own object store."""

    options = SHORT_WAITS
    store_options = None

    def program(self, memory="1GiB"):
        # A restart keeps the store and the ports.
        if not self.store_options:
            self.store_options = self.start_s3()
            self.listen, self.ops = (f"127.0.0.1:{free_port()}" for _ in range(2))
        options = [*self.store_options, "--listen", self.listen, "--admin-listen", "127.0.0.1:0",
                   "--local-listen", "127.0.0.1:0", "--ops-listen", self.ops, "--max-memory-bytes", memory, *self.options]
        return Program([self.tools.pyramid, "dev", *options], r"(?m)^ready|pyramid stream", self.directory, self.s3_environment)

    def restart(self, change=None, memory="1GiB"):
        """Calls `change` with the State in the newest checkpoint. Returns the start time in seconds."""
        self.server.stop()
        if change:
            path = max((self.directory / ".pyramid/checkpoint").glob("*.ckpt"))
            data = path.read_bytes()
            checkpoint = stored.Checkpoint.FromString(data[HEADER_LEN:-HASH_LEN])
            change(checkpoint.state)
            body = checkpoint.SerializeToString()
            data = data[:HEADER_LEN - 8] + struct.pack("<Q", len(body)) + body
            path.write_bytes(data + hashlib.sha256(data).digest())
        self.server, start = self.program(memory), time.monotonic()
        self.server.start()
        return time.monotonic() - start

    def control(self, **request):
        with urllib.request.urlopen(f"{self.s3_url}/control", json.dumps(request).encode()) as response:
            return json.load(response)

    def metric(self, name):
        return writer_metrics([self.ops])[name]

    def count_shipped(self, names):
        """Returns how many of the streams have all their records in the object store."""
        streams = map(json.loads, self.stream("list", "--output", "json").splitlines())
        return sum(it["name"] in names and it["shipped_offset"] == it["next_offset"] for it in streams)

    def peak_mib(self):
        status = Path(f"/proc/{self.server.process.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) >> 10

    def calls(self):
        tls = self.directory / ".pyramid/tls/user"
        credentials = grpc.ssl_channel_credentials(*((tls / it).read_bytes() for it in ("ca.crt", "tls.key", "tls.crt")))
        return services.WriterStub(grpc.secure_channel(self.listen, credentials))


def wait_until(condition):
    while not condition():
        time.sleep(0.2)


def add_pages(stream, chunks):
    for first in range(0, chunks, PAGE_CHUNKS):
        count, base = min(PAGE_CHUNKS, chunks - first), first * CHUNK_RECORDS
        stream.pages.add(
            base_offset=base, next_offset=base + count * CHUNK_RECORDS, intent=1, r=2**63 + first, size=100_000,
            sha256=os.urandom(32), head_sha256=os.urandom(32), chunk_count=count, total_len=count * CHUNK_BYTES,
            oldest_next_offset=base + CHUNK_RECORDS, oldest_total_len=CHUNK_BYTES, last_time_ms=2**40 + first)
    stream.next_offset = stream.shipped_offset = chunks * CHUNK_RECORDS


def peak_with_snapshot(writer):
    """Waits for a new snapshot, and returns the peak memory in MiB."""
    before = writer.metric("snapshot_index")
    writer.stream("append", "probe", "x")
    wait_until(lambda: writer.metric("snapshot_index") > before + 3)
    return writer.peak_mib()


def measure_large(tools, _):
    print_line(["chunks", "streams", "restart", "peak memory with a snapshot", "after a trim and a deletion"])
    print_line(["---"] * 5)
    lines = {}
    for streams in (1, 1_000, 30_000):
        for chunks in (0, 4_000_000, 12_000_000):
            with Writer(tools) as writer:
                writer.create(streams)
                seconds = writer.restart(lambda state: [add_pages(it, chunks // streams) for it in state.streams])
                writer.stream("create", "probe")
                peak = peak_with_snapshot(writer)
                writer.stream("trim", "idle-00000000", chunks // streams * CHUNK_RECORDS // 2, "--yes")
                writer.stream("rm", "idle-00000000", "--yes")
                print_line([f"{chunks:,}", f"{streams:,}", f"{seconds:.2f} s", f"{peak} MiB",
                            f"{peak_with_snapshot(writer)} MiB"])
                lines.setdefault(f"streams: {streams:,}", []).append((chunks / 1e6, peak))
    return "Peak memory in MiB", "million chunks", lines


def measure_trim(tools, arguments):
    count = arguments.trimmed_chunks

    def add_chunks(state):
        stream = state.streams[0]
        for number in range(count):
            stream.chunks.add(base_offset=number, next_offset=number + 1, intent=1, r=number, total_len=CHUNK_BYTES,
                              plain_bytes=CHUNK_BYTES, head_sha256=os.urandom(32), head_len=2816,
                              wrapped_key=stream.chunks[0].wrapped_key, key_generation=1, version=1)
        del stream.chunks[0]
        stream.next_offset = stream.shipped_offset = count
        spread = hashlib.sha256(struct.pack("<Q", stream.id)).hexdigest()[:2]
        prefix = f"{state.cluster_id.hex()}/c/{spread}/{stream.id:016}"
        writer.control(objects=[f"{prefix}/{it:020}-{1:020}-{it:016x}.chunk" for it in range(count)], length=CHUNK_BYTES)

    def median_ms():
        return writer.append(seconds=10, records=1, in_flight=1, rate=200)["latency_ms"]["p50"]

    def count_gets():
        return sum(count for name, count in writer.control()["requests"].items() if name in ("GET .page", "GET .chunk"))

    with Writer(tools) as writer:
        writer.stream("create", "large")
        writer.stream("append", "large", "x")
        writer.stream("seal", "large", "--wait")
        # The Writer moves these references into real pages, and needs more memory until then.
        writer.restart(add_chunks, memory="16GiB")
        wait_until(lambda: writer.metric("index_pages_stored_total") >= count // PAGE_CHUNKS)
        writer.restart()
        before = count_gets()
        request = messages.ReadRequest(stream="large", offset=count // 2, chunk_versions=[1], max_records=1)
        assert any(item.HasField("chunk") for item in writer.calls().Read(request))
        requests, usual = count_gets() - before, median_ms()
        writer.stream("trim", "large", count, "--yes")
        trimming = median_ms()
        wait_until(lambda: writer.control()["objects"][".chunk"] < count - 1_000)
        left = writer.control()["objects"][".chunk"]
        deleting = median_ms()
        rate = (left - writer.control()["objects"][".chunk"]) / 10
        print_line(["chunks", "extra requests of a read", "median append", "after the trim", "during the deletion",
                    "deletions", "peak memory"])
        print_line(["---"] * 7)
        print_line([f"{count:,}", str(requests), *(f"{it:.2f} ms" for it in (usual, trimming, deleting)),
                    f"{rate:.0f}/s", f"{writer.peak_mib()} MiB"])
    micros = [1000 * it for it in (usual, trimming, deleting)]
    return "Median append in µs", "0: before, 1: after the trim, 2: during the deletion", {"latency": list(enumerate(micros))}


def measure_slow(tools, arguments):
    def fill(name):
        requests = queue.SimpleQueue()
        responses = calls.Append(iter(requests.get, None))
        for number in range(step):
            requests.put(messages.AppendRequest(stream=name, records={"records": [{"value": b"%100d" % number}]}))
            assert next(responses).HasField("appended")
            calls.Seal(messages.SealRequest(stream=name))
        requests.put(None)

    names, step = [f"slow-{number}" for number in range(SLOW_STREAMS)], arguments.seals // 5
    print_line(["seals per stream", "chunks per stream", "objects in the store", "memory", "slowest replay"])
    print_line(["---"] * 5)
    lines = {"objects": [(0, 0)], "memory in MiB": []}
    with Writer(tools) as writer, ThreadPoolExecutor(SLOW_STREAMS) as pool:
        writer.stream("create", *names)
        calls = writer.calls()

        def count_chunks():
            return sum(calls.GetStream(messages.GetStreamRequest(stream=name)).chunk_count for name in names)

        def replay(name):
            start = time.monotonic()
            assert writer.stream("read", name).count(b"\n") == seals
            return time.monotonic() - start

        for seals in range(step, arguments.seals + 1, step):
            list(pool.map(fill, names))
            wait_until(lambda: writer.count_shipped(names) == SLOW_STREAMS)
            wait_until(lambda: writer.control()["objects"][".chunk"] == count_chunks() < 50 * SLOW_STREAMS)
            objects, mib = sum(writer.control(delay=0.015)["objects"].values()), writer.resident_bytes() >> 20
            print_line([f"{seals:,}", f"{count_chunks() / SLOW_STREAMS:.0f}", str(objects), f"{mib} MiB",
                        f"{max(map(replay, names)):.2f} s"])
            writer.control(delay=0)
            lines["objects"].append((seals, objects))
            lines["memory in MiB"].append((seals, mib))
    return f"{SLOW_STREAMS} slow streams", "seals per stream", lines


def measure_erase(tools, arguments):
    def fill(chunk):
        # Random values do not compress, so the stored chunk is almost full.
        records = [{"key": b"%d-%d" % (chunk, it), "value": os.urandom(1_024)} for it in range(CHUNK_RECORDS)]
        requests = (messages.AppendRequest(stream="people", records={"records": records[at:at + 500]})
                    for at in range(0, CHUNK_RECORDS, 500))
        assert all(it.HasField("appended") for it in calls.Append(requests))
        writer.stream("seal", "people", "--wait")

    def info():
        return calls.GetStream(messages.GetStreamRequest(stream="people"))

    chunks, writer = arguments.erased_chunks, Writer(tools)
    # A short chunk age would seal chunks before they are full.
    writer.options = ["--recovery-window", "10s", "--chunk-url-lifetime", "2s"]
    print_line(["affected chunks", "GET per chunk", "PUT per chunk", "DELETE per chunk", "read per TB",
                "written per TB", "CPU of the scan per TB", "CPU of the pass per TB", "other requests"])
    print_line(["---"] * 9)
    with writer:
        writer.stream("create", "people")
        calls = writer.calls()
        for chunk in range(chunks):
            fill(chunk)
        assert info().chunk_count == chunks
        stored_bytes = writer.control()["bytes"]["PUT .chunk"]
        for affected in (0, chunks):
            before, start = writer.control(), writer.processor_seconds()
            keys = (f"--key={chunk}-0" for chunk in range(affected))
            writer.stream("erase", "people", "--key=nobody", *keys, "--reason=benchmark", "--no-count", "--yes")
            wait_until(lambda: info().erasure.unscanned_records == 0)
            scanned = writer.processor_seconds()
            wait_until(lambda: not info().HasField("erasure"))
            after, end = writer.control(), writer.processor_seconds()
            counts, moved = (Counter(after[it]) - Counter(before[it]) for it in ("requests", "bytes"))
            print_line([f"{affected} of {chunks}",
                        *(f"{counts[f'{it} .chunk'] / chunks:.1f}" for it in ("GET", "PUT", "DELETE")),
                        *(f"{moved[f'{it} .chunk'] / stored_bytes:.2f} TB" for it in ("GET", "PUT")),
                        *(f"{(it - start) / 3600 * 1e12 / stored_bytes:.1f} h" for it in (scanned, end)),
                        str(sum(count for kind, count in counts.items() if not kind.endswith(".chunk")))])


def main():
    tables = {"large": measure_large, "trim": measure_trim, "slow": measure_slow, "erase": measure_erase}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path, help="the directory with `pyramid`")
    parser.add_argument("--only", choices=tables, help="print only this table")
    parser.add_argument("--seals", type=int, default=10_000, help="how often each slow stream is sealed")
    parser.add_argument("--trimmed-chunks", type=int, default=1_000_000, help="the number of chunks to trim")
    parser.add_argument("--erased-chunks", type=int, default=64, help="the number of chunks that an erasure searches")
    parser.add_argument("--plots", type=Path, help="the directory for the plots")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        tools = Tools(arguments.programs.resolve() / "pyramid", scratch)
        for name in [arguments.only] if arguments.only else tables:
            chart = tables[name](tools, arguments)
            if chart and arguments.plots:
                (arguments.plots / f"history-{name}.svg").write_text(plot([chart]))
            print()


if __name__ == "__main__":
    main()
