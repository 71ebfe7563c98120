"""Runs the tests of this directory whose names contain one of the arguments, or else all of them.

Each test has a private network, and all its processes end with it. `make databases-test` starts this.
"""

import os
import re
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from fixtures import postgresql_template, require_programs

HERE = Path(__file__).resolve().parent
# The long tests mostly wait for timeouts. The limit is for memory.
PARALLEL_TESTS = min(5 * len(os.sched_getaffinity(0)), 12)
ISOLATE = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
IGNORED_VARIABLES = re.compile("PYRAMID_.*|PG.*|.*_proxy", re.IGNORECASE)


def test_names(suite):
    if isinstance(suite, unittest.TestCase):
        return [suite.id()]
    return [name for part in suite for name in test_names(part)]


def run_test(name):
    """Returns whether the test has passed, and its report."""
    environment = {key: value for key, value in os.environ.items() if not IGNORED_VARIABLES.fullmatch(key)}
    start = time.monotonic()
    result = subprocess.run([*ISOLATE, sys.executable, "-B", "-m", "unittest", name], cwd=HERE,
                            env=environment, input="", capture_output=True, text=True)
    report = f"{name} ({time.monotonic() - start:.0f} s)\n{result.stdout}"
    if result.returncode != 0:
        return False, f"FAILED {report}{result.stderr}"
    return True, f"ok {report}"


def select_tests(words):
    loader = unittest.TestLoader()
    names = test_names(loader.discover(HERE))
    if loader.errors:
        sys.exit("\n".join(loader.errors))
    for word in words:
        if not any(word in name for name in names):
            sys.exit("\n".join([f"no test matches {word}; the tests are:", *names]))
    return [name for name in names if not words or any(word in name for word in words)]


def run_tests(names):
    """Returns the number of failures."""
    failures = 0
    pool = ThreadPoolExecutor(PARALLEL_TESTS)
    try:
        for test in as_completed(pool.submit(run_test, name) for name in names):
            has_passed, report = test.result()
            print(report, end="", flush=True)
            failures += not has_passed
    finally:
        pool.shutdown(cancel_futures=True)  # Ctrl-C starts no further tests.
    return failures


def main():
    if os.geteuid() != 0:
        sys.exit("these tests create network namespaces, so they need root")
    if not sys.argv[1:]:
        require_programs()  # A selected test names what it lacks.
    names = select_tests(sys.argv[1:])
    with postgresql_template():
        failures = run_tests(names)
    print(f"{len(names) - failures} passed, {failures} failed")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
