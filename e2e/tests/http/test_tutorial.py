"""Follows `docs/start/tutorial.md` in one shell, with the programs of `make demo` or the CLI in INSTALLED_CLI.

It saves the page's programs, runs its commands and compares their output.
"""

import os
import re
import signal
import socket
from subprocess import PIPE
from urllib.parse import urlsplit

from harness import ROOT, TestCase

PAGE = (ROOT / "docs/start/tutorial.md").read_text()
# The commands before this heading only install the packages and the server that the tests already have.
STEPS = PAGE[PAGE.index("\n## Start Pyramid\n"):]
BLOCK = re.compile(r"(?s)(?:Save this as `(\S+)`:\n\n)?```(\w+)\n(.*?)```(?:\n\n```text\n(.*?)```)?")


def matches(expected, output):
    """Compares the whole output, ignoring spaces. An ellipsis stands for any text."""
    expected, output = ("".join(text.split()) for text in (expected, output))
    return re.fullmatch(".*".join(map(re.escape, expected.split("…"))), output)


class Tutorial(TestCase):
    def setUp(self):
        super().setUp()
        server = urlsplit(os.environ["DATABASE_URL"])
        installed = os.environ.get("INSTALLED_CLI")
        self.env = os.environ | {"PATH": self.path_with(installed) if installed else self.demo_path(), "PGHOST": server.hostname, "PGPORT": str(server.port), "PGUSER": server.username}

    def test_server_that_cannot_start_shows_its_error(self):
        steps = [text for _, _, text, _ in BLOCK.findall(STEPS) if text.startswith("start")]
        with socket.create_server(("127.0.0.1", 7400)):
            output = self.run_command("bash", "-c", "".join(steps[:3]), env=self.env).stdout
        self.assertRegex(output, "(?s)error: .*127.0.0.1:7400.*can't open file .*billing.py")
        self.assertNotRegex(STEPS.replace(steps[0], ""), "(?m)&$", "start each server with the function")

    def test_commands_print_what_the_page_shows(self):
        shell = self.start("bash", "-eu", stdin=PIPE, stdout=PIPE, text=True, env=self.env, start_new_session=True)
        self.addCleanup(os.killpg, shell.pid, signal.SIGKILL)

        def run(commands):
            print(f"{{ {commands}\n}} >{self.directory}/output </dev/null; echo done", file=shell.stdin, flush=True)
            is_done = shell.stdout.readline()
            output = (self.directory / "output").read_text()
            self.assertTrue(is_done, f"{commands}{output}{self.logged()}")
            return output

        compared = 0
        for name, language, text, expected in BLOCK.findall(STEPS):
            if name:
                (self.directory / name).write_text(text)
            elif expected:
                # A command with an output only reads, so it can be repeated until the servers have caught up.
                self.until(f"{text} prints {expected}", lambda: matches(expected, run(f"{text.strip()} || true")))
                compared += 1
            elif language == "sh":
                run(text)
        self.assertEqual(compared, 6)
