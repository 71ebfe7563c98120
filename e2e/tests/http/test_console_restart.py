"""Restarts `pyramid dev` under an open page of the console."""

import json
import shutil
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
from playwright.sync_api import expect

from console_page import ConsoleTestCase


class OtherProgram(BaseHTTPRequestHandler):
    """Records each request, and answers as a console would, but without its token."""

    def do_GET(self):
        self.server.requests.append((self.path, dict(self.headers)))
        self.send_response(200)
        self.send_header("Console-Signature", "00")
        self.end_headers()
        self.wfile.write(json.dumps({"error": "forged"}).encode())

    def log_message(self, *_):
        pass


@contextmanager
def other_program(url):
    """Listens on the port of a console that has stopped."""
    with ThreadingHTTPServer(("127.0.0.1", httpx.URL(url).port), OtherProgram) as server:
        server.requests = []
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.requests
        finally:
            server.shutdown()


def stop(process):
    process.terminate()
    process.wait()


class Restart(ConsoleTestCase):
    def test_page_continues_and_never_reveals_its_token(self):
        dev = self.start_dev()
        url = self.dev["console"]
        origin, token, _ = url.rsplit("/", 2)
        self.pyramid("stream", "create", "orders")
        self.pyramid("stream", "append", "orders", "before")
        self.open(f"{url}#stream?name=orders&follow=1")
        self.shows("before")
        files = [it for it in (self.directory / ".pyramid").iterdir() if it.is_file() and token.encode() in it.read_bytes()]
        self.assertEqual([(it.name, it.stat().st_mode & 0o777) for it in files], [("console.json", 0o600)])

        dev.kill()
        self.shows("pyramid dev has stopped. Leave this page open")
        self.screenshot("stopped")
        with other_program(url) as requests:
            self.shows("Another program or another console has this port")
            self.assertNotIn("forged", self.main.inner_text())
        self.assertNotIn(token, str(requests))

        self.start_dev()
        self.assertEqual(self.dev["console"], url)
        self.pyramid("stream", "append", "orders", "after")
        expect(self.main.locator("summary > :last-child")).to_have_text(["after", "before"])
        expect(self.main).not_to_contain_text("cannot be shown")
        self.assertEqual({httpx.get(origin + path, headers=headers).status_code for path, headers in requests if "/api/" in path}, {401})
        self.page.reload()
        self.shows("after")

    def test_taken_port_changes_the_port_and_the_token(self):
        stop(self.start_dev())
        old = httpx.URL(self.dev["console"])
        with other_program(old):
            stop(self.start_dev())
        new = httpx.URL(self.dev["console"])
        self.assertEqual((new.port == old.port, new.path == old.path), (False, False))
        self.assertIn("the console has a new address", self.logged())
        self.start_dev()
        self.assertEqual(self.dev["console"], new)
        self.assertEqual([httpx.get(it).status_code for it in [new, new.copy_with(path=old.path)]], [200, 404])

    def test_recovery_is_announced(self):
        dev = self.start_dev()
        self.pyramid("stream", "create", "orders")
        self.pyramid("stream", "append", "orders", "kept")
        self.pyramid("stream", "seal", "orders", "--wait")
        self.open(f"{self.dev['console']}#stream?name=orders&record=0")
        link = self.page.get_by_role("link", name="Link to this record").get_attribute("href")
        stop(dev)
        (self.directory / ".pyramid/identity").unlink()
        for name in ["wal", "checkpoint"]:
            shutil.rmtree(self.directory / ".pyramid" / name, ignore_errors=True)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB")
        self.start_dev()
        self.shows("The Writer was recovered")
        expect(self.main.locator("summary > :last-child")).to_have_text(["kept"])
        self.page.goto(self.dev["console"] + link)
        expect(self.main.locator("details[open] pre")).to_have_text("kept")

    def test_separate_console_follows_dev(self):
        def start_with(value, *flags):
            dev = self.start_dev(*flags)
            self.pyramid("stream", "create", value)
            self.pyramid("stream", "append", value, f"record of {value}")
            return dev

        def check(value):
            self.click("Streams")
            self.click(value)
            self.shows(f"record of {value}")
            expect(self.page.locator("#source")).to_have_text(f"Writer {self.dev['writer']}")

        dev = start_with("first")
        console = self.start("pyramid", "console", "--no-open", "--output=json", stdout=subprocess.PIPE)
        self.open(json.loads(console.stdout.readline())["url"])
        check("first")
        stop(dev)
        self.shows("pyramid dev is not running")
        other_ports = ["--listen=127.0.0.1:7500", "--admin-listen=127.0.0.1:7502"]
        dev = start_with("second", *other_ports)
        check("second")

        # A new directory has the same ports, but other certificates.
        stop(dev)
        shutil.rmtree(self.directory / ".pyramid")
        start_with("third", *other_ports)
        check("third")
