"""The one method by which all systems are compared, and Pyramid's setup for it."""

import json
import math
import os
import re
import select
import signal
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

from systems import (START_TIMEOUT, SYNC_DELAY_US, Cluster, Program, Pyramid, System, free_port, processor_seconds,
                     writer_metrics)

MIB = 1 << 20
# The default duration of a load. The lead-in, the probes and the warm-up scale with it.
SECONDS = 10
LEAD_IN_SHARE, PROBE_SHARE = 0.05, 0.2
# The trial of one setting of a client.
TRIAL_SHARE, TRIAL_SECONDS_MAX = 0.1, 1
# The generator may take this many seconds to create its streams, and to finish a load after its end.
SETUP_TIMEOUT, DRAIN_TIMEOUT = 120, 60
# With many streams, the setup, the trials and the load together may take this many seconds more than two loads.
MANY_STREAMS_TIMEOUT = 100

# load/load.go describes the fields of a load.
ONE_PRODUCER, MANY_PRODUCERS = {"producers": 1}, {"producers": 64}
QUIET, BUSY = {"rate": 200}, {"rate": 3_000}
BATCHES = {"producers": 16, "records": 100}
# As many appends as a fixed rate may have in flight.
SATURATING = {"producers": 4_000}
# The loads of one round of the warm-up, with their shares of it. Pyramid does not compress 7 records, so they fill its WAL.
WARM_UP = ((BATCHES, 0.15), ({"producers": 32, "records": 7}, 0.35), (MANY_PRODUCERS, 0.2), (BUSY, 0.1), (ONE_PRODUCER, 0.2))

# The search for the highest rate bisects its range this often.
PROBES = 6
# A load has a backlog if the median record of its last quarter is this late, or if any work is this far behind.
LATE_MS, BACKLOG_SECONDS = 250, 1
# Pyramid keeps up while at most this many chunks wait, and the archive is at most this old. Its interval is 2 s.
PENDING_CHUNKS_MAX, ARCHIVE_SECONDS_MAX = 2, 3

# The names of figures.
RATE, MEMORY, SYNCS = "rate", "memory", "syncs per append and replica"
SERVER_CPU, TOTAL_CPU, BY_PROCESS = "CPU per record", "CPU per record, with the client", "CPU by process"
COMPILING = "JIT compilers"
LINGER, BATCH_SIZE, ATOMIC_RECORDS = "chosen linger", "chosen largest batch", "chosen records per atomic write"
DELIVERED = {"p50": "p50 to the handler", "p99": "p99 to the handler"}
COMMITTED = {"p50": "p50 from commit to commit", "p99": "p99 from commit to commit"}
LAST_QUARTER, CATCH_UP = "p50 of the last quarter", "seconds of deferred work"


class Overload(RuntimeError):
    """An append failed, or the consumer fell too far behind. No acknowledged record was lost."""


