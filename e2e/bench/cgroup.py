"""A memory limit like that of a container, with version 1 or 2 of cgroups."""

import re
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")


class MemoryCgroup:
    """A new group without swap. Use it as a context manager, and stop its processes before it ends."""

    def __init__(self, name, limit_bytes):
        self.limit_bytes = limit_bytes
        groups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
        self.is_v1 = "memory" in groups
        if self.is_v1:
            parent = ROOT / "memory" / groups["memory"].lstrip("/")
        else:
            # A group with processes cannot limit its children, so the new group becomes a sibling.
            parent = ROOT / Path(groups[""].lstrip("/")).parent
        self.path = parent / name

    def __enter__(self):
        limit, swap = (("memory.limit_in_bytes", "memory.swappiness") if self.is_v1 else ("memory.max", "memory.swap.max"))
        try:
            self.path.mkdir()
            (self.path / limit).write_text(str(self.limit_bytes))
            if (self.path / swap).exists():
                (self.path / swap).write_text("0")
        except OSError as error:
            self.__exit__()
            raise RuntimeError(f"create a cgroup: {error}; run as root, outside of a container") from error
        return self

    def __exit__(self, *_):
        if self.path.exists():
            self.path.rmdir()

    def command(self, *arguments):
        """Returns a command that joins the group first, so that the program sees its limit when it starts."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', self.path / "cgroup.procs", *arguments]

    def peak_bytes(self):
        """Includes the page cache and the kernel's objects. Only version 2 also counts the buffers of sockets."""
        return int((self.path / ("memory.max_usage_in_bytes" if self.is_v1 else "memory.peak")).read_text())

    def oom_kills(self):
        events = (self.path / ("memory.oom_control" if self.is_v1 else "memory.events")).read_text()
        return int(re.search(r"(?m)^oom_kill (\d+)", events)[1])
