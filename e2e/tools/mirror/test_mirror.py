"""Builds a tiny crate in a mirror of new clones, with the real Cargo."""

import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

import mirror

FILES = {
    ".gitignore": "/target\n/ignored\n",
    "Cargo.toml": '[package]\nname = "sample"\nedition = "2021"\n',
    "notes.txt": "one",
    "src/main.rs": 'mod word;\nfn main() { print!("{}", word::WORD); }\n',
    "src/word.rs": 'pub const WORD: &str = include_str!("../word.txt");\n',
    "src/bin/other.rs": "fn main() {}\n",
    "word.txt": "old",
    "spare.txt": "odd",
}


class MirrorTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        self.mirror = self.root / "mirror"
        self.assertEqual(self.build(), ("compiled", "old"))

    def build(self, changes=None, modified=1_000_000):
        """Mirrors a new clone in which a None deletes a file, a Path links it, and all have the time
        `modified`. Returns what Cargo did and what the program printed."""
        clone = Path(tempfile.mkdtemp(dir=self.root))
        mirror.git(clone, "init", "--quiet")
        for name, content in (FILES | (changes or {})).items():
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, Path):
                (clone / name).symlink_to(content)
            elif content is not None:
                (clone / name).write_text(content)
                os.utime(clone / name, (modified, modified))
        subprocess.run([sys.executable, mirror.__file__, clone, self.mirror], check=True, stdout=subprocess.DEVNULL)
        command = [os.environ.get("CARGO", "cargo"), "build", "--offline", "--color=never", "--target-dir=target"]
        command += ["--config=build.incremental=false", '--config=build.build-dir="target"']
        cargo = subprocess.run(command, cwd=self.mirror, stderr=subprocess.PIPE, text=True)
        if cargo.returncode != 0:
            return "failed", None
        printed = subprocess.check_output(self.mirror / "target/debug/sample", text=True)
        return "compiled" if "Compiling" in cargo.stderr else "fresh", printed

    def test_unchanged_crate_is_not_compiled(self):
        self.assertEqual(self.build({"notes.txt": "two"}, modified=time.time() + 60), ("fresh", "old"))
        self.assertEqual((self.mirror / "notes.txt").read_text(), "two")

    def test_change_and_revert_with_same_size_and_time_are_noticed(self):
        self.assertEqual(self.build({"word.txt": "new"}), ("compiled", "new"))
        self.assertEqual(self.build(), ("compiled", "old"))

    def test_deleted_and_restored_file_is_noticed(self):
        self.assertEqual(self.build({"src/word.rs": None}), ("failed", None))
        self.assertEqual(self.build(), ("compiled", "old"))

    def test_deleted_program_is_gone(self):
        self.assertEqual(self.build({"src/bin/other.rs": None}), ("fresh", "old"))
        self.assertFalse((self.mirror / "target/debug/other").exists())

    def test_second_file_of_a_module_is_noticed(self):
        self.assertEqual(self.build({"src/word/mod.rs": ""}), ("failed", None))

    def test_link_to_an_old_file_is_noticed(self):
        self.assertEqual(self.build({"word.txt": Path("spare.txt")}), ("compiled", "odd"))
        self.assertEqual(self.build(), ("compiled", "old"))

    def test_file_can_become_a_directory_and_back(self):
        self.assertEqual(self.build({"notes.txt": None, "notes.txt/page": "two"}), ("fresh", "old"))
        self.assertEqual(self.build(), ("fresh", "old"))

    def test_new_settings_discard_the_build(self):
        self.assertEqual(self.build({"src/clippy.toml": ""}), ("compiled", "old"))

    def test_change_after_the_clock_was_set_back_is_noticed(self):
        tomorrow = time.time() + 86_400
        for path in (self.mirror / "target").rglob("*"):
            os.utime(path, (tomorrow, tomorrow))
        self.assertEqual(self.build({"word.txt": "new"}), ("compiled", "new"))

    def test_git_lists_the_sources(self):
        self.assertEqual(mirror.list_sources(self.mirror), set(map(Path, FILES)) | {Path("Cargo.lock")})

    def test_ignored_files_and_leftovers_are_absent(self):
        (self.mirror / "leftover").write_text("")
        (self.mirror / "target/leftover").write_text("")
        self.assertEqual(self.build({"ignored": ""}), ("fresh", "old"))
        for name in "ignored", "leftover", "target/leftover":
            self.assertFalse((self.mirror / name).exists(), name)


if __name__ == "__main__":
    unittest.main()
