"""Runs commands for the harness, and reports what each has used.

Linux counts the memory of a parent in the peak of its child. The harness holds all records, so this small process
starts the commands instead. Each line of its input is a request in JSON, and each line of its output a response.
"""

import json
import os
import signal
import sys

TIMEOUT_SECONDS = 300


def run(directory: str, command: list[str]) -> tuple[int, float, int]:
    """Returns the exit code, the CPU seconds and the peak in KiB. The output is in the files `stdout` and `stderr`."""
    os.chdir(directory)
    replace = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    files = [(0, os.devnull, os.O_RDONLY), (1, "stdout", replace), (2, "stderr", replace)]
    pid = os.posix_spawn(command[0], command, os.environ, file_actions=[(os.POSIX_SPAWN_OPEN, *it, 0o600) for it in files])
    signal.signal(signal.SIGALRM, lambda *_: os.kill(pid, signal.SIGKILL))
    signal.alarm(TIMEOUT_SECONDS)
    _, status, usage = os.wait4(pid, 0)
    signal.alarm(0)
    return os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime, usage.ru_maxrss


if __name__ == "__main__":
    for line in sys.stdin:
        print(json.dumps(run(*json.loads(line))), flush=True)
