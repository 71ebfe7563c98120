#!/usr/bin/env python3
"""Runs many Pods of one namespace against three replicas, through a rollout and two failovers.

This is a row of `make bench`. Run it directly for other sizes. It needs root, for the cgroups.
"""

import argparse
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

from cgroup import MemoryCgroup
from systems import START_TIMEOUT, Cluster, Program, System, Tools, free_port, processor_seconds

MIB = 1 << 20
PODS_PER_NODE, PODS_PER_SERVICE, SHARDS = 500, 25, 8
# Each Pod has this many Broadcast subscriptions, and one that is Exclusive.
BROADCASTS = 2
# Pods start in this many waves, so a rollout has a surge of 25%.
WAVES = 4
APPEND_PERIOD_SECONDS, SETTLE_SECONDS, IDLE_SECONDS = 20, 5, 10
# A step fails if it makes no progress for this long.
STALL_SECONDS = 60
POLL_SECONDS, PROGRESS_SECONDS = 0.1, 5
# The number of appends that are printed for each phase and error. The logs have all.
EXAMPLES_MAX = 5
# These refusals only send a client to another replica.
REDIRECTS = re.compile("NOT_LEADER|UNAVAILABLE")

# The names of figures.
REFUSED, FAILED, ELECTIONS = "refusals", "failed appends before the first fault", "elections before the first fault"
IDLE_CORES, ROLLOUT = "CPU of the idle leader", "rollout with a surge of 25%"
KILLED, SILENT = "all deliver again after the leader is killed", "all deliver again after the leader goes silent"
INTERRUPTED = "failed appends in the two failovers"
CHARGED, RESIDENT = "memory charged per Pod", "resident memory per Pod"
PEAK, OOM_KILLS = "peak memory of a replica's cgroup", "OOM kills"
UNITS = {REFUSED: "", FAILED: "", ELECTIONS: "", IDLE_CORES: "cores", CHARGED: "KiB", RESIDENT: "KiB", PEAK: "MiB",
         OOM_KILLS: "", ROLLOUT: "s", KILLED: "s", SILENT: "s", INTERRUPTED: ""}
ERRORS = (REFUSED, FAILED, ELECTIONS, OOM_KILLS)
COUNTS = (*ERRORS, INTERRUPTED)
GOALS = dict.fromkeys(ERRORS, 0) | {IDLE_CORES: 0.5, KILLED: 15, SILENT: 15}


def run_queue_seconds(programs):
    """Returns how long each thread of these programs has waited for a core."""
    seconds = {}
    for program in programs:
        for file in Path(f"/proc/{program.process.pid}/task").glob("*/schedstat"):
            with suppress(OSError):
                seconds[file] = int(file.read_text().split()[1]) / 1e9
    return Counter(seconds)


class Replica(Program):
    """`pyramid-writer` with its defaults, and the WAL budget of a default volume."""

    def __init__(self, program, directory, cgroup):
        directory.mkdir()
        self.cgroup, self.series, self.earlier_series = cgroup, {}, Counter()
        self.writer, self.admin, self.ops, self.raft = (f"127.0.0.1:{free_port()}" for _ in range(4))
        command = cgroup.command(
            program, "--data-dir=data", "--kek-file=../pki/kek", "--tls=../replica-tls", "--max-wal-bytes=6GiB",
            f"--object-store=file:{directory.parent / 'objects'}", f"--listen={self.writer}",
            f"--admin-listen={self.admin}", f"--ops-listen={self.ops}", f"--raft-listen={self.raft}")
        # The images set this variable too.
        super().__init__(command, r"(?m)^ready", directory, {"MIMALLOC_ALLOW_THP": "0"})

    def restart(self):
        self.stop(signal.SIGKILL)
        self.earlier_series.update(self.series)
        self.series = {}
        (self.directory / "log").rename(self.directory / f"log-{self.process.pid}")
        self.start()

    def scrape(self):
        with urllib.request.urlopen(f"http://{self.ops}/metrics", timeout=STALL_SECONDS) as response:
            lines = re.findall(r"(?m)^pyramid_writer_(.+) (\S+)$", response.read().decode())
        self.series = {name: float(value) for name, value in lines}

    def total(self, pattern):
        return sum(value for name, value in self.series.items() if re.match(pattern, name))

    def resident_bytes(self):
        return int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[1]) * 1024


