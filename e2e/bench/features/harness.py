"""Declares cases, and runs each on new servers."""

import subprocess
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import psycopg
from postgresql import Database, postgresql
from systems import Tools

from . import meter
from .dev import Dev, Launcher
from .gaps import Result, Sample
from .shapes import ORDERS, STREAM, Record, Shape, Streams, generate

SMALL_COUNT = 10
LARGE_FACTOR = 10


@dataclass(frozen=True)
class Case:
    feature: str
    interface: str
    shape: Shape
    # A case with 0 has no input that could grow, so it runs only at the small size.
    usual_count: int
    run: Callable[["Trial"], None]

    @property
    def group(self) -> str:
        return self.run.__module__.rpartition(".")[2]

    @property
    def name(self) -> str:
        return "/".join([self.feature, self.interface, *[self.shape.name] * bool(self.usual_count)])

    @property
    def work(self) -> str:
        """Cases with the same work differ only in their interface."""
        return f"{self.feature}/{self.shape.name}"

    def counts(self, scale: float) -> list[int]:
        if not self.usual_count:
            return [SMALL_COUNT]
        small = max(min(SMALL_COUNT, self.usual_count // 100), 1)
        usual = max(round(self.usual_count * scale), 2 * small)
        return [small, usual, usual * LARGE_FACTOR] if scale else [small]

    def matches(self, selector: str) -> bool:
        """Each part of the selector must be the group, a part of the name, or the first word of such a part."""
        parts = self.name.split("/")
        return set(selector.split("/")) <= {self.group, *parts, *(it.partition("-")[0] for it in parts)}


CASES: list[Case] = []
Function = Callable[["Trial"], None]


def case(feature: str, interface: str, shapes: Sequence[Shape] = (ORDERS,), share: float = 1) -> Callable[[Function], Function]:
    """Declares a case for each shape. Its usual input is this share of the shape's usual count."""
    def declare(run: Function) -> Function:
        CASES.extend(Case(feature, interface, it, round(it.usual_count * share), run) for it in shapes)
        return run

    return declare


def small_case(feature: str, interface: str) -> Callable[[Function], Function]:
    return case(feature, interface, share=0)


class Bench(ExitStack):
    """Owns what all cases share."""

    def __init__(self, programs: Path) -> None:
        super().__init__()
        self.tools = Tools(programs / "pyramid")
        self.launcher = self.enter_context(closing(Launcher()))

    @cached_property
    def postgresql(self) -> Database:
        """Starts a server, in which each new database has Pyramid's SQL."""
        server = self.enter_context(postgresql())
        migration = subprocess.check_output([self.tools.pyramid, "sql", "postgresql"], text=True)
        server.query(f"\\connect template1\nSET client_min_messages = error;\n{migration}")
        return server

    def measure(self, case: Case, scale: float, runs: int) -> Result:
        """Keeps the run with the median time at each size. A failure ends the case."""
        samples = []
        for count in case.counts(scale):
            try:
                samples.append(sorted((self.sample(case, count) for _ in range(runs)), key=lambda it: it.seconds)[runs // 2])
            except Exception as error:
                frame = next(it for it in reversed(traceback.extract_tb(error.__traceback__)) if it.filename == case.run.__code__.co_filename)
                return Result(case.name, case.work, [], f"with {count:,} in {case.group}.py:{frame.lineno}: {type(error).__name__}: {error}")
        return Result(case.name, case.work, samples)

    def sample(self, case: Case, count: int) -> Sample:
        with Trial(self, case.shape, count) as trial:
            case.run(trial)
            return trial.sample


class Trial(ExitStack):
    """One run of a case at one size. The case prepares it, does its job inside `timed`, and then checks the result."""

    sample: Sample

    def __init__(self, bench: Bench, shape: Shape, count: int) -> None:
        super().__init__()
        self.bench, self.shape, self.count = bench, shape, count
        self.devs: list[Dev] = []
        self.postgresql: Database | None = None

    @property
    def streams(self) -> Streams:
        return generate(self.shape, self.count)

    @property
    def records(self) -> list[Record]:
        return self.streams[STREAM]

    def start_dev(self, *flags: str) -> Dev:
        self.devs.append(self.enter_context(Dev(self.bench.tools, self.bench.launcher, flags)))
        return self.devs[-1]

    def create_database(self) -> str:
        """Returns the URL of a new database with Pyramid's SQL."""
        server = self.postgresql = self.bench.postgresql
        server.query("CREATE DATABASE shop")
        self.callback(server.query, "DROP DATABASE shop WITH (FORCE)")
        return f"{server.url.rpartition('/')[0]}/shop"

    def connect(self, url: str) -> psycopg.Connection[Any]:
        return self.enter_context(psycopg.connect(url, autocommit=True))

    def server_pids(self) -> list[int]:
        return [it.server.process.pid for it in self.devs if it.server.process.returncode is None]

    def database_pids(self) -> list[int]:
        return meter.children(self.postgresql.pid) if self.postgresql else []

    def database_seconds(self) -> float:
        return self.postgresql.processor_seconds() if self.postgresql else 0

    @contextmanager
    def timed(self, afterwards: Callable[[], object] = lambda: None) -> Iterator[None]:
        """Measures the block. The servers' CPU time and memory also cover `afterwards`, which waits for deferred work."""
        commands = self.bench.launcher.usages
        commands.clear()
        meter.reset_peaks([*self.server_pids(), *self.database_pids()])
        resident = meter.peak_mib(self.server_pids())
        database_before, servers_before = self.database_seconds(), meter.cpu_seconds(self.server_pids())
        client_before, start = time.process_time(), time.monotonic()
        yield
        seconds, client_seconds, used = time.monotonic() - start, time.process_time() - client_before, list(commands)
        afterwards()
        peak = meter.peak_mib(self.server_pids()) + max((it.peak_kib for it in used), default=0) / 1024
        self.sample = Sample(
            count=self.count,
            seconds=seconds,
            cpu_seconds=meter.cpu_seconds(self.server_pids()) - servers_before + sum(it.cpu_seconds for it in used),
            database_cpu_seconds=self.database_seconds() - database_before,
            client_cpu_seconds=client_seconds,
            peak_mib=peak,
            added_mib=max(peak - resident, 0),
            database_peak_mib=meter.peak_mib(self.database_pids()))
