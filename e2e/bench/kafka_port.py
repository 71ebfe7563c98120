#!/usr/bin/env python3
"""Runs kafka-producer-perf-test against the port for Kafka producers, and against Kafka that syncs each batch.

Both have the setup of `make bench`: three replicas, TLS and delayed syncs. The topic has one partition.
A first run warms up the servers, and is not counted. If Kafka needs a longer one, the result says so.
"""

import argparse
import re
import statistics
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

from comparison import PyramidWithPushers
from peers import COMPILING_CORES_MAX, Kafka
from systems import Tools, free_port

TOPIC = "bench-0"
TIMEOUT_SECONDS = 900


def run_tool(options, name, *arguments):
    command = ["java", "-Xmx512M", "-Duser.language=en", "-cp", f"{options.kafka_tools}/*", f"org.apache.kafka.tools.{name}"]
    done = subprocess.run([*command, *map(str, arguments)], capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    # After a failed send, the tool only prints the exception.
    if done.returncode or "Exception" in done.stderr:
        raise RuntimeError(f"{name} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return done.stdout


@contextmanager
def pyramid(tools, _):
    """Yields the system, and the flags with which a tool reaches it."""
    with PyramidWithPushers(tools) as system:
        address = f"127.0.0.1:{free_port()}"
        pusher = system.container(
            "pusher", tools.pyramid.with_name("pyramid-pusher"), "--tls=../pod-tls", f"--writer={system.environment['PYRAMID_WRITER']}",
            "--subscriptions=producer", "--local-listen=127.0.0.1:0", "--ops-listen=127.0.0.1:0", f"--kafka={address}")
        system.pushers = [pusher]
        system.cleanup.callback(pusher.stop)
        pusher.start()
        yield system, ["--bootstrap-server", address]


@contextmanager
def kafka(tools, options):
    with Kafka(tools) as system:
        settings = system.directory / "client.properties"
        settings.write_text(f"security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={system.certificate}\n")
        flags = ["--bootstrap-server", ",".join(system.addresses), "--command-config", settings]
        run_tool(options, "TopicCommand", *flags, "--create", "--topic", TOPIC, "--partitions=1", "--replication-factor=3",
                 "--config", "min.insync.replicas=2", "--config", "flush.messages=1")
        yield system, flags


SYSTEMS = {"pyramid": pyramid, "kafka": kafka}


def measure(system, flags, options):
    """Returns the records per second, and the servers' CPU microseconds per record."""
    before = system.processor_seconds()
    report = run_tool(options, "ProducerPerformance", *flags, "--topic", TOPIC, "--throughput=-1", "--record-size", options.record_bytes,
                      "--num-records", options.records, "--command-property", "acks=all", *options.settings)
    total = re.search(rf"(?m)^{options.records} records sent, ([\d.]+) records/sec.* 99th", report)
    if not total:
        raise RuntimeError(f"not all {options.records} records were acknowledged:\n{report[-2000:]}")
    seconds = options.records / float(total[1]) + system.catch_up()
    return options.records / seconds, (system.processor_seconds() - before) / options.records * 1e6


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ["programs", "slow-sync", "kafka", "kafka-tools"]:
        parser.add_argument(f"--{name}", type=lambda it: Path(it).resolve(), required=True)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--records", type=int, default=100_000, help="records of each run")
    parser.add_argument("--record-bytes", type=int, default=1000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--settings", nargs="+", default=[], help="settings of the producer, such as batch.size=262144")
    options = parser.parse_args()
    tools = Tools(options.programs / "pyramid", slow_sync=options.slow_sync, kafka=options.kafka)
    for name in options.systems:
        with SYSTEMS[name](tools, options) as (system, flags):
            measure(system, flags, options)
            start, compiled = time.monotonic(), system.compiler_seconds()
            rates, costs = zip(*(measure(system, flags, options) for _ in range(options.runs)))
            cores = 0 if compiled is None else (system.compiler_seconds() - compiled) / (time.monotonic() - start)
        print(f"{name}: {statistics.median(rates):,.0f} records/s ({min(rates):,.0f} to {max(rates):,.0f}), "
              f"{statistics.median(costs):.0f} µs of the servers' CPU per record", flush=True)
        if cores >= COMPILING_CORES_MAX:
            print(f"{name} was not warm: its JIT compilers used {cores:.2f} cores; raise --records", flush=True)


if __name__ == "__main__":
    main()