class Node:
    """A process of `pyramid-pods`, which describes its commands and its status."""

    def __init__(self, number, pods):
        self.number, self.pods, self.commands, self.status = number, pods, 0, {}
        self.services = [f"{number}-{it}" for it in range(math.ceil(pods / PODS_PER_SERVICE))]

    def start(self, program, directory, environment):
        # In a cluster, the Pods would not take CPU time from the replicas.
        command = ["nice", "-n5", program, f"--node={self.number}", f"--services={len(self.services)}", "--tls=pod-tls",
                   "--subscriptions=settings,prices-{},orders-{}", f"--store-dir={directory / 'objects'}"]
        environment = {"PYRAMID_LOG": "warn"} | environment | {"PYRAMID_LOG_FORMAT": "json"}
        with (directory / f"log-node-{self.number}").open("w") as log:
            self.process = subprocess.Popen(command, cwd=directory, env=environment, text=True,
                                            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
        threading.Thread(target=self.follow, daemon=True).start()

    def follow(self):
        for line in self.process.stdout:
            self.status = json.loads(line)

    def send(self, command, number):
        self.commands += 1
        print(command, number, file=self.process.stdin, flush=True)

    def count(self, name):
        """A status from before the last command counts nothing."""
        return self.status[name] if self.status.get("commands") == self.commands else 0

    def stop(self):
        self.process.kill()
        self.process.wait()


class ManyPods(System):
    """Three replicas in cgroups, and the processes of the Pods."""

    replicas = 3
    pods, memory_mib = 2_000, 2_048

    def program(self):
        self.began, self.environment = time.monotonic(), dict(os.environ)
        self.figures, self.marker, self.running, self.failed_replica = {}, 0, 0, None
        self.log_offsets = {}
        self.cli("certificate", "init", "--ca-dir=pki")
        issued = self.cli("certificate", "issue", "--ca-dir=pki", "--replica=127.0.0.1", "--out-dir=replica-tls")
        self.identity = re.search(r"spiffe://[^/]+", issued)[0] + "/ns/shop/sa/app"
        self.cli("certificate", "issue", "--ca-dir=pki", f"--identity={self.identity}", "--out-dir=pod-tls")
        replicas = []
        for number in range(self.replicas):
            cgroup = self.cleanup.enter_context(MemoryCgroup(f"pyramid-{os.getpid()}-{number}", self.memory_mib * MIB))
            replicas.append(Replica(self.tools.pyramid.with_name("pyramid-writer"), self.directory / f"replica-{number}", cgroup))
        self.environment |= {"PYRAMID_TLS": "pki/tls", "PYRAMID_WRITER": ",".join(it.writer for it in replicas),
                             "PYRAMID_ADMIN": ",".join(it.admin for it in replicas)}
        return Cluster(replicas)

    def prepare(self):
        self.cli("replica", "bootstrap", "--raft", ",".join(it.raft for it in self.server.programs))
        self.nodes = [Node(number, min(PODS_PER_NODE, self.pods - first))
                      for number, first in enumerate(range(0, self.pods, PODS_PER_NODE), 1)]
        self.services = [it for node in self.nodes for it in node.services]
        streams = ["settings", *(f"{kind}-{it}" for it in self.services for kind in ("prices", "orders"))]
        self.cli("stream", "create", *streams, f"--append={self.identity}", f"--read={self.identity}")
        for name in streams:
            mode = ("--mode=Exclusive", f"--shards={SHARDS}") if name.startswith("orders") else ()
            self.cli("sub", "apply", name, f"--stream={name}", f"--attach={self.identity}", *mode)
        for node in self.nodes:
            node.start(self.tools.pyramid.with_name("pyramid-pods"), self.directory, self.environment)
            self.cleanup.callback(node.stop)

    def cli(self, *arguments):
        done = subprocess.run([self.tools.pyramid, *arguments], cwd=self.directory, env=self.environment,
                              capture_output=True, text=True, timeout=START_TIMEOUT)
        if done.returncode != 0:
            raise RuntimeError(f"pyramid {' '.join(arguments[:3])}: {done.stderr}")
        return done.stdout

    def log(self, text):
        print(f"{time.monotonic() - self.began:5.0f} s  {text}", file=sys.stderr, flush=True)
        with (self.directory / "log-benchmark").open("a") as log:
            print(time.strftime("%H:%M:%S", time.gmtime()), text, file=log)

    def record(self, name, value):
        self.figures[name] = value
        self.log(f"{name}: {round(value, 2):,g} {UNITS[name]}")

    def working_replicas(self):
        return [it for it in self.server.programs if it is not self.failed_replica]

    def leader(self):
        """Reads the metrics of all replicas, and returns the leader."""
        deadline = time.monotonic() + STALL_SECONDS
        while time.monotonic() < deadline:
            for replica in self.working_replicas():
                replica.scrape()
            if leaders := [it for it in self.working_replicas() if it.series.get("leader")]:
                return max(leaders, key=lambda it: it.series["term"])
            time.sleep(POLL_SECONDS)
        raise RuntimeError("the Writer has no leader")

    def send(self, command, number):
        for node in self.nodes:
            node.send(command, number)

    def mark(self):
        self.marker += 1
        self.send("mark", self.marker)

    def scale(self, command, wave):
        for node in self.nodes:
            count = len(range(wave, node.pods, WAVES))
            node.send(command, count)
            self.running += count if command == "start" else -count

    def wait(self, step, *names):
        """Waits until these counts of the nodes are complete."""
        wanted = {"broadcasts": self.running * BROADCASTS, "shards": len(self.services) * SHARDS, "appenders": self.running}
        progressed = logged = time.monotonic()
        best = 0
        while True:
            counts = {name: sum(node.count(name) for node in self.nodes) for name in names}
            progress = f"{step}: " + ", ".join(f"{counts[name]:,} of {wanted[name]:,} {name}" for name in names)
            if all(counts[name] == wanted[name] for name in names):
                return self.log(progress)
            for it in (*self.nodes, *self.working_replicas()):
                if it.process.poll() is not None:
                    raise RuntimeError(f"{progress}, when a {type(it).__name__.lower()} exited with {it.process.returncode}")
            if sum(counts.values()) > best:
                best, progressed = sum(counts.values()), time.monotonic()
            if time.monotonic() - progressed > STALL_SECONDS:
                raise RuntimeError(f"{progress}, and no progress for {STALL_SECONDS} s")
            if time.monotonic() - logged > PROGRESS_SECONDS:
                logged = time.monotonic()
                self.log(progress)
            time.sleep(POLL_SECONDS)

    @contextmanager
    def phase(self, name):
        """Prints what tells a fault of Pyramid from a lack of CPU time, also if the phase fails."""
        start, counters = time.monotonic(), self.counters()
        waits = {"the Pods": (self.nodes, run_queue_seconds(self.nodes)),
                 "the replicas": (self.server.programs, run_queue_seconds(self.server.programs))}
        try:
            yield
        finally:
            seconds = time.monotonic() - start
            shares = (f"{max((run_queue_seconds(programs) - before).values(), default=0) / seconds:.0%} in {group}"
                      for group, (programs, before) in waits.items())
            self.log(f"{name} took {seconds:.0f} s, of which a thread waited for a core for up to {' and '.join(shares)}")
            for replica in self.working_replicas():
                with suppress(OSError):
                    replica.scrape()
                (replica.directory / f"log-metrics-{name}").write_text(json.dumps(replica.series, indent=1))
            for series, count in (self.counters() - counters).items():
                if series.startswith(("refusals_total", "handshakes_")):
                    self.log(f"{name}: {series} {count:,.0f}")
            # A leader also logs a lapse of its lease, which fails appends without an election.
            for replica in self.server.programs:
                for line in self.new_lines(replica, replica.directory / "log"):
                    if re.search("(became|is no longer|lost contact with) the leader", line):
                        self.log(f"{name}: {replica.directory.name}: {line}")
            self.log_appends(name)

    def new_lines(self, program, log):
        """Returns the complete lines that the program has logged since the last call."""
        start = self.log_offsets.get(program.process, 0)
        with log.open("rb") as file:
            file.seek(start)
            lines, newline, _ = file.read().rpartition(b"\n")
        self.log_offsets[program.process] = start + len(lines + newline)
        return lines.decode(errors="replace").splitlines()

    def log_appends(self, phase):
        """Prints the failed and the slow appends that have ended in a phase, by error and slowest first."""
        by_error = {}
        for node in self.nodes:
            for line in self.new_lines(node, self.directory / f"log-node-{node.number}"):
                if '"timer_delay_seconds"' in line:
                    append = json.loads(line) | {"node": node.number}
                    outcome = f"failed with {append['error']}" if "error" in append else "were slow"
                    by_error.setdefault(re.sub(r"127\.0\.0\.1:\d+", "REPLICA", outcome), []).append(append)
        for outcome, appends in by_error.items():
            self.log(f"{phase}: {len(appends):,} appends {outcome}")
            for it in sorted(appends, key=lambda it: -it["seconds"])[:EXAMPLES_MAX]:
                self.log(f"    Pod {it['pod']} of node {it['node']} at {it['timestamp']}, after {it['seconds']:.1f} s; "
                         f"its timer was up to {it['timer_delay_seconds']:.1f} s late")

    def keep_logs(self):
        if self.tools.logs:
            self.tools.logs.mkdir(parents=True, exist_ok=True)
        kept = Path(tempfile.mkdtemp(prefix="pyramid-pods-", dir=self.tools.logs))
        self.log(f"the logs are in {kept}")
        for log in (*self.directory.glob("log*"), *self.directory.glob("replica-*/log*")):
            shutil.copy(log, kept / "-".join(log.relative_to(self.directory).parts))

    def start_pods(self):
        for wave in range(WAVES):
            self.scale("start", wave)
            if wave == 0:
                self.mark()
            self.wait("start", "broadcasts", "shards", "appenders")

    def measure_idle(self, empty_bytes):
        time.sleep(SETTLE_SECONDS)
        leader = self.leader()
        processes = [it.process.pid for it in (leader, *self.nodes)]
        start, before = time.monotonic(), list(map(processor_seconds, processes))
        time.sleep(IDLE_SECONDS)
        cores = [(processor_seconds(it) - used) / (time.monotonic() - start) for it, used in zip(processes, before)]
        self.log(f"idle: {leader.total('connections'):,.0f} connections, and the Pods use {sum(cores[1:]):.2f} cores")
        self.record(IDLE_CORES, cores[0])
        self.record(CHARGED, leader.total(r'tenant_used_bytes\{.*tenant="shop"') / self.pods / 1024)
        self.record(RESIDENT, (leader.resident_bytes() - empty_bytes) / self.pods / 1024)

    def roll_out(self):
        start = time.monotonic()
        for wave in range(WAVES):
            self.scale("start", wave)
            self.wait("rollout", "broadcasts", "appenders")
            self.scale("stop", wave)
        self.mark()
        self.wait("rollout", "broadcasts", "shards")
        self.record(ROLLOUT, time.monotonic() - start)

    def fail_over(self, figure, fault):
        self.failed_replica, start = self.leader(), time.monotonic()
        self.failed_replica.process.send_signal(fault)
        os.waitid(os.P_PID, self.failed_replica.process.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
        self.mark()
        self.wait(fault.name, "broadcasts", "shards")
        self.record(figure, time.monotonic() - start)
        # A silent leader stays silent until every Pod has also appended without it.
        self.wait(fault.name, "appenders")
        self.log(f"term {self.leader().series['term']:.0f}, and {self.failed_appends():,} failed appends so far")

    def restart_failed_replica(self):
        self.failed_replica.restart()
        self.failed_replica = None
        deadline = time.monotonic() + STALL_SECONDS
        committed = max(self.matched_indexes())
        while min(self.matched_indexes()) < committed:
            if time.monotonic() > deadline:
                raise RuntimeError("the restarted replica did not catch up")
            time.sleep(1)

    def matched_indexes(self):
        return [json.loads(it)["matched_index"] or 0 for it in self.cli("replica", "list", "--output=json").splitlines()]

    def failed_appends(self):
        return sum(node.status.get("failed_appends", 0) for node in self.nodes)

    def counters(self):
        """Returns the sums over all processes that the replicas have had."""
        return sum((it.earlier_series + Counter(it.series) for it in self.server.programs), Counter())

    def record_totals(self, setup_counters):
        replicas = self.server.programs
        self.record(PEAK, max(it.cgroup.peak_bytes() for it in replicas) / MIB)
        self.record(OOM_KILLS, sum(it.cgroup.oom_kills() for it in replicas))
        series = self.counters() - setup_counters
        self.record(REFUSED, sum(count for name, count in series.items()
                                 if name.startswith("refusals_total") and not REDIRECTS.search(name)))

    def measure(self):
        """Each figure is also printed at once, so a run that fails still shows the earlier ones."""
        leader = self.leader()
        term, empty_bytes, setup_counters = leader.series["term"], leader.resident_bytes(), self.counters()
        try:
            with self.phase("start"):
                self.start_pods()
            with self.phase("idle"):
                self.measure_idle(empty_bytes)
            with self.phase("rollout"):
                self.send("load", APPEND_PERIOD_SECONDS)
                self.roll_out()
                self.record(FAILED, self.failed_appends())
                self.record(ELECTIONS, self.leader().series["term"] - term)
            with self.phase("kill"):
                self.fail_over(KILLED, signal.SIGKILL)
            with self.phase("restart"):
                self.restart_failed_replica()
            with self.phase("silence"):
                self.fail_over(SILENT, signal.SIGSTOP)
                self.record(INTERRUPTED, self.failed_appends() - self.figures[FAILED])
        finally:
            self.record_totals(setup_counters)
            if self.tools.logs or self.figures.keys() != UNITS.keys() or any(map(self.figures.get, ERRORS)):
                self.keep_logs()
        return self.figures


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("programs", type=Path, help="the directory with `pyramid`, `pyramid-writer` and `pyramid-pods`")
    parser.add_argument("--pods", type=int, default=ManyPods.pods, help="the number of Pods, without the surge")
    parser.add_argument("--memory-mib", type=int, default=ManyPods.memory_mib, help="the memory limit of each replica")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs below this directory, even if nothing fails")
    arguments = parser.parse_args()
    # Without the cleanup, a stopped replica and its cgroup would stay forever.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    system = ManyPods(Tools(arguments.programs.resolve() / "pyramid", logs=arguments.logs))
    system.pods, system.memory_mib = arguments.pods, arguments.memory_mib
    with system:
        figures = system.measure()
    print(json.dumps({name: round(figures[name], 3) for name in UNITS}, indent=1))
    if missed := [name for name, goal in GOALS.items() if figures[name] > goal]:
        sys.exit(f"these goals were missed: {'; '.join(missed)}")


if __name__ == "__main__":
    main()
