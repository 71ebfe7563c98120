#!/usr/bin/env python3
"""Makes a directory equal to a checkout, so that Cargo there compiles only what has changed.

Usage: mirror.py CHECKOUT MIRROR

Cargo compares modification times, and all files of a new clone are new. In the mirror, a file keeps
its time for as long as its content stays the same, and otherwise gets the current time. Besides the
checkout's files, the mirror keeps only Cargo's intermediate files in `target`.
Nothing else may build into that directory, and the caller must prevent concurrent runs.
"""

import filecmp
import hashlib
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

TARGET = Path("target")
# A digest of the settings with which the files in TARGET were built.
SETTINGS_DIGEST = TARGET / "settings.sha256"
# Cargo links the programs into target/debug again, so that a test never starts a deleted program.
KEPT = {SETTINGS_DIGEST, *(TARGET / "debug" / name for name in (".fingerprint", "build", "deps"))}
# Cargo and Clippy do not notice every change to these files, or that one of them has appeared.
SETTINGS_NAMES = {".cargo", "clippy.toml", ".clippy.toml", "rust-toolchain", "rust-toolchain.toml"}


def walk(root, directory=Path(), skipped=frozenset()):
    """Yields the paths below `directory`, relative to `root`, each directory after its content."""
    for entry in list(os.scandir(root / directory)):
        path = directory / entry.name
        if path not in skipped:
            if entry.is_dir(follow_symlinks=False):
                yield from walk(root, path, skipped)
            yield path


def git(directory, *arguments, stdin=b""):
    # In a hook, these variables would select the user's repository for every command.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    command = ["git", "--literal-pathspecs", "-C", directory, *arguments]
    return subprocess.check_output(command, env=environment, input=stdin)


def list_sources(checkout):
    """Returns the files that are committed or could be."""
    names = git(checkout, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split(b"\0")
    paths = (Path(os.fsdecode(name)) for name in names if name)
    return {path for path in paths if (checkout / path).is_symlink() or (checkout / path).is_file()}


def create_repository(mirror, sources):
    """Creates a repository without a history, because the linters ask git for the list of files."""
    git(mirror, "init", "--quiet")
    options = ["--force", "--intent-to-add", "--pathspec-from-file=-", "--pathspec-file-nul"]
    git(mirror, "add", *options, stdin=b"\0".join(map(os.fsencode, sources)))


def settings_digest(checkout, sources):
    """Covers the settings, and also the links, because Cargo records only what a link points to."""
    digest = hashlib.sha256()
    for path in sorted(sources):
        if (checkout / path).is_symlink():
            digest.update(repr((path, os.readlink(checkout / path))).encode())
        if SETTINGS_NAMES.intersection(path.parts) and (checkout / path).is_file():
            digest.update(repr((path, (checkout / path).read_bytes())).encode())
    return digest.hexdigest()


def find_reason_to_rebuild(mirror, digest):
    """Returns why Cargo's files cannot be trusted, or None."""
    if not (mirror / SETTINGS_DIGEST).is_file() or (mirror / SETTINGS_DIGEST).read_text() != digest:
        return "a symbolic link or a setting of Cargo, Clippy or the toolchain has changed"
    if any((mirror / path).lstat().st_mtime_ns > time.time_ns() for path in walk(mirror, TARGET)):
        return "the clock was set back, so a changed file would look older than the last build"
    return None


def remove_others(mirror, wanted):
    """Removes all but the wanted files and KEPT."""
    for path in walk(mirror, skipped=KEPT):
        if (mirror / path).is_symlink() or not (mirror / path).is_dir():
            if path not in wanted:
                (mirror / path).unlink()
        elif not any((mirror / path).iterdir()):
            (mirror / path).rmdir()


def is_equal(source, copy):
    if source.is_symlink() or copy.is_symlink():
        return source.is_symlink() and copy.is_symlink() and os.readlink(source) == os.readlink(copy)
    return (
        copy.is_file()
        and source.stat().st_mode == copy.stat().st_mode
        and filecmp.cmp(source, copy, shallow=False)
    )


def touch_twin(mirror, path):
    """Makes Cargo notice the error that a module is now in both `name.rs` and `name/mod.rs`."""
    twin = Path(f"{path.parent}.rs") if path.name == "mod.rs" else path.with_suffix("") / "mod.rs"
    if path.suffix == ".rs" and (mirror / twin).is_file():
        (mirror / twin).touch()


def update(checkout, mirror):
    """Updates the mirror, and returns the number of files that were copied."""
    sources = list_sources(checkout)
    digest = settings_digest(checkout, sources)
    if (mirror / TARGET).exists() and (reason := find_reason_to_rebuild(mirror, digest)):
        print(f"compiling everything again, because {reason}")
        shutil.rmtree(mirror / TARGET)
    (mirror / TARGET).mkdir(parents=True, exist_ok=True)
    (mirror / SETTINGS_DIGEST).write_text(digest)

    remove_others(mirror, sources)
    changed = [path for path in sources if not is_equal(checkout / path, mirror / path)]
    for path in changed:
        (mirror / path).unlink(missing_ok=True)
        (mirror / path).parent.mkdir(parents=True, exist_ok=True)
        # This copies the mode, but not the time.
        shutil.copy(checkout / path, mirror / path, follow_symlinks=False)
        touch_twin(mirror, path)
    create_repository(mirror, sources)
    return len(changed)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    checkout, mirror = (Path(argument).resolve() for argument in sys.argv[1:])
    if checkout.is_relative_to(mirror) or mirror.is_relative_to(checkout):
        sys.exit(f"the mirror {mirror} must be outside of the checkout; set XDG_CACHE_HOME to another directory")
    print(f"copied {update(checkout, mirror)} new or changed files to {mirror}")
