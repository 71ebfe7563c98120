"""The benchmarked systems: how to start each one and how to put load on it.

All of them listen on loopback and store their data in a temporary directory.
"""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

# Both timeouts are in seconds.
START_TIMEOUT = 60
WORKLOAD_TIMEOUT = 300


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
                sys.exit(f"{self.arguments[0]} did not start:\n{log.read_text(errors='replace')}")
            time.sleep(0.005)

    def stop(self, how=signal.SIGTERM):
        if self.process and self.process.poll() is None:
            self.process.send_signal(how)
            self.process.wait()

    def processor_seconds(self):
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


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

    def processor_seconds(self):
        return sum(program.processor_seconds() for program in self.programs)


class System:
    """A server with an empty log. Use it as a context manager."""

    name = ""
    # The flags that make `append` wait until all records are in the object store.
    until_shipped = ()
    # The workload of a row runs for at least this long before it is measured.
    warm_up_seconds = 0

    def __init__(self, tools):
        self.tools = tools

    def __enter__(self):
        self.scratch = tempfile.TemporaryDirectory(dir=self.tools.scratch)
        self.directory = Path(self.scratch.name)
        self.server = self.program()
        self.server.start()
        return self

    def __exit__(self, *_):
        self.server.stop()
        self.scratch.cleanup()

    def run(self, *arguments):
        """Runs a workload and returns the report of the client."""
        command = list(map(str, [*self.client(), *arguments]))
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=WORKLOAD_TIMEOUT)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(command)}: {done.returncode}\n{done.stdout}{done.stderr}")
        return json.loads(done.stdout)

    def append(self, *flags, **shape):
        """`producers=1` becomes `--producers 1`."""
        words = ((f"--{name.replace('_', '-')}", value) for name, value in shape.items())
        return self.run("append", *flags, *(word for pair in words for word in pair))

    def append_once(self):
        self.append(seconds=0)

    def create(self, streams):
        self.run("create", "--streams", streams)

    def processor_seconds(self):
        """Returns the CPU time of the server since it started."""
        return self.server.processor_seconds()

    def resident_bytes(self):
        """Returns the resident set size of the server."""
        status = Path(f"/proc/{self.server.process.pid}/status").read_text()
        return int(re.search(r"VmRSS:\s+(\d+) kB", status)[1]) * 1024


class Pyramid(System):
    """Pyramid with its defaults: TLS is on, and chunks are built and stored during the load."""

    name = "Pyramid"
    options = ()
    until_shipped = ("--shipped",)

    def program(self):
        return Program([self.tools.pyramid, "dev", *self.options], r"(?m)^ready|pyramid stream", self.directory)

    def client(self):
        return [self.tools.pyramid, "bench", "--output", "json"]

    def append_once(self):
        self.append(appends=1)

    def create(self, streams):
        self.stream("create", *(f"idle-{number:08}" for number in range(streams)))

    def stream(self, *arguments):
        """Runs `pyramid stream` and returns its output."""
        command = [self.tools.pyramid, "stream", *map(str, arguments)]
        return subprocess.run(command, cwd=self.directory, stdout=subprocess.PIPE, check=True).stdout

    def count_shipped(self, names):
        """Returns how many of the streams have all their records in the object store."""
        streams = map(json.loads, self.stream("ls", "--output", "json").splitlines())
        return sum(it["name"] in names and it["shipped_offset"] == it["next_offset"] for it in streams)


class PyramidWithLargeLog(Pyramid):
    """Pyramid with a WAL so large that row 21 causes neither early seals nor urgent builds."""

    name = "Pyramid with a large log"
    options = ("--wal-bytes-max", 8 << 30)


class PyramidWithSmallLog(Pyramid):
    """Pyramid with a WAL that fills within seconds unless chunks are built as fast as records arrive."""

    name = "Pyramid with a small log"
    options = ("--wal-bytes-max", 512 << 20)


class PyramidWithMemoryLimit(Pyramid):
    """Pyramid with the memory of a default Pod, which admits about 60 MB of unacknowledged appends."""

    name = "Pyramid with a memory limit"
    options = ("--memory-bytes-max", 1 << 30)


class PyramidOverHttp(Pyramid):
    """Pyramid with producers that append through the HTTP API of the pusher."""

    name = "Pyramid over HTTP"

    def __enter__(self):
        self.address = f"127.0.0.1:{free_port()}"
        self.options = ("--local-listen", self.address)
        return super().__enter__()

    def append(self, *flags, **shape):
        name = f"bench-{os.urandom(8).hex()}"
        self.stream("create", name)
        self.url = f"http://{self.address}/v1/streams/{name}/records"
        return super().append(*flags, **shape)

    def client(self):
        return [self.tools.load, "http", self.url]


