"""Follows `docs/guides/develop-locally.md` with the programs of `make demo`. Each server has a terminal of its own."""

import os
import re
from subprocess import PIPE

from harness import ROOT, TestCase, page_section

SECTIONS = ["Build and start", "Append and read", "Push to an application", "Try permissions", "Kill a leader"]
PAGE = "".join(page_section("docs/guides/develop-locally.md", it) for it in SECTIONS)
COMMANDS = "".join(re.findall(r"(?s)```sh\n(.*?)```", PAGE)).splitlines()
ORDERS = "docs/examples/orders/orders.jsonl"
# The page shows that this read is refused until it is granted.
REFUSED = "pyramid stream read orders --tls reports"


class LocalPage(TestCase):
    def test_commands_work(self):
        (self.directory / "docs").symlink_to(ROOT / "docs")
        env = os.environ | {"PATH": self.demo_path()}
        self.assertEqual(COMMANDS[:2], ["make demo", "export PATH=$PWD/target/debug:$PATH"])
        dev = None
        for command in COMMANDS[2:]:
            words = command.split()
            if words[0] == "export":
                env.update([words[1].split("=")])
            elif words[:2] == ["pyramid", "dev"]:
                if dev:
                    dev.terminate()
                    dev.communicate()
                dev = self.start(*words, env=env, stdout=PIPE, text=True)
                self.addCleanup(dev.terminate)
                self.assertEqual(dev.stdout.readline(), "Pyramid is ready.\n", self.logged())
            elif words[0] == "orders" and "--print" not in words:
                self.assertIn("listening", self.start(*words, env=env, stdout=PIPE, text=True).stdout.readline())
            elif words[0] == "orders":
                expected = (ROOT / ORDERS).read_text()
                self.until("the application has every order", lambda: self.run_command(*words, env=env).stdout == expected)
            else:
                result = self.run_command(*words, env=env)
                self.assertEqual(result.returncode != 0, command == REFUSED, result)
        replicas = self.run_command("pyramid", "replica", "list", env=env)
        self.assertEqual(re.findall("leader|follower", replicas.stdout).count("follower"), 2, replicas)
