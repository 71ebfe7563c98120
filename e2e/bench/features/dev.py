"""`pyramid dev` on free ports, with its CLI and its clients."""

import json
import re
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from systems import Pyramid, Tools

from .checks import TIMEOUT_SECONDS, expect, until
from .protocol import GrpcClient, append_requests, from_read
from .shapes import Streams, parse_lines

# With this flag, `Dev.settle` takes a tenth of a second instead of two.
QUICK_ARCHIVE = "--archive-interval=100ms"


@dataclass(frozen=True)
class CommandUsage:
    cpu_seconds: float
    peak_kib: int


class Launcher:
    """Runs the commands of the CLI through launcher.py, and lists what they have used."""

    def __init__(self) -> None:
        command = [sys.executable, "-I", "-S", str(Path(__file__).with_name("launcher.py"))]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.usages: list[CommandUsage] = []

    def close(self) -> None:
        self.process.communicate()

    def run(self, directory: Path, command: Sequence[object]) -> int:
        assert self.process.stdout
        print(json.dumps([str(directory), list(map(str, command))]), file=self.process.stdin, flush=True)
        code, *usage = json.loads(self.process.stdout.readline())
        self.usages.append(CommandUsage(*usage))
        return code


class HttpClient:
    """Keeps one connection alive. Paths are relative to the URL."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self.prefix, self.connection = parts.path, HTTPConnection(parts.netloc, timeout=TIMEOUT_SECONDS)

    def close(self) -> None:
        self.connection.close()

    def send(self, path: str, body: bytes | None = None, **headers: str) -> tuple[int, bytes]:
        """Posts the body, or sends a GET without one. `Content_Type` becomes `Content-Type`."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        self.connection.request("GET" if body is None else "POST", self.prefix + path, body, named | {"Pyramid-Version": "1"})
        response = self.connection.getresponse()
        return response.status, response.read()

    def call(self, path: str, body: bytes | None = None, **headers: str) -> bytes:
        status, response = self.send(path, body, **headers)
        if status != 200:
            raise RuntimeError(f"{path}: status {status}: {response!r:.300}")
        return response

    def json(self, path: str, body: bytes | None = None, **headers: str) -> Any:
        return json.loads(self.call(path, body, **headers))


class Dev(Pyramid):
    def __init__(self, tools: Tools, launcher: Launcher, flags: Sequence[str]) -> None:
        super().__init__(tools)
        self.launcher, self.flags = launcher, flags

    def program(self) -> Any:
        """A flag replaces a default flag with the same name."""
        program, names = super().program(), tuple(f"{it.partition('=')[0]}=" for it in self.flags)
        program.arguments = [*(it for it in program.arguments if not str(it).startswith(names)), *self.flags]
        return program

    def prepare(self) -> None:
        """Connects the clients. Call it again after a restart, which changes the ports."""
        local, console = self.info()["local"], re.findall(r"Console +(\S+)", (self.directory / "log").read_text())[0]
        self.grpc: GrpcClient = self.cleanup.enter_context(closing(GrpcClient(local)))
        self.http: HttpClient = self.cleanup.enter_context(closing(HttpClient(f"http://{local}/v1/streams/")))
        self.console: HttpClient = self.cleanup.enter_context(closing(HttpClient(f"{console}api/")))

    def cli(self, *arguments: object, exit_code: int = 0) -> Path:
        """Runs a command, and returns the file with its output, which the next command replaces."""
        if (code := self.launcher.run(self.directory, [self.tools.pyramid, *arguments])) != exit_code:
            printed = "".join((self.directory / it).read_text(errors="replace")[-400:] for it in ("stdout", "stderr"))
            raise RuntimeError(f"pyramid {' '.join(map(str, arguments)):.100} exited with {code}: {printed}")
        return self.directory / "stdout"

    def cli_json(self, *arguments: object, exit_code: int = 0) -> list[Any]:
        return parse_lines(self.cli(*arguments, "--output=json", exit_code=exit_code).read_bytes())

    def write(self, name: str, content: bytes) -> Path:
        (self.directory / name).write_bytes(content)
        return self.directory / name

    def create_streams(self, *names: str) -> None:
        self.cli("stream", "create", "--if-not-exists", *names)

    def append_all(self, streams: Streams) -> None:
        list(self.grpc.append(append_requests(streams)))

    def fill(self, streams: Streams) -> None:
        self.create_streams(*streams)
        self.append_all(streams)
        self.settle(streams)

    def settle(self, streams: Streams) -> None:
        """Waits for the work that follows an append: the archive, and the last chunk if there is only one stream."""
        if len(streams) == 1:
            self.cli("stream", "seal", *streams, "--wait")
        until("the log is archived", lambda: not self.metrics()["recovery_point_age_seconds"], step_seconds=0.03)

    def has_records(self, stream: str, count: int) -> bool:
        return self.grpc.info(stream).next_offset >= count

    def wait_for_records(self, stream: str, count: int) -> None:
        until(f"{stream} has {count} records", partial(self.has_records, stream, count))

    def check(self, streams: Streams) -> None:
        """Fails unless the streams have exactly these records."""
        for name, records in streams.items():
            expect(from_read(self.grpc.read(name)), records, f"the records of {name}")
