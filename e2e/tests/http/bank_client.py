"""Runs transfers with the bank recipe, in four threads. Usage: bank_client.py TRANSFERS LOSS

TRANSFERS is a JSON list of argument lists, and LOSS is the share of append responses that are dropped.
It prints a JSON line for each attempt and each outcome.
"""

import json
import os
import random
import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx

from harness import RECIPES

transfers, loss = json.loads(sys.argv[1]), float(sys.argv[2])
bank = runpy.run_path(RECIPES / "bank.py")


def report(**fields):
    os.write(1, json.dumps(fields).encode() + b"\n")  # A kill cannot tear one write.


def count_attempt(request):
    if request.method == "POST":
        report(attempt=True)


def lose_response(response):
    if response.request.method == "POST" and random.random() < loss:
        raise httpx.ReadError("the test has dropped this response")


def transfer(arguments):
    while True:
        with suppress(TimeoutError):  # The projection was killed.
            return report(command=arguments[0], is_done=bank["transfer"](*arguments))


bank["pyramid"].event_hooks = {"request": [count_attempt], "response": [lose_response]}
with ThreadPoolExecutor(4) as threads:
    list(threads.map(transfer, transfers))
bank["pool"].close()
