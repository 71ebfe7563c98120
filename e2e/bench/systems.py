"""How to start a benchmarked system and put load on it, and the setups of Pyramid.

All of them listen on loopback and store their data in a temporary directory.
"""

import json
import os
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

# Both timeouts are in seconds.
START_TIMEOUT = 60
WORKLOAD_TIMEOUT = 300
# A network volume adds this to each sync.
SYNC_DELAY_US = 2_000
# S3 takes this long for each request, and moves the bytes of each at this rate.
S3_SECONDS, S3_BYTES_PER_SECOND = 0.030, 90e6
S3_BUCKET, S3_REGION = "bench", "us-east-1"
ASSIGNED_PORTS = set()


@dataclass
class Tools:
    """The paths of the programs, and of the directory for their data."""

    pyramid: Path
    scratch: str | None = None
    load: Path | None = None
    slow_sync: Path | None = None
    kafka: Path | None = None
    nats: Path | None = None
    python: Path | None = None
    logs: Path | None = None
    kafka_tools: Path | None = None
    debezium: Path | None = None


class Program:
    """A server process."""

    def __init__(self, arguments, ready, directory, environment=None):
        self.arguments, self.ready, self.directory = arguments, ready, Path(directory)
        self.environment = {**os.environ, **(environment or {})}
        self.process = None

    def start(self):
        log = self.directory / "log"
        with log.open("wb") as output:
            self.process = subprocess.Popen(
                list(map(str, self.arguments)), stdout=output, stderr=subprocess.STDOUT,
                cwd=self.directory, env=self.environment)
        deadline = time.monotonic() + START_TIMEOUT
        while not re.search(self.ready, log.read_text(errors="replace")):
            if self.process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                raise RuntimeError(f"{self.arguments} did not start:\n{log.read_text(errors='replace')}")
            time.sleep(0.005)

    def stop(self, how=signal.SIGTERM):
        if self.process and self.process.poll() is None:
            self.process.send_signal(how)
            self.process.wait()


class Cluster:
    """Server processes that start and stop together."""

    def __init__(self, programs):
        self.programs = programs

    def start(self):
        try:
            for program in self.programs:
                program.start()
        except BaseException:
            self.stop()
            raise

    def stop(self, how=signal.SIGKILL):
        # A graceful stop would wait for servers that have already gone.
        for program in self.programs:
            program.stop(how)


class System:
    """A server with an empty log. Use it as a context manager."""

    replicas, streams, sync_delay_us = 1, 1, 0
    workload_timeout = WORKLOAD_TIMEOUT
    client_environment = None

    def __init__(self, tools):
        self.tools = tools

    def __enter__(self):
        with ExitStack() as self.cleanup:
            # The replicas of `pyramid dev` exit a moment after it, and may still create a file.
            directory = tempfile.TemporaryDirectory(dir=self.tools.scratch, ignore_cleanup_errors=True)
            self.directory = Path(self.cleanup.enter_context(directory))
            self.server = self.program()
            # A graceful stop would wait for uploads to a store that is about to be deleted.
            self.cleanup.callback(lambda: self.server.stop(signal.SIGKILL))
            self.server.start()
            self.prepare()
            self.cleanup = self.cleanup.pop_all()
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def prepare(self):
        """Makes a started server ready for workloads."""

    def on_volume(self, *arguments):
        """Returns the command that runs a server with the sync delay of this setup."""
        return [self.tools.slow_sync, self.sync_delay_us, "syncs", *arguments] if self.sync_delay_us else arguments

    def count_syncs(self):
        """Returns how many syncs all servers have made. Only delayed syncs are counted."""
        files = [*self.directory.glob("syncs"), *self.directory.glob("*/syncs")]
        return sum(int.from_bytes(file.read_bytes(), sys.byteorder) for file in files)

    def command(self, *arguments, **flags):
        """Returns the command of a workload. `in_flight=1` becomes `--in-flight=1`."""
        words = (f"--{name.replace('_', '-')}={value}" for name, value in flags.items())
        return list(map(str, [*self.client(), *arguments, *words]))

    def run(self, *arguments, **flags):
        """Runs a workload and returns the report of the client."""
        command = self.command(*arguments, **flags)
        done = subprocess.run(command, cwd=self.directory, env=self.client_environment, capture_output=True,
                              text=True, timeout=self.workload_timeout)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(command)}: {done.returncode}\n{done.stdout}{done.stderr}")
        return json.loads(done.stdout)

    def append(self, *flags, **shape):
        return self.run("append", *flags, **{"streams": self.streams} | shape)

    def processor_seconds(self):
        """Returns the CPU time of the servers since they started."""
        return sum(map(processor_seconds, self.pids()))

    def resident_bytes(self):
        """Returns the resident set size of the servers."""
        return self.process_counter("status", "VmRSS") * 1024

    def process_counter(self, file, name):
        texts = (Path(f"/proc/{pid}/{file}").read_text() for pid in self.pids())
        return sum(int(re.search(rf"{name}:\s+(\d+)", text)[1]) for text in texts)


