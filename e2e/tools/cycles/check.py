#!/usr/bin/env python3
"""Fails if the modules of a crate import each other in a cycle.

Usage: check.py [DIRECTORY...]    (by default, the whole repository)

The rule: among the children of a module, imports point one way. A child counts with everything
below it, so the rule holds for folders as it does for files. A module may use what its ancestors
define, but a name that an ancestor only imports or re-exports counts as an import of its source.
Tests and comments do not count.
"""

import re
import subprocess
import sys
from collections import defaultdict, deque
from pathlib import Path

CRATE_ROOTS = ("src/lib.rs", "src/main.rs", "src/bin/*.rs", "src/bin/*/main.rs")

COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]* | /\*.*?\*/ | \b[bc]?r(\#*)".*?"\1 | "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])'""",
    re.DOTALL | re.VERBOSE,
)
# The code is formatted, so the brace that closes a module has the indentation of its first line.
MODULE = re.compile(
    r"^(?P<attributes>(?: *#\[[^\]]*\]\s*\n)*)(?P<indent> *)(?:pub )?mod (?P<name>\w+)"
    r"(?:;| \{\n(?P<body>.*?)^(?P=indent)\})",
    re.DOTALL | re.MULTILINE,
)
USE = re.compile(r"\buse ([^;]+);")
PATH = re.compile(r"(?<![\w:])[a-z_]\w*(?:::\w+)+")
DEFINITION = re.compile(r"^pub (?:async |const )?\w+ (\w+)", re.MULTILINE)


def read_code(file):
    """Returns the file without comments, literals and the scopes of `pub`."""
    code = COMMENT_OR_LITERAL.sub("", file.read_text(encoding="utf-8"))
    return re.sub(r"\bpub\([^)]*\)", "pub", code)


def expand(tree):
    """Yields the names that a tree such as `a::{self, b as c}` binds, each with its path."""
    while group := re.search(r"([\w:]*)\{([^{}]*)\}", tree):
        items = [group[1] + item.strip() for item in group[2].split(",") if item.strip()]
        tree = tree[: group.start()] + ",".join(items) + tree[group.end() :]
    for item in tree.split(","):
        path, _, alias = item.strip().partition(" as ")
        path = path.removesuffix("::self")
        yield alias or path.split("::")[-1], path


class Module:
    """A module with its descendants, whose files are in `directory`."""

    def __init__(self, file, code, directory, ancestors=()):
        self.file = file
        self.directory = directory
        self.lineage = (*ancestors, self)
        self.children = {}
        code = MODULE.sub(self.take_child, code)
        self.definitions = set(DEFINITION.findall(code))
        self.uses = [use for tree in USE.findall(code) for use in expand(tree)]
        self.paths = {path for _, path in self.uses} | set(PATH.findall(USE.sub("", code)))

    def take_child(self, match):
        name = match["name"]
        directory = self.directory / name
        if re.search(r"cfg\((all\()?test\b", match["attributes"]):
            return ""
        if match["body"] is not None:
            self.children[name] = Module(self.file, match["body"], directory, self.lineage)
            return ""
        for file in (directory.with_suffix(".rs"), directory / "mod.rs"):
            if file.exists():
                self.children[name] = Module(file, read_code(file), directory, self.lineage)
        return ""

    def walk(self):
        yield self
        for child in self.children.values():
            yield from child.walk()

    def resolve(self, path, visited=()):
        """Returns the last module of this crate to which `path` leads from here."""
        name, _, rest = path.partition("::")
        if name == "crate":
            return self.lineage[0].resolve(rest, visited)
        if name == "super":
            return self.lineage[-2].resolve(rest, visited)
        if name == "self":
            return self.resolve(rest, visited)
        if name in self.children:
            return self.children[name].resolve(rest, visited)
        if name in ("", "*") or (self, name) in visited:
            return self
        visited = (*visited, (self, name))
        for bound, source in self.uses:
            if bound == name:
                return self.resolve(f"{source}::{rest}", visited)
        for bound, source in self.uses:
            if bound == "*" and name in (module := self.resolve(source, visited)).definitions:
                return module
        return self


def sibling_imports(root):
    """Returns, for each module and each sibling that it depends on, the imports that cause this."""
    graph = defaultdict(lambda: defaultdict(list))
    for module in root.walk():
        for path in sorted(module.paths):
            for source, target in zip(module.lineage, module.resolve(path).lineage):
                if source is not target:
                    graph[source][target].append(f"{module.file} uses {path}")
                    break
    return graph


def shortest_cycle(graph, start):
    """Returns the shortest route from `start` back to it, or None."""
    routes = deque([[start]])
    visited = set()
    while routes:
        route = routes.popleft()
        for module in graph.get(route[-1], ()):
            if module is start:
                return [*route, start]
            if module not in visited:
                visited.add(module)
                routes.append([*route, module])
    return None


def cycles(root_file):
    """Describes cycles of the crate until every module that is in a cycle has been named."""
    graph = sibling_imports(Module(root_file, read_code(root_file), root_file.parent))
    reported = set()
    for start in graph:
        if start not in reported and (route := shortest_cycle(graph, start)):
            reported.update(route)
            title = " -> ".join(module.directory.name for module in route)
            causes = [cause for a, b in zip(route, route[1:]) for cause in graph[a][b][:3]]
            yield "\n    ".join([title, *causes])


def main(directories):
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *directories]
    files = map(Path, subprocess.check_output(command, text=True).splitlines())
    roots = [file for file in files if any(map(file.match, CRATE_ROOTS)) and file.exists()]
    if not roots:
        sys.exit("no crate found")
    found = [cycle for root in roots for cycle in cycles(root)]
    for cycle in found:
        print("import cycle:", cycle)
    if found:
        sys.exit("move what the modules share into a module that imports none of them")
    print(f"no import cycles in {len(roots)} crates")


if __name__ == "__main__":
    main(sys.argv[1:])
