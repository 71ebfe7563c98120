#!/usr/bin/env python3
"""Lints the Python, Go, JavaScript and TypeScript files that exempt.txt does not list.

Usage: check.py, in the root of a checkout, with the programs of linters.yml in PATH

Tests are linted too, but only other files have their types checked. mypy finds the libraries of
the Python that runs this script.
"""

import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

HERE = Path(__file__).resolve().parent
PYTHON = {".py"}
GO = {".go"}
JAVASCRIPT = {".js", ".cjs", ".mjs", ".jsx"}
TYPESCRIPT = {".ts", ".cts", ".mts", ".tsx"}


def new_files() -> list[Path]:
    """Returns the files that are committed or could be, without the exempt ones."""
    names = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], text=True)
    exempt = (HERE / "exempt.txt").read_text().splitlines()
    return sorted(path for path in map(Path, set(names.split("\0")).difference(exempt)) if path.is_file())


def is_test(path: Path) -> bool:
    return "tests" in path.parts or path.name.startswith("test_") or ".test" in path.suffixes


def by_directory(files: list[Path]) -> dict[Path, list[Path]]:
    groups = defaultdict(list)
    for path in files:
        groups[path.parent].append(path)
    return groups


def passes(*command: str | Path, directory: Path = Path()) -> bool:
    return subprocess.run(command, cwd=directory).returncode == 0


def ruff(files: list[Path]) -> bool:
    return passes("ruff", "check", "--quiet", "--no-cache", f"--config={HERE}/ruff.toml", *files)


def mypy(files: list[Path]) -> bool:
    """Checks each directory alone, because scripts of different directories have the same names."""
    options = [f"--config-file={HERE}/mypy.ini", f"--python-executable={sys.executable}", "--cache-dir=/dev/null", "--no-error-summary"]
    return all([passes("mypy", *options, *group) for group in by_directory(files).values()])


def biome(files: list[Path]) -> bool:
    return passes("biome", "lint", f"--config-path={HERE}/biome.json", "--error-on-warnings", *files)


def tsc(files: list[Path]) -> bool:
    """Checks each file with the settings and the dependencies of its project."""
    projects = set()
    for path in files:
        project = next((it for it in path.parents if (it / "tsconfig.json").exists()), None)
        if project is None:
            print(f"{path}: add a tsconfig.json to this directory or to one above it")
            return False
        projects.add(project)
    return all([check_typescript_project(project) for project in sorted(projects)])


def check_typescript_project(project: Path) -> bool:
    if (project / "package.json").exists() and not passes("npm", "install", "--no-audit", "--no-fund", directory=project):
        return False
    own_compiler = project / "node_modules/.bin/tsc"
    return passes(own_compiler if own_compiler.exists() else "tsc", "--project", project, "--strict", "--noEmit")


def go_vet(files: list[Path]) -> bool:
    return all([vet_package(directory, group) for directory, group in by_directory(files).items()])


def vet_package(directory: Path, files: list[Path]) -> bool:
    """`go vet` takes a whole package, so this drops the findings in the package's exempt files."""
    module = next((it for it in files[0].parents if (it / "go.mod").exists()), directory)
    if not passes("go", "generate", "./...", directory=module):
        return False
    result = subprocess.run(["go", "vet", "-json", "."], cwd=directory, stdout=subprocess.PIPE, text=True)
    # The output has one object for the package, and one for each of its test programs.
    reports = json.loads("[" + result.stdout.replace("}\n{", "},{") + "]")
    findings = [it for report in reports for package in report.values() for analysis in package.values() for it in analysis]
    names = {path.name for path in files}
    problems = {f"{it['posn']}: {it['message']}" for it in findings if Path(it["posn"].rsplit(":", 2)[0]).name in names}
    for problem in sorted(problems):
        print(problem)
    return result.returncode == 0 and not problems


def main() -> None:
    files = new_files()
    sources = [path for path in files if not is_test(path)]
    checks: list[tuple[Callable[[list[Path]], bool], list[Path], set[str]]] = [
        (ruff, files, PYTHON),
        (mypy, sources, PYTHON),
        (go_vet, files, GO),
        (biome, files, JAVASCRIPT | TYPESCRIPT),
        (tsc, sources, TYPESCRIPT),
    ]
    failed = []
    for check, candidates, suffixes in checks:
        # Without arguments, most of these programs would check the whole directory.
        selected = [path for path in candidates if path.suffix in suffixes]
        if selected and not check(selected):
            failed.append(check.__name__)
    if failed:
        sys.exit(f"these checks failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
