"""Uses the console in headless Chromium. With SCREENSHOTS=DIR, it also saves a picture of each page."""

import json
import os
import re
import shutil
import signal
import subprocess
from base64 import b64encode

import httpx
from playwright.sync_api import expect, sync_playwright

from harness import DEADLINE_SECONDS, ROOT, TestCase

ORDERS = (ROOT / "docs/examples/orders/orders.jsonl").read_text()
POISON = '{"order":12345678901234567890,"lines":[],"total_cents":"free"}'
HOSTILE = "\"><img src=x onerror=alert(1)><script>alert(2)</script>"

expect.set_options(timeout=DEADLINE_SECONDS * 1000)


class Console(TestCase):
    def open(self, url):
        chromium = shutil.which("chromium")
        self.assertTrue(chromium, "Chromium is missing; on Debian: apt-get install chromium")
        browser = self.enterContext(sync_playwright()).chromium.launch(executable_path=chromium)
        self.addCleanup(browser.close)
        self.page = browser.new_page(viewport={"width": 1100, "height": 760})
        self.page.set_default_timeout(DEADLINE_SECONDS * 1000)
        self.incidents = []
        self.page.on("dialog", lambda dialog: (self.incidents.append(dialog.message), dialog.dismiss()))
        self.page.on("pageerror", lambda error: self.incidents.append(error.stack))
        self.page.on("console", lambda it: "Policy" in it.text and self.incidents.append(it.text))
        self.page.on("request", lambda it: it.url.startswith(url) or self.incidents.append(it.url))
        self.addCleanup(lambda: self.assertEqual(self.incidents, []))
        self.page.goto(url)
        self.main = self.page.locator("main")

    def click(self, name, role="link"):
        self.page.get_by_role(role, name=name).first.click()

    def shows(self, text):
        expect(self.main).to_contain_text(text)

    def screenshot(self, name):
        if directory := os.environ.get("SCREENSHOTS"):
            self.page.wait_for_timeout(5000)
            self.page.screenshot(path=f"{directory}/{name}.png")

    def test_poison_is_found_and_records_are_followed_through_a_failover(self):
        self.start("orders", "--database=billing.db", f"--reject={POISON}")
        self.start("orders", "--database=search.db", "--listen=127.0.0.1:50052")
        self.start_dev("--replicas=3", "--subscribe=orders=50051", "--subscribe=orders=50052")
        self.open(self.dev["console"])
        self.shows("Everything is well")
        self.pyramid("stream", "append", "orders", "--header=source=shop", input=ORDERS)
        self.pyramid("stream", "seal", "orders", "--wait")
        self.pyramid("stream", "append", "orders", input=f"{POISON}\n" + "\n".join(ORDERS.splitlines()[:900]))
        self.shows("dev-orders is halted")
        self.shows("pyramid sub skip dev-orders --stream=orders --offset=4000")
        self.screenshot("overview")
        self.click("record 4000 of orders")
        self.shows('"order": 12345678901234567890,')
        self.shows("4,000 shipped to the object store")
        self.shows(re.compile(r"Compression\d+\.\d×"))
        self.screenshot("stream")

        self.page.keyboard.press("/")
        self.page.keyboard.type('"ORDER": 3999,')
        self.page.keyboard.press("Enter")
        self.shows("1 found in 4,901 records")
        expect(self.page.get_by_label("Value contains")).to_be_focused()
        self.check_filters()
        self.click("Subscriptions")
        self.shows('"total_cents": "free"')
        self.screenshot("subscriptions")
        suggested = self.main.locator("pre", has_text="pyramid sub skip").inner_text()
        self.pyramid(*suggested.replace("TEXT", "poison").split()[1:], "--yes")
        self.click("Overview")
        self.shows("Everything is well")

        self.click("Streams")
        self.screenshot("streams")
        self.click("orders")
        self.click("Follow live", "button")
        self.shows("following")
        replicas = map(json.loads, self.pyramid("replica", "list", "--output=json").splitlines())
        self.pyramid("stream", "append", "orders", "before")
        os.kill(next(it["pid"] for it in replicas if it["role"] == "leader"), signal.SIGKILL)
        self.pyramid("stream", "append", "orders", "after", "--producer=test")
        rows = self.main.locator("summary")
        expect(rows.first).to_contain_text("after")
        expect(rows.nth(1)).to_contain_text("before")
        self.pyramid("stream", "append", "orders", input=ORDERS * 5 + "newest")
        expect(rows.first).to_contain_text("newest")
        expect(rows).to_have_count(50)
        self.pyramid("stream", "rm", "orders", "--yes")
        self.pyramid("stream", "create", "orders")
        self.pyramid("stream", "append", "orders", "recreated")
        expect(rows.first).to_contain_text("recreated")

    def check_filters(self):
        for start, header, expected in [("3990", "source=shop", "10 found in 911 records"), ("1h", "source", "50 found in 50 ")]:
            for label, value in [("Start at", start), ("Header", header), ("Value contains", "")]:
                self.page.get_by_label(label).fill(value)
            self.click("Show", "button")
            self.shows(expected)
        # The requests of this search get no response.
        self.page.route("**/api/records?*", lambda _: None)
        self.click("Continue")
        self.click("Cancel", "button")
        self.shows("Cancelled.")
        self.page.unroute("**/api/records?*")

    def test_hostile_records_are_only_text(self):
        self.start("orders", "--database=orders.db", f"--reject={HOSTILE}")
        self.start_dev(f"--subscribe={HOSTILE}=50051")
        records = [
            {"value": HOSTILE, "headers": [{"name": HOSTILE, "value": "javascript:alert(3)\u202e"}]},
            {"value_base64": b64encode(b"\x00\xff<b>").decode()},
            {"value": "[" * 400_000 + "]" * 400_000},
        ]
        self.pyramid("stream", "append", HOSTILE, "--import", input="\n".join(map(json.dumps, records)))
        console = self.start("pyramid", "console", "--no-open", "--output=json", stdout=subprocess.PIPE)
        url = json.loads(console.stdout.readline())["url"]
        self.open(url)
        self.page.set_viewport_size({"width": 380, "height": 700})
        self.page.emulate_media(color_scheme="dark")
        for page in ["Overview", "Subscriptions", "Streams"]:
            self.click(page)
            expect(self.main.locator("h1")).to_have_text(page)
            self.shows(HOSTILE)
            self.assertFalse(self.page.evaluate("document.documentElement.scrollWidth > innerWidth"), page)
        self.click("onerror")
        expect(self.main.locator("summary")).to_have_count(3)
        for row in self.main.locator("summary").all():
            row.press("Enter")
        for text in ["javascript:alert(3)\\u202e", "00 ff 3c 62 3e", "Only the first 64 KiB"]:
            self.shows(text)
        expect(self.main.locator("img, script, b")).to_have_count(0)
        self.screenshot("narrow")

        origin = url.rsplit("/", 2)[0]
        self.assertEqual([httpx.get(it).status_code for it in [origin, f"{origin}/{'0' * 32}/api/status"]], [404, 404])
        self.assertEqual(httpx.get(url, headers={"Host": "example.org:80"}).status_code, 403)
        self.assertEqual(httpx.post(f"{url}api/records").status_code, 405)
        self.assertIn("default-src 'none'", httpx.get(url).headers["content-security-policy"])
        console.kill()
        self.shows("The console has stopped")
