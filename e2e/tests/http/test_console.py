"""Uses the pages of the console in a browser."""

import json
import os
import re
import signal
import subprocess
import textwrap
import threading
from base64 import b64encode
from datetime import UTC, datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
from playwright.sync_api import expect

from console_page import ConsoleTestCase
from harness import ROOT

ORDERS = (ROOT / "docs/examples/orders/orders.jsonl").read_text()
POISON = '{"order":12345678901234567890,"lines":[],"total_cents":"free"}'
HOSTILE = "\"><img src=x onerror=alert(1)><script>alert(2)</script>"


class Application(BaseHTTPRequestHandler):
    """Rejects the record `bad`, and fails on `error`."""

    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        first = next((it for it in push["records"] if it["value"] in ["bad", "error"]), None)
        stored = self.server.positions.get(push["cursor"])
        if push["base"] != stored:
            status, body = 409, {"position": stored}
        elif first:
            status, body = 422 if first["value"] == "bad" else 500, {"offset": first["offset"], "reason": "no; never"}
        else:
            self.server.positions.update(push["positions"])
            status, body = 200, {"position": push["next"]}
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


class Pages(ConsoleTestCase):
    def start_application(self):
        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 8081), Application))
        server.positions = {}
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)

    def test_poison_is_found_and_records_are_followed_through_a_failover(self):
        self.start("orders", "--database=billing.db", f"--reject={POISON}")
        self.start("orders", "--database=search.db", "--listen=127.0.0.1:50052")
        self.start_dev("--replicas=3", "--subscribe=orders=50051", "--subscribe=dev-orders-2:orders=50052")
        self.open(self.dev["console"])
        self.shows("No problem was found")
        self.pyramid("stream", "append", "orders", "--header=source=shop", input=ORDERS)
        self.pyramid("stream", "seal", "orders", "--wait")
        self.pyramid("stream", "append", "orders", input=f"{POISON}\n" + "\n".join(ORDERS.splitlines()[:900]))
        self.shows("dev-orders is halted")
        self.shows("pyramid sub skip dev-orders --stream orders --offset 4000")
        self.screenshot("overview")
        self.click("record 4000 of orders")
        self.shows('"order": 12345678901234567890,')
        self.shows("4,000 shipped to the object store")
        self.shows(re.compile(r"Compression\d+\.\d×"))
        expect(self.main.locator("tr", has_text="halted: rejected")).to_contain_text(re.compile("dev-orders.*4000901"))
        self.screenshot("stream")

        self.page.keyboard.press("/")
        self.page.keyboard.type('"ORDER": 3999,')
        self.page.keyboard.press("Enter")
        self.shows("1 found in 4,901 records")
        expect(self.page.get_by_label("Value contains")).to_be_focused()
        self.check_filters()
        self.click("Subscriptions")
        self.shows('"total_cents": "free"')
        expect(self.main.locator("h2")).to_have_text(["dev-orders halted"])
        expect(self.main.locator("table").last.locator("a")).to_have_text(["dev-orders", "dev-orders-2"])
        top, middle, bottom = (int(it.replace(",", "")) for it in self.main.locator(".y-axis span").all_inner_texts())
        self.assertEqual((1000 <= top <= 6000, 2 * middle, bottom), (True, top, 0))
        expect(self.main.locator("svg title").last).to_have_text(re.compile(r" UTC: ([\d,]+ records|unknown)$"))
        self.screenshot("subscriptions", full_page=True)
        suggested = self.main.locator("pre", has_text="pyramid sub skip").inner_text()
        self.pyramid(*suggested.split()[1:], "--reason=poison", "--yes")
        self.click("Overview")
        self.shows("No problem was found")

        self.click("Streams")
        expect(self.main.locator("tbody td").nth(6)).to_have_text("2")
        self.screenshot("streams")
        self.click("orders")
        self.click("Follow live", "button")
        self.shows("following")
        self.pyramid("stream", "append", "orders", "before")
        leaders = []

        def has_leader():
            replicas = map(json.loads, self.pyramid("replica", "list", "--output=json").splitlines())
            leaders.extend(it["pid"] for it in replicas if it["role"] == "leader")
            return leaders

        self.until("a replica leads", has_leader)
        os.kill(leaders[0], signal.SIGKILL)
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

    def test_parked_failing_and_skipped_records_are_explained(self):
        self.start_application()
        self.start_dev("--subscribe=orders=http://127.0.0.1:8081/", "--park-to=parked", "--park-max-in-a-row=1")
        self.pyramid("stream", "append", "orders", "tea", "bad", "milk")
        self.open(self.dev["console"])
        self.shows("dev-orders has parked 1 record")
        self.shows("pyramid stream read parked --output json")
        self.shows("1, the last ")
        self.screenshot("parked")

        self.click("Subscriptions")
        self.click("parked")
        self.main.locator("summary").click()
        original = self.records("orders")[0]["next"]
        self.click(original)
        expect(self.main.locator("details[open] pre")).to_have_text("bad")
        for start, first in [(self.records("orders")[1]["next"], "milk"), (f" {original} ", "bad")]:
            self.page.get_by_label("Start at").fill(start)
            self.click("Show", "button")
            expect(self.main.locator("summary").first).to_contain_text(first)
        self.page.get_by_label("Start at").fill("1:0:1")
        self.click("Show", "button")
        self.shows("recreated")

        # This one lags more, but the one that is stuck comes first.
        self.pyramid("sub", "apply", "absent", "--stream=orders", "--attach=pusher")
        self.pyramid("stream", "append", "orders", "error", "error", "bad", "bad", "tea")
        self.click("Subscriptions")
        expect(self.main.locator("h2")).to_have_text(["dev-orders retrying", "absent no pusher"])
        self.shows("Show record 3 of orders")
        self.assert_same_advice("dev-orders")
        self.shows("pass --subscribe")
        self.screenshot("failing", full_page=True)
        self.pyramid("sub", "skip", "dev-orders", "--stream=orders", "--offset=3", "--to=5", "--reason=INC-18", "--yes")
        self.shows("Skips 2 records of orders at offsets 3 to 4: INC-18")
        self.shows(re.compile("rejected the record at offset 6: no; never; the record was not parked"))
        self.screenshot("limit", full_page=True)

    def assert_same_advice(self, subscription):
        """Checks that the page offers the commands that `pyramid sub status` prints."""
        printed = re.findall("`(pyramid .*?)`", self.pyramid("sub", "status", subscription))
        self.assertTrue(printed)
        self.assertCountEqual(self.main.locator(".command pre").all_inner_texts(), printed)
        return printed

    def test_suggested_skip_parks_the_record(self):
        self.start_application()
        self.start_dev("--subscribe=orders=http://127.0.0.1:8081/", "--park-to=parked")
        self.pyramid("stream", "append", "orders", "error")
        self.open(self.dev["console"])
        self.shows("Show record 0 of orders")
        [skip] = [it for it in self.assert_same_advice("dev-orders") if " skip " in it]
        self.pyramid(*skip.split()[1:], "--reason=bad", "--yes")
        self.until("the record is parked", lambda: self.records("parked"))

    def test_forged_parked_position_is_not_a_link(self):
        self.start_dev()
        self.pyramid("stream", "create", "orders")
        self.pyramid("stream", "append", "orders", "tea", "--header=parked-stream=payments", "--header=parked-position=7:0:1")
        self.open(self.dev["console"] + "#stream?name=orders&record=0")
        self.shows("7:0:1")
        expect(self.main.get_by_role("link", name="7:0:1")).to_have_count(0)

    def test_outbox_without_a_database_is_a_problem(self):
        self.start_dev("--outbox=orders", "--outbox-url=postgresql://127.0.0.1:1/shop")
        self.open(self.dev["console"])
        expect(self.main.locator(".card.bad h2")).to_have_text("orders has an outbox: failing with DATABASE, rows unknown")
        self.screenshot("outbox")
        self.click("orders")
        expect(self.main.locator("tr", has_text="failing with DATABASE")).to_contain_text("unknown")
        self.screenshot("outbox-stream")

    def test_halted_shard_leads_to_its_key(self):
        self.start_application()
        self.start_dev("--subscribe=orders=http://127.0.0.1:8081/")
        self.pyramid("sub", "scale", "dev-orders", "--shards=4", "--yes")
        orders = [("ann", "tea"), ("customer-17", "bad"), ("ann", "milk"), ("customer-17", "bad")]
        self.import_records("orders", [{"key": k, "value": v} for k, v in orders])
        self.open(self.dev["console"] + "#subscriptions?name=dev-orders")
        self.shows("4 shards")
        self.shows("orders#3/4: the application rejected the record at offset 1")
        shards = self.main.locator("tbody a")
        expect(shards).to_have_count(4)
        expect(shards.first).to_have_text("orders#3/4")
        self.shows("add --key customer-17 to limit")
        suggested = self.main.locator("pre", has_text="pyramid sub skip").inner_text()
        self.screenshot("shards", full_page=True)

        shards.first.click()
        expect(self.main.locator("details[open] summary .key")).to_have_text("customer-17")
        expect(self.main.locator("tbody tr", has_text="dev-orders")).to_have_count(3)
        self.shows("Only the worst shards are shown.")

        self.pyramid(*suggested.split()[1:], "--reason=till", "--to=4", "--key=customer-17", "--yes")
        self.click("dev-orders")
        self.shows("Skips the key customer-17 in orders at offsets 1 to 3: till")
        self.shows("No record is waiting")

    def test_problems_are_limited_in_number(self):
        self.start_dev()
        for stream in ["orders", "returns"]:
            self.pyramid("stream", "create", stream)
        self.pyramid("sub", "apply", "billing", "--stream=orders", "--attach=pusher")
        status = httpx.get(f"{self.dev['console']}api/status").json()
        [billing] = status["subscriptions"]
        self.open(self.dev["console"])
        self.fake("**/api/status?*", status)

        def report(count=1, **fields):
            status["subscriptions"] = [billing | {"name": f"s{n}", "state": "DELIVERING"} | fields for n in range(count)]

        titles = self.main.locator(".card:is(.good, .warn) h2")
        problem = {"severity": "warning", "title": "is behind", "causes": [], "advice": "", "commands": [], "record": None}
        for count, more in [(11, ["1 more subscription with a problem"]), (10, [])]:
            report(count, problems=[problem])
            expect(titles).to_have_text([f"s{n} is behind" for n in range(10)] + more)
        # Only the server decides what is a problem.
        report(lag_records=5, lag_seconds=3600)
        expect(titles).to_have_text(["No problem was found"])

        self.click("s0")
        rate = self.main.locator("td").nth(4)
        expect(rate).to_have_text("unknown")
        billing["streams"][0]["accepted_offset"] = 0
        expect(rate).to_have_text("0/s")
        billing["streams"][0]["accepted_offset"] = 100_000
        expect(rate).to_have_text(re.compile("^[1-9].*/s$"))

        self.page.goto(self.dev["console"] + "#stream?name=returns")
        self.shows("No subscription delivers this stream.")
        report(omitted_stream_count=1)
        self.shows("may have this one too: s0")

    def test_overview_leads_with_the_impact(self):
        self.start_dev("--replicas=3")
        self.open(self.dev["console"])
        first = self.main.locator("h2").first
        expect(first).to_have_text("No problem was found")
        self.pyramid("drain")
        expect(first).to_have_text("Appends are failing")
        self.shows("pyramid drain --undo")
        self.pyramid("drain", "--undo")
        expect(first).to_have_text("No problem was found")
        replicas = map(json.loads, self.pyramid("replica", "list", "--output=json").splitlines())
        titles = ["Appends work, but a replica needs attention", "Appends are failing", "Appends may be failing"]
        for number, (replica, title) in enumerate(zip(sorted(replicas, key=lambda it: it["role"] == "leader"), titles), 1):
            os.kill(replica["pid"], signal.SIGSTOP)
            self.addCleanup(os.kill, replica["pid"], signal.SIGCONT)
            expect(first).to_have_text(title)
            self.screenshot(f"frozen-{number}")

    def test_stream_shows_its_rate_and_times_in_utc(self):
        self.start_dev("--subscribe=orders=50051")
        self.open(self.dev["console"] + "#stream?name=orders")
        expect(self.main.locator("table a")).to_have_text(["dev-orders"])
        rate = self.main.locator(".tiles strong").first
        expect(rate).to_have_text("0/s")
        self.until("the rate rises", lambda: self.api.post("/streams/orders/records", content="tea").is_success
                   and re.search("[1-9]", rate.inner_text()))
        self.pyramid("stream", "append", "orders", "last")
        records = self.records("orders")
        time_ms = records[-1]["time_ms"]
        appended = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms)
        shown = f"{appended:%F %T}.{time_ms % 1000:03} UTC"
        offset = next(it["offset"] for it in records if it["time_ms"] == time_ms)
        in_tokyo = appended.astimezone(timezone(timedelta(hours=9))).isoformat(timespec="milliseconds")
        for start in [shown, shown.removesuffix(" UTC"), in_tokyo]:
            self.page.get_by_label("Start at").fill(start)
            with self.page.expect_request(f"**/api/records?*time_ms={time_ms}"):
                self.click("Show", "button")
            expect(self.main.locator("summary").first).to_contain_text(f"{offset}{shown}")

    def test_advice_has_code_and_links_to_the_manual(self):
        self.start_application()
        self.start_dev("--subscribe=orders=http://127.0.0.1:8081/", "--park-to=parked")
        self.pyramid("stream", "append", "orders", "bad")
        self.open(self.dev["console"])
        expect(self.main.locator("p code", has_text="pyramid stream read parked")).to_be_visible()
        expect(self.main).not_to_contain_text("`")
        self.screenshot("advice")
        self.click("docs/guides/fix-a-halted-subscription.md#park-rejected-records")
        expect(self.main.get_by_role("heading", name="Park rejected records")).to_be_in_viewport()
        self.screenshot("manual")

        for path in httpx.get(f"{self.dev['console']}api/status").json()["manual"]:
            self.page.goto(f"{self.dev['console']}#manual?page={path}")
            markdown = (ROOT / path).read_text()
            expect(self.main.locator("h2").first).to_have_text(markdown.partition("\n")[0].removeprefix("# "))
            # A user pastes these.
            scripts = [textwrap.dedent(it[1]).rstrip("\n") for it in re.findall(r"(?ms)^( *)```\w*\n(.*?)^\1```", markdown)]
            self.assertEqual(self.main.locator("pre").all_text_contents(), scripts, path)
            prose = "".join(self.main.locator("p, td").all_text_contents())
            self.assertEqual(re.findall(r".{0,20}(?:`|\*\*|\]\(|<!--|\[!).{0,20}", prose), [], path)

    def test_browser_gets_a_link_that_works_once(self):
        self.start_dev()
        for name in ["open", "xdg-open"]:
            (self.directory / name).write_text('#!/bin/sh\nprintf %s "$1" >link.new && mv link.new link\n')
            (self.directory / name).chmod(0o755)
        environment = os.environ | {"PATH": f"{self.directory}:{os.environ['PATH']}"}
        console = self.start("pyramid", "console", "--output=json", stdout=subprocess.PIPE, env=environment)
        url = json.loads(console.stdout.readline())["url"]
        self.until("the browser is started", (self.directory / "link").exists)
        link = (self.directory / "link").read_text()
        self.assertNotIn(url.split("/")[3], link)
        self.assertEqual(str(httpx.get(link, follow_redirects=True).raise_for_status().url), url)
        self.assertEqual(httpx.get(link).status_code, 410)

    def test_cursors_are_shown(self):
        self.start_dev()
        self.pyramid("stream", "create", "orders")
        self.pyramid("stream", "append", "orders", "tea", f"--cursor={HOSTILE}\u202e", f"--next={HOSTILE}")
        self.open(self.dev["console"] + "#stream?name=orders")
        rows = self.main.locator("tbody tr")
        expect(rows.locator("td")).to_have_text([HOSTILE + "\\u202e", HOSTILE, re.compile("/sa/user$"), re.compile(" ago$")])
        for number in range(10):
            self.pyramid("stream", "cursor", "set", "orders", f"outbox-{number}", "1")
        self.shows("The stream has 11 cursors.")
        expect(rows).to_have_count(10)

        stream = httpx.get(f"{self.dev['console']}api/stream?stream=orders").json()
        stream["cursors"] = {"error": "no leader"}
        self.fake("**/api/stream?stream=*", stream)
        self.shows("The cursors cannot be shown")

    def test_erased_record_and_the_progress_are_shown(self):
        self.start_dev()
        self.pyramid("stream", "create", "orders")
        self.pyramid("stream", "append", "orders", "secret")
        self.pyramid("stream", "erase", "orders", "--offset=0", "--reason=test", "--yes")
        self.open(self.dev["console"] + "#stream?name=orders&record=0")
        for text in ["1 request pending", "of this record were erased"]:
            self.shows(text)

    def test_records_are_copied_downloaded_and_decoded(self):
        self.start_dev()
        self.pyramid("stream", "create", "orders")
        message = b"\x08\x96\x01\x12\x02hi\x1a\x0b\x08" + b"\xff" * 9 + b"\x01\x25\x00\x00\xc0\x3f\x2a\x02\xff\x00"
        large = "\ufeff" + "é" * 100_000
        values = [(message, "bin"), (POISON.encode(), "json"), (large.encode(), "txt"), (b"", "txt")]
        records = [{"value_base64": b64encode(value).decode(), "headers": [{"name": "a", "value": "b"}]} for value, _ in values]
        self.import_records("orders", records)
        self.open(self.dev["console"] + "#stream?name=orders")

        def clipboard():
            return self.page.evaluate("navigator.clipboard.readText()")

        for record, (value, extension) in zip(self.records("orders"), values, strict=True):
            row = self.main.locator("details").nth(record["offset"])
            row.locator("summary").click()
            with self.page.expect_download() as saved:
                row.get_by_role("button", name="Download value").click()
            self.assertEqual((saved.value.suggested_filename, saved.value.path().read_bytes()), (f"record-{record['offset']}.{extension}", value))
            for label, parse, expected in [("Copy value", str, record.get("value", record.get("value_base64"))), ("Copy record", json.loads, record)]:
                self.page.evaluate("navigator.clipboard.writeText('old')")
                row.get_by_role("button", name=label).click()
                self.until("it is copied", lambda: clipboard() != "old")
                self.assertEqual(parse(clipboard()), expected)
        fields = '1: 150\n2: "hi"\n3 {\n  1: -1\n}\n4: 1069547520 (as float: 1.5)\n5: hex ff 00'
        self.assertEqual(self.main.locator("details pre").first.text_content(), fields)
        self.main.locator("details").first.scroll_into_view_if_needed()
        self.screenshot("records")


class Security(ConsoleTestCase):
    def test_hostile_records_are_only_text(self):
        self.start("orders", "--database=orders.db", f"--reject={HOSTILE}")
        self.start_dev(f"--subscribe={HOSTILE}=50051")
        records = [
            {"value": HOSTILE, "headers": [{"name": HOSTILE, "value": "javascript:alert(3)\u202e"}]},
            {"value_base64": b64encode(b"\x00\xff<b>").decode()},
            {"value": "[" * 400_000 + "]" * 400_000},
        ]
        self.import_records(HOSTILE, records)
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