class Pyramid(System):
    """Pyramid with its defaults: TLS is on, and chunks and the archive are stored during the load."""

    options = ()
    # The store is a model of S3 that is this many times slower than S3. With 0, it is a directory.
    s3_slowdown = 0
    # The variables with which every program reaches the model of S3.
    s3_environment = {}
    # A client retries refused appends, so a Writer that is stuck must not hold up the other runs for long.
    workload_timeout = 120

    def program(self):
        ports = (f"--{port}=127.0.0.1:0" for port in ("listen", "admin-listen", "local-listen"))
        options = [f"--replicas={self.replicas}", *ports, *self.options, *(self.start_s3() if self.s3_slowdown else ())]
        return Program(self.on_volume(self.tools.pyramid, "dev", *options),
                       r"(?m)^ready|pyramid stream", self.directory, self.s3_environment)

    def start_s3(self):
        """Returns the flags that select the store."""
        directory, port = self.directory / "s3", free_port()
        self.s3_url = f"http://127.0.0.1:{port}"
        directory.mkdir()
        for name in ("accessKeyId", "secretAccessKey"):
            (directory / name).write_text("unused")
        certificate, key = self_signed(directory, f"DNS:{S3_BUCKET}.s3.{S3_REGION}.amazonaws.com")
        store = Program([sys.executable, Path(__file__).resolve().with_name("fake_s3.py"), port, certificate, key],
                        "ready", directory)
        store.start()
        self.cleanup.callback(store.stop)
        self.s3_environment = {"HTTPS_PROXY": self.s3_url, "NO_PROXY": "", "PYRAMID_STORE_CA": str(certificate)}
        return [f"--object-store=s3://{S3_BUCKET}", f"--store-region={S3_REGION}", f"--store-credentials={directory}"]

    def prepare(self):
        # The store slows down only now, because the start makes about 40 requests, one after another.
        if self.s3_slowdown:
            speed = (S3_SECONDS * self.s3_slowdown, S3_BYTES_PER_SECOND / self.s3_slowdown)
            urllib.request.urlopen(f"{self.s3_url}/control", json.dumps({"speed": speed}).encode()).close()

    def client(self):
        return [self.tools.pyramid, "bench", "--output", "json"]

    def append_once(self):
        self.append(appends=1)

    def create(self, streams):
        self.stream("create", *(f"idle-{number:08}" for number in range(streams)))

    def stream(self, *arguments):
        """Runs `pyramid stream` and returns its output."""
        command = [self.tools.pyramid, "stream", *map(str, arguments)]
        return subprocess.run(command, cwd=self.directory, env=os.environ | self.s3_environment, stdout=subprocess.PIPE,
                              check=True, timeout=self.workload_timeout).stdout

    def second_tenant(self):
        """Returns the flag with which a workload uses an identity of another namespace."""
        tls, data = self.directory / "second-tenant", self.directory / ".pyramid"
        if not tls.exists():
            shutil.copytree(data / "tls/operator", tls / "operator")
            identity = f"spiffe://{(data / 'trust-domain').read_text().strip()}/ns/second/sa/bench"
            command = [self.tools.pyramid, "certificate", "issue", f"--identity={identity}", f"--out-dir={tls / 'user'}"]
            subprocess.run(command, cwd=self.directory, stdout=subprocess.DEVNULL, check=True)
        return f"--tls={tls}"

    def info(self):
        return json.loads((self.directory / ".pyramid/dev.json").read_text())

    def pids(self):
        replicas = self.info()["replicas"] if self.replicas > 1 else []
        return [self.server.process.pid, *(int(Path(it["data_dir"], "pid").read_text()) for it in replicas)]

    def metrics(self):
        info = self.info()
        return writer_metrics(it["ops"] for it in (info["replicas"] if self.replicas > 1 else [info]))

    def wait_for_archive(self):
        """Waits until the whole log is archived, so that a load is charged for all its work, and the next for none."""
        deadline = time.monotonic() + self.workload_timeout
        while self.metrics()["recovery_point_age_seconds"]:
            if time.monotonic() > deadline:
                raise RuntimeError("the archive did not catch up")
            time.sleep(0.25)


