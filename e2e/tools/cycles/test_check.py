#!/usr/bin/env python3
"""Tests check.py on small crates."""

import tempfile
import unittest
from pathlib import Path

import check

# In this crate, `b` imports `a`. Each test replaces or adds files.
CRATE = {"lib": "mod a;\npub(crate) mod b;", "a": "", "b": "use crate::a::A;\npub struct B;"}
CYCLE = ["a -> b -> a"]


def cycles(files):
    with tempfile.TemporaryDirectory() as directory:
        for name, code in (CRATE | files).items():
            file = Path(directory, f"{name}.rs")
            file.parent.mkdir(exist_ok=True)
            file.write_text(code)
        return [cycle.splitlines()[0] for cycle in check.cycles(Path(directory, "lib.rs"))]


class CycleTest(unittest.TestCase):
    def test_every_form_of_import_counts(self):
        for code in (
            "use crate::b::B;",
            "use super::b::*;",
            "use crate::{\n    b::{self as other, B},\n};",
            "fn f<'a>(_: &'a str) { g('\"', \"//\", crate::b::B, \"\") }",
            "mod inner {\n    use super::super::b::B;\n}",
            "#[cfg(test)]\nmod tests {\n}\nuse crate::b::B;",
        ):
            with self.subTest(code):
                self.assertEqual(cycles({"a": code}), CYCLE)

    def test_comments_strings_and_tests_do_not_count(self):
        for code in (
            "/// See [`crate::b::B`].",
            'const TEXT: &str = r#"a "crate::b::B" b"#;',
            "#[cfg(test)]\nmod tests {\n    fn f() {\n    }\n    use crate::b::B;\n}",
            "#[cfg(test)]\nmod tests;",
        ):
            with self.subTest(code):
                self.assertEqual(cycles({"a": code, "a/tests": "use crate::b::B;"}), [])

    def test_reexport_does_not_hide_a_cycle(self):
        for export in ("pub use self::b::B;", "use b::Other as B;", "pub use b::*;"):
            with self.subTest(export):
                files = {"lib": f"mod a;\nmod b;\n{export}", "a": "use crate::B;"}
                self.assertEqual(cycles(files), CYCLE)

    def test_folders_form_a_cycle_although_their_files_do_not(self):
        files = {"a": "mod x;\nmod y;", "a/x": "use crate::b::B;", "a/y": ""}
        self.assertEqual(cycles(files | {"b": "use crate::a::y::Y;"}), CYCLE)

    def test_long_cycle_inside_a_folder_is_reported_once(self):
        files = {"a/x": "use super::y;", "a/y": "use super::z;", "a/z": "use super::x;"}
        self.assertEqual(cycles(files | {"a": "mod x;\nmod y;\nmod z;"}), ["x -> y -> z -> x"])

    def test_module_may_use_what_its_parent_defines(self):
        self.assertEqual(cycles({"a": "mod x;\nuse x::X;\nstruct A;", "a/x": "use super::A;"}), [])


if __name__ == "__main__":
    unittest.main()