class PyramidReplicated(Pyramid):
    """Three replicas as processes that share this machine and its disk, with TLS between them."""

    name = "Pyramid, 3 replicas"
    options = ("--replicas", 3, "--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0",
               "--local-listen", "127.0.0.1:0")


class Nats(System):
    """JetStream that acknowledges a record after it is synced to disk."""

    name = "NATS, synced"
    sync = "sync_interval: always"
    kind = "nats"

    def program(self):
        port = free_port()
        self.address = f"127.0.0.1:{port}"
        (self.directory / "nats.conf").write_text(
            f'listen: "{self.address}"\njetstream {{ store_dir: "data", {self.sync} }}\n')
        return Program([self.tools.nats, "-c", "nats.conf"], "Server is ready", self.directory)

    def client(self):
        return [self.tools.load, self.kind, self.address]


class NatsAtomic(Nats):
    """Synced JetStream with each append as one atomic batch."""

    name = "NATS, synced, atomic batches"
    kind = "nats-atomic"


class NatsReplicated(Nats):
    """Three synced JetStream servers, with a replica of each stream on every one. Clients use its leader."""

    name = "NATS R3, synced"

    def program(self):
        listen, routes = ([f"127.0.0.1:{free_port()}" for _ in range(3)] for _ in range(2))
        self.address = ",".join(listen)
        urls = ", ".join(f'"nats://{route}"' for route in routes)
        servers = []
        for number, (address, route) in enumerate(zip(listen, routes)):
            directory = self.directory / f"server-{number}"
            directory.mkdir()
            (directory / "nats.conf").write_text(
                f'server_name: "server-{number}"\nlisten: "{address}"\n'
                f'jetstream {{ store_dir: "data", {self.sync} }}\n'
                f'cluster {{ name: "bench", listen: "{route}", routes: [{urls}] }}\n')
            servers.append(Program([self.tools.nats, "-c", "nats.conf"], "Server is ready", directory))
        return Cluster(servers)


class NatsReplicatedAtomic(NatsReplicated):
    """Replicated, synced JetStream with each append as one atomic batch."""

    name = "NATS R3, synced, atomic batches"
    kind = "nats-atomic"


class NatsDefault(Nats):
    """JetStream with its defaults, which syncs every two minutes."""

    name = "NATS, not synced"
    sync = ""


class Store(Program):
    """SeaweedFS as an S3 server without authentication."""

    def __init__(self, weed, directory):
        master, volume, filer, self.port = (free_port() for _ in range(4))
        ports = {"master": master, "volume": volume, "filer": filer, "s3": self.port}
        options = ["ip=127.0.0.1", "ip.bind=127.0.0.1", "dir=.", "volume.max=1000",
                   "master.volumeSizeLimitMB=256", "master.telemetry=false", "s3.port.iceberg=0",
                   # Otherwise the server refuses anonymous requests.
                   "s3.iam=false",
                   *(f"{part}.port={port}" for part, port in ports.items()),
                   *(f"{part}.port.grpc={free_port()}" for part in ports)]
        arguments = [weed, "server", "-filer", "-s3", *(f"-{option}" for option in options)]
        super().__init__(arguments, "Start Seaweed S3 API Server", directory)
        self.url, self.buckets = f"http://127.0.0.1:{self.port}", 0

    def start(self):
        """Starts the server and waits for its warm-up, which takes about 20 s and would distort the first run.

        Until then it creates only one volume, and concurrent puts may fail. The first bucket takes that
        volume, so the second has to wait.
        """
        super().start()
        try:
            self.new_bucket()
            self.new_bucket()
        except BaseException:
            self.stop(signal.SIGKILL)
            raise

    def new_bucket(self):
        """Creates a bucket and waits until it accepts objects, which takes longer than creating it."""
        self.buckets += 1
        name, deadline = f"bench-{self.buckets}", time.monotonic() + START_TIMEOUT
        # An empty object would be accepted before the bucket has a volume.
        for path, body in ((name, b""), (f"{name}/first", b"first")):
            while True:
                request = urllib.request.Request(f"{self.url}/{path}", body, method="PUT")
                try:
                    urllib.request.urlopen(request).close()
                    break
                except OSError:
                    if time.monotonic() > deadline:
                        raise
                    time.sleep(0.1)
        return name


class PyramidOnS3(Pyramid):
    """Pyramid with its chunks in a bucket. It acknowledges before the upload."""

    name = "Pyramid on S3"

    def program(self):
        store = self.tools.store()
        keys = self.directory / "keys"
        keys.mkdir()
        for name in ("accessKeyId", "secretAccessKey"):
            (keys / name).write_text("unused")
        self.options = ["--object-store", f"s3://{store.new_bucket()}", "--store-endpoint", store.url,
                        "--s3-region", "us-east-1", "--store-credentials", keys]
        return super().program()


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]