class PyramidReplicated(Pyramid):
    """Three replicas as processes that share this machine and its disk, with TLS between them."""

    replicas = 3

    def follower_bytes(self):
        """Returns how many bytes the open connections of one follower have received, including TLS and HTTP/2."""
        sockets = subprocess.run(["ss", "-HOtinp"], stdout=subprocess.PIPE, text=True, check=True).stdout
        received = (sum(map(int, re.findall(rf"pid={pid},.* bytes_received:(\d+)", sockets))) for pid in self.pids()[1:])
        # The leader also receives the responses of the followers, so the median is a follower.
        return statistics.median(received)


def pyramid_with(*options, s3_slowdown=0):
    """Returns a setup with one replica and these flags."""
    return type("Pyramid", (Pyramid,), {"options": options, "s3_slowdown": s3_slowdown})


def writer_metrics(addresses):
    """Returns the metrics of replicas without their prefix, each summed over its labels and the replicas.

    A metric that is declared but has no series is 0. An unknown name raises a KeyError.
    """
    values = {}
    for address in addresses:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=START_TIMEOUT) as response:
            page = response.read().decode()
        for name in re.findall(r"(?m)^# TYPE pyramid_writer_(\w+) gauge$", page):
            values.setdefault(name, 0)
        for name, value in re.findall(r"(?m)^pyramid_writer_(\w+).* (\S+)$", page):
            values[name] = values.get(name, 0) + float(value)
    return values


def processor_seconds(pid, with_exited_children=False):
    """Returns the CPU time of a process, or with `PID/task/ID` that of a thread."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15 if with_exited_children else 13])) / os.sysconf("SC_CLK_TCK")


def machine_seconds(state):
    """Returns how long the average core has been `idle`, or lost to other virtual machines as `steal` time."""
    ticks = Path("/proc/stat").read_text().split()[1:]
    return sum(int(ticks[it]) for it in {"idle": (3, 4), "steal": (7,)}[state]) / os.sysconf("SC_CLK_TCK") / os.cpu_count()


def self_signed(directory, name):
    """Creates a server certificate that is its own trust root. Returns its path and that of its key."""
    certificate, key = directory / "certificate.pem", directory / "key.pem"
    # The default configuration would make it a CA, which rustls refuses for a server.
    subprocess.run(["openssl", "req", "-config", os.devnull, "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256",
                    "-nodes", "-subj", "/CN=bench", "-addext", f"subjectAltName={name}", "-keyout", key, "-out", certificate],
                   check=True, capture_output=True)
    return certificate, key


def free_port():
    """Never returns a port twice, because its server may not have started yet."""
    while True:
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", 0))
            if (port := listener.getsockname()[1]) not in ASSIGNED_PORTS:
                ASSIGNED_PORTS.add(port)
                return port
