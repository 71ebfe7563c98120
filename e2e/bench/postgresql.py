"""A PostgreSQL server with its default settings, and a proxy that adds the round trip of a network."""

import os
import shutil
import signal
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from glob import glob
from pathlib import Path

from systems import Program, free_port, processor_seconds

ROUND_TRIP_SECONDS = 0.001
BUFFER_BYTES = 1 << 16
# The server refuses to run as root.
NOBODY = 65534


class Database:
    """The database `postgres` of a server on loopback, whose main process is `pid`."""

    def __init__(self, port, pid):
        self.port, self.pid, self.session = port, pid, None
        self.url = f"postgresql://postgres@127.0.0.1:{port}/postgres"
        self.psql = [program("psql"), "-XAtq", "--set=ON_ERROR_STOP=1", self.url]

    def query(self, sql):
        return subprocess.check_output(self.psql, input=sql, text=True)

    def value(self, expression):
        """Returns one line of text. The connection stays open, so that polling costs the server little."""
        self.session = self.session or subprocess.Popen(self.psql, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        print(f"SELECT {expression};", file=self.session.stdin, flush=True)
        if line := self.session.stdout.readline():
            return line.strip()
        raise RuntimeError(f"SELECT {expression} failed")

    def close(self):
        if self.session:
            self.session.communicate()

    def processor_seconds(self):
        """Returns the CPU time of all processes of the server, including those that have exited."""
        def children():
            return Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()

        # A process that exits during the count would be counted twice, or not at all.
        while True:
            with suppress(FileNotFoundError, ProcessLookupError):
                pids = children()
                seconds = processor_seconds(self.pid, with_exited_children=True) + sum(map(processor_seconds, pids))
                if pids == children():
                    return seconds


@contextmanager
def postgresql(*settings, wrap=lambda *command: command):
    """Yields an empty `Database`. Each setting is `NAME=VALUE`, and `wrap` can change the server's command."""
    with ExitStack() as cleanup:
        directory = cleanup.enter_context(tempfile.TemporaryDirectory())
        as_owner = []
        if os.geteuid() == 0:
            os.chown(directory, NOBODY, NOBODY)
            as_owner = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        initdb = [program("initdb"), "--no-sync", "--auth=trust", "--username=postgres", "--locale=C.UTF-8", "data"]
        subprocess.run([*as_owner, *initdb], cwd=directory, stdout=subprocess.DEVNULL, check=True)
        port = free_port()
        command = [program("postgres"), "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", "", *(f"--{it}" for it in settings)]
        server = Program(wrap(*as_owner, *command), "ready to accept connections", directory)
        cleanup.callback(server.stop, signal.SIGQUIT)
        server.start()
        yield cleanup.enter_context(closing(Database(port, server.process.pid)))


@contextmanager
def distant_postgresql():
    """Yields an empty `Database` behind the proxy."""
    with postgresql() as database, socketserver.ThreadingTCPServer(("127.0.0.1", 0), DelayedConnection) as proxy:
        proxy.daemon_threads = True
        proxy.upstream = ("127.0.0.1", database.port)
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield Database(proxy.server_address[1], database.pid)
        finally:
            proxy.shutdown()


class DelayedConnection(socketserver.BaseRequestHandler):
    """Delays only the responses. They are small, so the delay does not limit the bandwidth."""

    def handle(self):
        with socket.create_connection(self.server.upstream) as upstream:
            threading.Thread(target=forward, args=(self.request, upstream, 0), daemon=True).start()
            forward(upstream, self.request, ROUND_TRIP_SECONDS)


def forward(source, target, delay_seconds):
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(BUFFER_BYTES):
            if delay_seconds:
                time.sleep(delay_seconds)
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def program(name):
    directories = [*sorted(glob("/usr/lib/postgresql/*/bin"), reverse=True), os.environ["PATH"]]
    if path := shutil.which(name, path=":".join(directories)):
        return path
    raise RuntimeError(f"{name} is missing (on Debian: apt-get install postgresql)")


def version():
    return subprocess.check_output([program("postgres"), "--version"], text=True).split()[2]
