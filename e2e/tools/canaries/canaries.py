#!/usr/bin/env python3
"""Plants the bugs of this directory in a copy of the checkout, to show that the tests catch them.

The patches are applied together, in the order of their names, so one build serves all bugs.
PYRAMID_CANARY selects a bug at run time. See docs/internals/testing.md#planted-bugs.
"""

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
LOGS = TARGET / "canaries"
BUILD = TARGET / "canaries-build"
EDIT = TARGET / "canaries-edit"
SCRIPT = Path(__file__).resolve().relative_to(ROOT)

SWITCH = "0-switch"
PATCHES = sorted(path.stem for path in HERE.glob("*.patch"))
BUGS = [name for name in PATCHES if name != SWITCH]
NEW_HEADER = "Bug: WHAT GOES WRONG\nTest: PART OF THE NAME OF THE TEST THAT MUST FAIL\n\n"


def patch_path(name):
    return HERE / f"{name}.patch"


def header(name):
    return patch_path(name).read_text().partition("diff --git")[0]


def test_filter(bug):
    match = re.fullmatch(r"Bug: .+\nTest: (\S+)\n\n", header(bug))
    if not match:
        sys.exit(f"{patch_path(bug)} must start with:\n{NEW_HEADER}")
    return match[1]


def git(tree, *arguments, check=True):
    # In a Git hook, variables such as GIT_DIR would redirect the command to the checkout.
    env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    command = ["git", *arguments]
    return subprocess.run(command, cwd=tree, env=env, check=check, stdout=subprocess.PIPE, text=True)


def source_files(tree):
    listing = git(tree, "ls-files", "-z", "--cached", "--others", "--exclude-standard").stdout
    return {name for name in listing.split("\0") if (tree / name).is_file()}


def mirror(source, copy):
    """Makes `copy` equal to `source`. Unchanged files keep their times, so Cargo skips them."""
    copy.mkdir(parents=True, exist_ok=True)
    git(copy, "init", "--quiet")
    names = source_files(source)
    for name in source_files(copy) - names:
        (copy / name).unlink()
    for name in names:
        path = copy / name
        if not path.is_file() or path.read_bytes() != (source / name).read_bytes():
            path.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source / name, path)


def copy_and_patch(tree, patches):
    mirror(ROOT, tree)
    stale = [name for name in patches if git(tree, "apply", patch_path(name), check=False).returncode]
    if stale:
        sys.exit("\n".join(f"{name} no longer applies; run `{SCRIPT} edit {name}`" for name in stale))


def cargo_test(bug, arguments, output=None):
    """Runs tests of the patched copy with `bug` enabled, and returns whether they passed."""
    env = {
        **os.environ,
        "PYRAMID_CANARY": bug,
        # Dependencies are shared with the normal build, but none of its files is replaced: any
        # wrapper gives the workspace's artifacts other names, and the programs go elsewhere.
        "RUSTC_WORKSPACE_WRAPPER": "env",
        "CARGO_BUILD_BUILD_DIR": str(TARGET),
        "CARGO_TARGET_DIR": str(BUILD),
    }
    command = shlex.split(os.environ.get("CARGO", "cargo"))
    command += ["test", "--manifest-path", BUILD / "source/Cargo.toml", "--workspace", "--locked"]
    command += ["--lib", "--test", "it", "--test", "sim", *arguments]
    # In the copy, Cargo would merge two .cargo/config.toml files, and rebuild everything.
    process = subprocess.run(command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    return process.returncode == 0


def first_failure(bug, filters):
    """Returns the first test that fails with `bug` enabled, or None if all pass."""
    log = LOGS / f"{bug}.log"
    with log.open("w") as output:
        if cargo_test(bug, ["--", *filters], output):
            return None
    text = log.read_text(errors="replace")
    test = re.search(r"^---- (.+) stdout ----$", text, re.M)
    # No test is named if a panic aborts the test program.
    panic = re.search(r"^thread .* (panicked at .+):$", text, re.M)
    if not test and not panic:
        sys.exit(f"cargo failed without a failed test; see {log}")
    return (test or panic)[1]


def run(bugs):
    for bug in bugs:
        if bug not in BUGS:
            sys.exit(f"unknown bug {bug}; choose from: {' '.join(BUGS)}")
    filters = {bug: test_filter(bug) for bug in bugs or BUGS}
    with tempfile.TemporaryDirectory() as patched:
        copy_and_patch(Path(patched), PATCHES)
        mirror(Path(patched), BUILD / "source")
    if not cargo_test("none", ["--no-run"]):
        sys.exit(f"the patched copy does not compile; fix a patch with `{SCRIPT} edit BUG`")
    LOGS.mkdir(exist_ok=True)
    if failure := first_failure("none", filters.values()):
        sys.exit(f"a test fails even without a bug: {failure}; see {LOGS}/none.log")
    print("all tests pass without a bug", flush=True)

    missed = []
    for bug, tests in filters.items():
        failure = first_failure(bug, [tests])
        print(f"{bug:32}{failure or 'MISSED'}", flush=True)
        if not failure:
            missed.append(bug)
    if missed:
        sys.exit(f"no test caught {', '.join(missed)}; see {LOGS}")


def check():
    for bug in BUGS:
        test_filter(bug)
    with tempfile.TemporaryDirectory() as patched:
        copy_and_patch(Path(patched), PATCHES)


def edit(bug):
    tree = EDIT / bug
    shutil.rmtree(tree, ignore_errors=True)
    copy_and_patch(tree, [name for name in PATCHES if name < bug])
    git(tree, "add", "--all")
    if bug in PATCHES:
        git(tree, "apply", "-C1", "--reject", patch_path(bug), check=False)
    print(f"Plant or review the bug in {tree}, then run `{SCRIPT} save {bug}`.")


def save(bug):
    tree = EDIT / bug
    if not tree.is_dir():
        sys.exit(f"run `{SCRIPT} edit {bug}` first")
    diff = git(tree, "diff-files", "--unified=2").stdout
    if not diff:
        sys.exit(f"nothing has changed in {tree}")
    start = header(bug) if bug in PATCHES else NEW_HEADER
    patch_path(bug).write_text(start + re.sub(r"^index .*\n", "", diff, flags=re.M))
    shutil.rmtree(tree)
    print(f"Wrote {patch_path(bug)}.")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("run", help="show which test catches each bug").add_argument("bugs", nargs="*")
    commands.add_parser("check", help="check that all patches apply")
    commands.add_parser("edit", help="prepare a copy in which to add or refresh a bug").add_argument("bug")
    commands.add_parser("save", help="write the changes in that copy to the bug's patch").add_argument("bug")
    arguments = vars(parser.parse_args())
    command = {"run": run, "check": check, "edit": edit, "save": save}[arguments.pop("command")]
    command(**arguments)


if __name__ == "__main__":
    main()
