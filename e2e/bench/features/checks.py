"""How a case checks its result, and waits for one."""

import time
from collections.abc import Callable

TIMEOUT_SECONDS = 120


def expect(found: object, wanted: object, what: str) -> None:
    if found == wanted:
        return
    if isinstance(found, list) and isinstance(wanted, list):
        index = next((index for index, (left, right) in enumerate(zip(found, wanted, strict=False)) if left != right), None)
        found, wanted = (f"{len(it)} items" if index is None else (index, it[index]) for it in (found, wanted))
    raise RuntimeError(f"{what}: found {found!r:.200}, expected {wanted!r:.200}")


def until(what: str, condition: Callable[[], object], step_seconds: float = 0.002) -> None:
    """Polls less often as time passes, which adds at most 2% to a long wait and costs the servers little."""
    start = time.monotonic()
    while not condition():
        if (seconds := time.monotonic() - start) > TIMEOUT_SECONDS:
            raise RuntimeError(f"timed out waiting until {what}")
        time.sleep(max(step_seconds, seconds / 50))
