"""Measures the PostgreSQL recipe without Pyramid and without HTTP. It needs the recipe's packages.

usage: pyramid stream read orders --output json | recipe_alone.py RECIPE DATABASE_URL handler|statements

`handler` calls the handler with parsed pushes. `statements` only repeats the statements that the handler
makes for them, so it parses no order.
"""

import json
import os
import runpy
import statistics
import sys
import timeit
from unittest import mock

# The largest push over HTTP.
PUSH_RECORDS = 4096


def pushes_of(recipe, records):
    """Yields the arguments of the handler for each push: the body and the ticket."""
    with recipe["pool"].connection() as db:
        for first in range(0, len(records), PUSH_RECORDS):
            yield {"records": records[first:first + PUSH_RECORDS]}, db.execute("SELECT pyramid_test_ticket()").fetchone()[0]


def statements_of(recipe, push):
    """Returns the calls of `execute` that the handler makes for a push, without running them."""
    with mock.patch.object(recipe["pool"], "connection") as connection:
        execute = connection.return_value.__enter__.return_value.execute
        execute.return_value.fetchone.return_value = (True,)
        recipe["handle"](*push)
    return execute.call_args_list


def main(path, url, part):
    os.environ["DATABASE_URL"] = url
    with mock.patch("uvicorn.run"):
        recipe = runpy.run_path(path)
    pushes = list(pushes_of(recipe, list(map(json.loads, sys.stdin))))
    transactions = [statements_of(recipe, push) for push in pushes] if part == "statements" else []

    def handler():
        for push in pushes:
            recipe["handle"](*push)

    def statements():
        for calls in transactions:
            with recipe["pool"].connection() as db:
                for call in calls:
                    db.execute(*call.args, **call.kwargs)

    seconds = timeit.timeit({"handler": handler, "statements": statements}[part], number=1)
    with recipe["pool"] as pool, pool.connection() as db:
        round_trip = statistics.median(timeit.repeat(lambda: db.execute(""), number=1, repeat=100))
    print(json.dumps({"seconds": seconds, "round_trip_ms": round_trip * 1e3}))


if __name__ == "__main__":
    main(*sys.argv[1:])
