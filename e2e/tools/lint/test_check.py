"""Plants errors in a repository without a history, as the gate's mirror is."""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

CHECK = Path(__file__).resolve().with_name("check.py")
# In a hook, these variables would point git at the checkout.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
GO_MODULE = "module example.com/sample\n\ngo 1.26\n"
GO_FUNCTION = 'package main\n\nimport "fmt"\n\nfunc %s() { fmt.Printf("%%d", %s) }\n'
# These paths are in exempt.txt.
EXEMPT_ERRORS = {
    "docs/site/build.py": "import os\ndef untyped(value): return missing\n",
    "docs/site/site.js": "missing();\n",
    "docs/examples/orders-typescript/orders.ts": "export const count: number = missing;\n",
    "docs/examples/receivers/main.go": GO_FUNCTION % ("main", '"text"'),
}


class Check(unittest.TestCase):
    def check(self, files):
        """Returns the names of the checks that fail, and their output."""
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        subprocess.run(["git", "init", "--quiet", root], check=True, env=ENVIRONMENT)
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        result = subprocess.run([sys.executable, "-B", CHECK], cwd=root, env=ENVIRONMENT, capture_output=True, text=True)
        failed = result.stderr.rpartition("these checks failed: ")[2].strip() if result.returncode else None
        return failed, result.stdout + result.stderr

    def test_nothing_runs_without_new_files(self):
        self.assertEqual(self.check(EXEMPT_ERRORS), (None, ""))

    def test_correct_files_pass_beside_exempt_errors(self):
        failed, output = self.check(EXEMPT_ERRORS | {
            "docs/site/new.py": "from build import untyped\n\ncount: int = untyped(1)\n",
            "docs/site/test_new.py": "def untyped(value):\n    return value\n",
            "docs/site/new.js": "console.log(document.title);\n",
            "docs/examples/receivers/go.mod": GO_MODULE,
            "docs/examples/receivers/new.go": GO_FUNCTION % ("show", "1"),
            "docs/examples/receivers/new_test.go": GO_FUNCTION % ("showAgain", "1"),
            "new/tsconfig.json": "{}",
            "new/new.ts": "export const count: number = 1;\n",
        })
        self.assertIsNone(failed, output)

    def test_linters_find_errors_in_tests(self):
        failed, output = self.check({
            "tests/new.py": "import os\n",
            "tests/new.js": "missing();\n",
            "tests/go.mod": GO_MODULE,
            "tests/new_test.go": GO_FUNCTION % ("show", '"text"'),
        })
        self.assertEqual(failed, "ruff, go_vet, biome", output)
        for finding in ["F401", "wrong type string", "noUndeclaredVariables"]:
            self.assertIn(finding, output)

    def test_type_checkers_find_errors_in_sources(self):
        failed, output = self.check({
            "new/new.py": 'count: int = "text"\n\n\ndef untyped(value):\n    return value\n',
            "new/tsconfig.json": "{}",
            "new/new.ts": 'export const count: number = "text";\n',
        })
        self.assertEqual(failed, "mypy, tsc", output)
        for finding in ["[assignment]", "[no-untyped-def]", "TS2322"]:
            self.assertIn(finding, output)


if __name__ == "__main__":
    unittest.main()