class Client:
    """A process of `pyramid-load`, with a producer and a consumer that stay connected between loads."""

    def __init__(self, system, process, seconds, deadline):
        self.system, self.process, self.seconds, self.is_usable = system, process, seconds, True
        self.deadline = deadline

    def receive(self, timeout):
        timeout = max(0, min(timeout, self.deadline - time.monotonic()))
        if select.select([self.process.stdout], [], [], timeout)[0] and (line := self.process.stdout.readline()):
            return json.loads(line)
        self.is_usable = False
        raise RuntimeError(f"pyramid-load has exited, or did not respond in the {timeout:.0f} s that it had left")

    def request(self, load, timeout):
        """Returns the generator's report on a load."""
        with suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), json.dumps(load).encode())
        return self.receive(timeout)

    def run(self, load, share=1):
        """Runs a load for a share of the usual duration, and returns its figures."""
        system, seconds = self.system, self.seconds * share
        servers = system.processes()
        pids = servers | {"client": self.process.pid}
        before = {name: processor_seconds(pid) for name, pid in pids.items()}
        syncs, compiled = system.count_syncs(), system.compiler_seconds()
        load = {"records": 1, "seconds": seconds, "backlog_seconds_max": max(seconds, SECONDS)} | load
        report = self.request(load, 2 * seconds + DRAIN_TIMEOUT)
        memory, catch_up = system.resident_bytes(), system.catch_up()
        if "failure" in report:
            raise Overload(report["failure"])
        records = report["records"]
        used = {name: (processor_seconds(pid) - before[name]) / records * 1e6 for name, pid in pids.items()}
        figures = report["acknowledged_ms"] | {
            RATE: records / (report["seconds"] + catch_up), CATCH_UP: catch_up, MEMORY: memory / MIB,
            SERVER_CPU: sum(map(used.get, servers)), TOTAL_CPU: sum(used.values()), BY_PROCESS: used,
            SYNCS: (system.count_syncs() - syncs) * load["records"] / records / system.replicas}
        if delivered := report.get("delivered_ms"):
            figures |= {name: delivered[it] for it, name in DELIVERED.items()}
            figures |= {name: report["after_acknowledgement_ms"][it] for it, name in COMMITTED.items()}
            figures[LAST_QUARTER] = report["last_quarter_ms"]["p50"]
        if compiled is not None:
            figures[COMPILING] = (system.compiler_seconds() - compiled) / report["seconds"]
        if "linger_ms" in load:
            figures |= {LINGER: load["linger_ms"], BATCH_SIZE: load.get("batch_megabytes", 1)}
        if "is_atomic" in load:
            figures[ATOMIC_RECORDS] = load["records"] if load["is_atomic"] else 1
        return figures

    def lead_in(self, load, figure):
        """Returns the setting of the client with which the load has the best figure."""
        def trial(setting):
            with suppress(Overload):
                value = self.run(load | setting, min(TRIAL_SHARE, TRIAL_SECONDS_MAX / self.seconds))[figure]
                return -value if figure == RATE else value
            return math.inf

        settings = self.system.client_settings(load)
        # A setting may have its own connections, which must be open before its trial.
        for setting in settings:
            with suppress(Overload):
                self.run(load | setting, LEAD_IN_SHARE / len(settings))
        return min(settings, key=trial) if len(settings) > 1 else settings[0]

    def warm_up(self, mode):
        """Repeats all kinds of load until the system is warm or its time is up, and returns what was reached."""
        def run_round():
            began = time.monotonic()
            for load, share in self.system.warm_up_loads:
                with suppress(Overload):
                    self.run(load, share)
            return time.monotonic() - began

        # A column also gets the time of the earlier ones of its cluster, if they were left out or did not need it.
        system, start = self.system, time.monotonic()
        modes = list(system.warm_up_seconds)
        limit = sum(map(system.warm_up_seconds.get, modes[:modes.index(mode) + 1])) * self.seconds / SECONDS
        minimum = system.warm_up_seconds_min * self.seconds / SECONDS
        while True:
            is_warm, state = system.warm_up_round(run_round)
            seconds = system.warmed_seconds + time.monotonic() - start
            if seconds >= minimum and (is_warm or seconds + self.seconds / 2 > limit):
                system.warmed_seconds = seconds
                return {"seconds": round(seconds), "is_warm": is_warm, "state": state}


def steady(load, figure, share=1):
    """Returns a workload whose client is tuned for `figure`."""
    return lambda client: client.run(load | client.lead_in(load, figure), share)


@dataclass(frozen=True)
class RateSearch:
    """Short probes bisect `rates`. A longer load must then confirm one of `factors` times the rate that was found."""

    rates: tuple = (1_000, 200_000)
    factors: tuple = (0.9, 0.75, 0.6, 0.45, 0.25)
    # The duration of the confirming load, as a share of the usual duration.
    share: float = 1


def highest_rate(client, search=RateSearch(), setting=None):
    """Uses the client's best setting unless one is given."""
    poll_seconds = client.system.poll_seconds
    if setting is None:
        # The probes are lead-in enough for a client without a choice.
        setting = client.lead_in(SATURATING, RATE) if len(client.system.client_settings(SATURATING)) > 1 else {}

    def sustain(rate, share):
        with suppress(Overload):
            figures = client.run(setting | {"rate": round(rate), "backlog_seconds_max": BACKLOG_SECONDS + poll_seconds}, share)
            if figures[LAST_QUARTER] < LATE_MS + poll_seconds * 1e3 and figures[CATCH_UP] < BACKLOG_SECONDS:
                return figures | {RATE: round(rate)}
        return None

    low, high = search.rates
    for _ in range(PROBES):
        middle = math.sqrt(low * high)
        low, high = (middle, high) if sustain(middle, PROBE_SHARE) else (low, middle)
    for factor in search.factors:
        if figures := sustain(round(low * factor, -1), search.share):
            return figures
    raise Overload(f"even {low * factor:.0f} records per second caused a backlog")


