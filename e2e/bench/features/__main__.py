"""Times each feature through each interface that users call, and sorts the results by their worst gap."""

import argparse
import gc
import os
import signal
import sys
import time
from importlib import import_module
from pathlib import Path

import postgresql
from measure import checkout_commit

from . import report
from .harness import CASES, Bench, Case

GROUPS = ["appends", "reads", "delivery", "database", "erasure", "operations", "everyday"]


def select(selectors: list[str]) -> list[Case]:
    selected: set[Case] = set()
    for selector in selectors:
        found = [it for it in CASES if it.name == selector] or [it for it in CASES if it.matches(selector)]
        if not found:
            sys.exit(f"no case matches {selector}; without CASES, BENCH_FLAGS=--list prints all cases")
        selected.update(found)
    return [it for it in CASES if it in selected or not selectors]


def measure(cases: list[Case], options: argparse.Namespace) -> report.Run:
    machine = f"{len(os.sched_getaffinity(0))} cores, with PostgreSQL {postgresql.version()}"
    run = report.Run(options.commit or checkout_commit(), machine, options.scale, [])
    # A collection would walk over millions of records in the middle of a case.
    gc.disable()
    with Bench(options.programs.resolve()) as bench:
        for number, case in enumerate(cases, 1):
            start = time.monotonic()
            result = bench.measure(case, options.scale, options.runs)
            gc.collect()
            gc.freeze()
            run.results.append(result)
            outcome = f"FAILED {result.error}" if result.error else ", ".join(f"{it.count:,} in {it.seconds:.3f} s" for it in result.samples)
            print(f"[{number}/{len(cases)}, {time.monotonic() - start:.1f} s with the setup] {case.name}: {outcome}", file=sys.stderr)
            if options.json:
                run.save(options.json)
    return run


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m features", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"a name, parts of one such as append/http, or a group: {', '.join(GROUPS)}")
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--programs", type=Path, metavar="DIR", help="measure the `pyramid` in this directory")
    action.add_argument("--load", type=Path, metavar="FILE", help="use a saved run instead")
    action.add_argument("--check", action="store_true", help="fail if the published table was edited, or has other cases")
    parser.add_argument("--list", action="store_true", help="only print the group and the name of each case")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the usual and the large sizes; 0 leaves them out")
    parser.add_argument("--runs", type=int, default=1, help="run each size this often, and keep the run with the median time")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the run")
    parser.add_argument("--before", type=Path, metavar="FILE", help="also compare with this saved run")
    parser.add_argument("--commit", help="the commit of the programs; by default that of this checkout")
    parser.add_argument("--publish", action="store_true", help=f"write the table into {report.PAGE.name}")
    options = parser.parse_intermixed_args()
    for group in GROUPS:
        import_module(f"{__package__}.{group}")
    cases, names = select(options.cases), [it.name for it in CASES]
    if options.list:
        return print("\n".join(f"{it.group:12}{it.name}" for it in cases))
    if options.check:
        return report.check_page(names)

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    before = options.before and report.Run.load(options.before)
    run = report.Run.load(options.load) if options.load else measure(cases, options)
    print(report.aligned(*report.figures(run.results)))
    if before:
        print(f"\nBefore and after, at the scales {before.scale:g} and {run.scale:g}:\n{report.comparison(before.results, run.results)}")
    if failures := [f"FAILED {it.name} {it.error}" for it in run.results if it.error]:
        print("", *failures, sep="\n")
        sys.exit(1)
    if options.publish:
        report.publish(run, names)


if __name__ == "__main__":
    main()
