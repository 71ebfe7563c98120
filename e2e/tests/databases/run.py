"""Runs the tests of this directory whose names contain one of the words, or else all of them.

Each test has a private network, and all its processes end with it. `make databases-test` starts this.

PG_BIN names the directory of PostgreSQL's programs. The default is the first PostgreSQL in PATH, or else
Debian's. If PG_BIN has several directories, separated by colons, each test that starts PostgreSQL runs with each.
"""

import argparse
import os
import re
import stat
import subprocess
import sys
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from fixtures import postgresql_template, program, require_programs, run

HERE = Path(__file__).resolve().parent
SLOW_LIST = HERE / "slow.txt"
# This class needs the programs of the released commit, so it runs only if a word contains its name.
ON_REQUEST = "WithReleasedPrograms"
# The long tests mostly wait for timeouts. The limit is for memory.
PARALLEL_TESTS = min(5 * len(os.sched_getaffinity(0)), 12)
ISOLATE = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
IGNORED_VARIABLES = re.compile("PYRAMID_.*|PG(?!_BIN$).*|.*_proxy", re.IGNORECASE)


@dataclass
class Result:
    name: str
    outcome: str
    report: str
    uses_postgresql: bool


def test_names(suite):
    if isinstance(suite, unittest.TestCase):
        return [suite.id()]
    return [name for part in suite for name in test_names(part)]


def run_test(name):
    environment = {key: value for key, value in os.environ.items() if not IGNORED_VARIABLES.fullmatch(key)}
    start = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        marker = Path(directory, "started")
        result = subprocess.run([*ISOLATE, sys.executable, "-B", "-m", "unittest", name], cwd=HERE, input="",
                                env=environment | {"POSTGRESQL_STARTED": str(marker)}, capture_output=True, text=True)
        report = f"{name} ({time.monotonic() - start:.0f} s)\n{result.stdout}"
        if result.stderr.endswith("OK (skipped=1)\n"):
            return Result(name, "skipped", report, marker.exists())
        if result.returncode != 0:
            return Result(name, "FAILED", report + result.stderr, marker.exists())
        return Result(name, "ok", report, marker.exists())


def slow_tests(names):
    slow = set()
    for entry in re.findall(r"(?m)^[^#\s]\S*", SLOW_LIST.read_text()):
        matches = [name for name in names if f"{name}.".startswith(f"{entry}.")]
        if not matches:
            sys.exit(f"no module, class or test is named {entry}; update {SLOW_LIST}")
        slow.update(matches)
    return slow


def is_selected(name, word):
    return word in name and (ON_REQUEST in word or ON_REQUEST not in name)


def select_tests(names, words, skips_slow):
    if skips_slow:
        slow = slow_tests(names)
        names = [name for name in names if name not in slow]
    for word in words:
        if not any(is_selected(name, word) for name in names):
            sys.exit("\n".join([f"no test matches {word}; the tests are:", *names]))
    return [name for name in names if any(is_selected(name, word) for word in words or [""])]


def run_tests(names):
    results = []
    pool = ThreadPoolExecutor(PARALLEL_TESTS)
    try:
        for test in as_completed(pool.submit(run_test, name) for name in names):
            results.append(result := test.result())
            print(result.outcome, result.report, end="", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)  # Ctrl-C starts no further tests.
    return results


def enter_mount_namespace():
    """Starts this program again, with the same process id, and with mounts that no other program sees."""
    if os.environ.get("PYRAMID_PRIVATE_MOUNTS") != str(os.getpid()):
        os.environ["PYRAMID_PRIVATE_MOUNTS"] = str(os.getpid())
        os.execvp("unshare", ["unshare", "--mount", "--propagation=private", sys.executable, *sys.orig_argv[1:]])


def make_reachable(directory):
    """Lets the servers' user reach a directory below a closed one, such as a home, in this mount namespace only.

    An open directory with the same entries covers each closed one. A copy of PostgreSQL would not do,
    because conda-forge's build looks for its time zones at the path where it was installed.
    """
    for parent in reversed(directory.parents):
        if parent.stat().st_mode & stat.S_IXOTH:
            continue
        cover = Path(tempfile.mkdtemp())
        run("mount", "--types=tmpfs", "--options=mode=711", "tmpfs", cover)
        for entry in parent.iterdir():
            target = cover / entry.name
            if entry.is_symlink():
                target.symlink_to(entry.readlink())
            else:
                (target.mkdir if entry.is_dir() else target.touch)()
                run("mount", "--rbind", entry, target)
        run("mount", "--move", cover, parent)
        cover.rmdir()


@contextmanager
def postgresql_in_path(directory):
    """Puts only PostgreSQL's programs first in PATH, because conda-forge installs others beside them, such as openssl."""
    make_reachable(directory)
    with tempfile.TemporaryDirectory() as links, mock.patch.dict(os.environ, PATH=f"{links}:{os.environ['PATH']}"):
        os.chmod(links, 0o755)
        for path in directory.iterdir():
            if re.fullmatch("postgres|initdb|psql|pgbench|pg_.*|(create|drop)(db|user)", path.name):
                Path(links, path.name).symlink_to(path)
        yield


def postgresql_directories():
    directories = [Path(it).resolve() for it in os.environ.get("PG_BIN", "").split(":") if it]
    for directory in directories:
        if not (directory / "postgres").is_file():
            sys.exit(f"PG_BIN names {directory}, which does not contain the program postgres")
    return directories or [Path(program("postgres")).resolve().parent]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--skip-slow", action="store_true", help=f"leave out the tests in {SLOW_LIST.name}")
    parser.add_argument("words", nargs="*")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        sys.exit("these tests create network namespaces, so they need root")
    enter_mount_namespace()
    loader = unittest.TestLoader()
    names = [name for name in test_names(loader.discover(HERE)) if not name.startswith("unittest.")]
    for error in loader.errors:
        print("FAILED", error, flush=True)
    outcomes = ["FAILED"] * len(loader.errors)
    names = select_tests(names, arguments.words, arguments.skip_slow)
    for directory in postgresql_directories():
        with postgresql_in_path(directory), postgresql_template():
            if not arguments.words and not arguments.skip_slow:
                require_programs()  # A selected test names what it lacks.
            print(f"running {len(names)} tests with {run('postgres', '--version')}", end="", flush=True)
            results = run_tests(names)
        outcomes += [result.outcome for result in results]
        names = sorted(result.name for result in results if result.uses_postgresql)
    print(f"{outcomes.count('ok')} passed, {outcomes.count('skipped')} skipped, {outcomes.count('FAILED')} failed")
    sys.exit(1 if "FAILED" in outcomes else 0)


if __name__ == "__main__":
    main()