def wait_until(condition, timeout, failure):
    """Returns the seconds that it has waited, which are 0 if the condition holds at once."""
    start, seconds = time.monotonic(), 0
    while not condition():
        if seconds > timeout:
            raise RuntimeError(f"{failure} in {timeout} s")
        time.sleep(0.2)
        seconds = time.monotonic() - start
    return seconds


class Contestant(System):
    """Three replicas with TLS and delayed syncs."""

    replicas, sync_delay_us = 3, SYNC_DELAY_US
    # The modes of `pyramid-load` that one cluster serves, in their order, each with its longest warm-up.
    warm_up_seconds = {}
    # The shortest warm-up of the cluster, which its first column gets.
    warm_up_seconds_min = 0
    warm_up_loads = WARM_UP
    warmed_seconds = 0
    # A record may wait this long for the system's polls before the wait counts as a backlog.
    poll_seconds = 0

    def client_settings(self, load):
        """Returns the alternatives that are tried for a load, as further fields of it."""
        return [{}]

    def processes(self):
        """Returns the id of each process whose CPU time and memory count, by name."""
        return {it.directory.name: it.process.pid for it in self.server.programs}

    def pids(self):
        return self.processes().values()

    def compiler_seconds(self):
        """Returns the CPU time of the JIT compilers, or `None` without any."""

    def catch_up(self):
        """Waits for the work that the servers have deferred, and returns the seconds that it took."""
        return 0

    def warm_up_round(self, run):
        """Calls `run`, which returns its seconds. Returns whether the system is warm, and the evidence."""
        run()
        return True, "no condition applies"

    @contextmanager
    def endpoints(self, mode, streams):
        """Yields the addresses for `pyramid-load`."""
        yield self.addresses

    @contextmanager
    def connect(self, mode, streams, seconds):
        with self.endpoints(mode, streams) as addresses:
            command = [self.tools.load, mode, ",".join(addresses), str(streams)]
            with subprocess.Popen(command, env=self.client_environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
                try:
                    deadline = time.monotonic() + MANY_STREAMS_TIMEOUT + 2 * seconds if streams > 1 else math.inf
                    client = Client(self, process, seconds, deadline)
                    client.receive(SETUP_TIMEOUT)
                    yield client
                finally:
                    process.kill()


class PyramidWithPushers(Contestant, Pyramid):
    """Replicas with the memory of a default Pod, a pusher for the producer, and another for the handler."""

    warm_up_seconds = {"grpc": 70, "http": 10}
    # An early dip of the WAL does not show that it has stopped growing.
    warm_up_seconds_min = 60
    s3_slowdown = 1
    # A smaller WAL than the 6 GiB of a default volume reaches its lasting size sooner.
    options = ("--max-memory-bytes=1GiB", "--max-wal-bytes=1GiB")
    subscription_flags = ()

    def program(self):
        self.environment, self.pushers, self.wal_peak_mib = {}, [], 0
        self.cli("certificate", "init", "--ca-dir=pki")
        issued = self.cli("certificate", "issue", "--ca-dir=pki", "--replica=127.0.0.1", "--out-dir=replica-tls")
        self.identity = re.search(r"spiffe://[^/]+", issued)[0] + "/ns/shop/sa/app"
        self.cli("certificate", "issue", "--ca-dir=pki", f"--identity={self.identity}", "--out-dir=pod-tls")
        command = self.on_volume(self.tools.pyramid.with_name("pyramid-writer"), "--data-dir=data", "--kek-file=../pki/kek",
                                 "--tls=../replica-tls", *self.options, *self.start_s3())
        self.ports = {flag: [f"127.0.0.1:{free_port()}" for _ in range(self.replicas)]
                      for flag in ("listen", "admin-listen", "ops-listen", "raft-listen")}
        self.environment = {"PYRAMID_TLS": "pki/tls", "PYRAMID_WRITER": ",".join(self.ports["listen"]),
                            "PYRAMID_ADMIN": ",".join(self.ports["admin-listen"])}
        return Cluster([self.container(f"replica-{number}", *command, *(f"--{flag}={it[number]}" for flag, it in self.ports.items()))
                        for number in range(self.replicas)])

    def container(self, name, *command):
        (self.directory / name).mkdir(exist_ok=True)
        # The images set this variable too.
        return Program(command, r"(?m)^ready", self.directory / name, {"MIMALLOC_ALLOW_THP": "0"} | self.s3_environment)

    def cli(self, *arguments):
        done = subprocess.run([self.tools.pyramid, *arguments], cwd=self.directory, env=os.environ | self.environment,
                              capture_output=True, text=True, timeout=START_TIMEOUT)
        if done.returncode != 0:
            raise RuntimeError(f"pyramid {' '.join(arguments[:3])}: {done.stderr}")
        return done.stdout

    def bootstrap(self):
        self.cli("replica", "bootstrap", "--raft", ",".join(self.ports["raft-listen"]))

    def prepare(self):
        self.bootstrap()
        self.grants = (f"--append={self.identity}", f"--read={self.identity}")
        # A pusher outside Kubernetes needs a subscription, so that of the producer gets one without records.
        for name, stream in (("producer", "empty"), ("consumer", "bench-0")):
            self.cli("stream", "create", stream, *self.grants)
            self.cli("sub", "apply", name, f"--stream={stream}", f"--attach={self.identity}", "--start-from=Latest",
                     *self.subscription_flags)
        self.created = 1
        super().prepare()

    @contextmanager
    def endpoints(self, mode, streams, producer_flags=None):
        if streams > self.created:
            self.cli("stream", "create", *(f"bench-{it}" for it in range(self.created, streams)), *self.grants)
            self.created = streams
        local, handler = free_port(), free_port()
        target = f"http://127.0.0.1:{handler}/" if mode == "http" else handler
        flags = {"producer": (*(producer_flags or [f"--subscriptions=producer={target}"]), f"--local-listen=127.0.0.1:{local}")}
        if streams == 1:
            flags["consumer"] = (f"--subscriptions=consumer={target}", "--local-listen=127.0.0.1:0")
        self.pushers = [
            self.container(f"{name}-pusher", self.tools.pyramid.with_name("pyramid-pusher"), "--tls=../pod-tls",
                           f"--writer={self.environment['PYRAMID_WRITER']}", "--ops-listen=127.0.0.1:0", *own_flags)
            for name, own_flags in flags.items()]
        with ExitStack() as running:
            for pusher in self.pushers:
                running.callback(pusher.stop, signal.SIGKILL)
                pusher.start()
            yield f"127.0.0.1:{local}", f"127.0.0.1:{handler}"

    def processes(self):
        return super().processes() | {it.directory.name: it.process.pid for it in self.pushers}

    def replica_metrics(self):
        return [writer_metrics([it]) for it in self.ports["ops-listen"]]

    def catch_up(self):
        def has_caught_up():
            return all(it["sealed_chunks"] <= PENDING_CHUNKS_MAX and it["recovery_point_age_seconds"] <= ARCHIVE_SECONDS_MAX
                       for it in self.replica_metrics() if it["leader"])
        return wait_until(has_caught_up, DRAIN_TIMEOUT, "the chunks and the archive did not catch up")

    def warm_up_round(self, run):
        """The WAL is purged in steps, so its size is compared with the largest of the earlier rounds."""
        run()
        replicas, peak = self.replica_metrics(), self.wal_peak_mib
        size, is_purged = max(it["wal_used_bytes"] for it in replicas) / MIB, all(it["purged_index"] for it in replicas)
        self.wal_peak_mib = max(peak, size)
        state = f"the WAL was {'being' if is_purged else 'not yet'} purged, and had {size:.0f} MiB (earlier: up to {peak:.0f})"
        return is_purged and size <= peak, state
