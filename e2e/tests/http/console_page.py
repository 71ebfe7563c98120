"""Drives the console in headless Chromium. With SCREENSHOTS=DIR, the tests also save pictures of its pages."""

import hmac
import json
import os
import shutil

from playwright.sync_api import expect, sync_playwright

from harness import DEADLINE_SECONDS, TestCase

expect.set_options(timeout=DEADLINE_SECONDS * 1000)


class ConsoleTestCase(TestCase):
    def open(self, url):
        chromium = shutil.which("chromium")
        self.assertTrue(chromium, "Chromium is missing; on Debian: apt-get install chromium")
        browser = self.enterContext(sync_playwright()).chromium.launch(executable_path=chromium)
        self.addCleanup(browser.close)
        self.page = browser.new_page(viewport={"width": 1100, "height": 760}, timezone_id="America/New_York",
                                     permissions=["clipboard-read", "clipboard-write"])
        self.page.set_default_timeout(DEADLINE_SECONDS * 1000)
        self.incidents = []
        self.page.on("dialog", lambda dialog: (self.incidents.append(dialog.message), dialog.dismiss()))
        self.page.on("pageerror", lambda error: self.incidents.append(error.stack))
        self.page.on("console", lambda it: "Policy" in it.text and self.incidents.append(it.text))
        origin = "/".join(url.split("/")[:3]) + "/"
        self.page.on("request", lambda it: it.url.startswith(origin) or self.incidents.append(it.url))
        self.addCleanup(lambda: self.assertEqual(self.incidents, []))
        self.page.goto(url)
        self.main = self.page.locator("main")

    def fake(self, pattern, response):
        """Answers the page's requests in the console's place, with the current content of `response`."""
        token = self.page.url.split("/")[3]

        def answer(route):
            body = json.dumps(response)
            signed = f"response\n{route.request.headers['console-signature']}\n{body}"
            route.fulfill(body=body, headers={"Console-Signature": hmac.new(token.encode(), signed.encode(), "sha256").hexdigest()})

        self.page.route(pattern, answer)

    def search(self, fields, button="Show"):
        for label, value in fields.items():
            self.page.get_by_label(label, exact=True).fill(value)
        self.click(button, "button")

    def click(self, name, role="link"):
        self.page.get_by_role(role, name=name).first.click()

    def shows(self, text):
        expect(self.main).to_contain_text(text)

    def screenshot(self, name, **options):
        if directory := os.environ.get("SCREENSHOTS"):
            self.page.wait_for_timeout(5000)
            self.page.screenshot(path=f"{directory}/{name}.png", **options)
