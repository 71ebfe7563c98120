"""Searches, pages through and follows the records of a stream in the console."""

import json
import re
from base64 import b64encode

from playwright.sync_api import expect

from console_page import ConsoleTestCase


class Records(ConsoleTestCase):
    def setUp(self):
        super().setUp()
        self.start_dev()
        self.pyramid("stream", "create", "orders")

    def open_stream(self, query=""):
        self.open(f"{self.dev['console']}#stream?name=orders{query}")
        self.offsets = self.main.locator("summary > :first-child")

    def append_numbers(self, numbers):
        self.pyramid("stream", "append", "orders", input="".join(f"order {it}.\n" for it in numbers))

    def lists(self, offsets):
        expect(self.offsets).to_have_text([str(it) for it in offsets])

    def test_search_finds_what_is_shown(self):
        town = {"town": "Zürich 😀", "path": 'a/b&"c"', "space": "a\u00a0b\u202e"}
        values = [json.dumps(town), json.dumps(town, ensure_ascii=False), json.dumps(town).replace("/", "\\/").replace("&", "\\u0026")]
        binary = b64encode(b"\x08\x96\x01\x12\x02\xff\x00").decode()
        headers = [{"name": "source", "value": "shop\u202e"}, {"name": "id", "value_base64": "/wA="}]
        self.import_records("orders", [*({"value": it} for it in values), {"value_base64": binary, "headers": headers}])
        self.open_stream("&at=0&record=2")
        shown = self.main.locator("details[open] pre")
        expect(shown).to_have_text('{ "town": "Zürich 😀", "path": "a/b&\\"c\\"", "space": "a\\u00a0b\\u202e" }')
        self.screenshot("escapes")
        for text in [shown.inner_text(), "zürich 😀", "Z\\u00fcrich", 'a/b&"c"']:
            self.finds({"Value contains": text}, [0, 1, 2])

        self.page.goto(f"{self.dev['console']}#stream?name=orders&record=3")
        expect(shown).to_have_count(2)
        fields = shown.first.inner_text()
        lines = self.main.locator("details p", has=self.page.locator("code")).all_inner_texts()
        self.assertEqual(lines, ["source: shop\\u202e", "id: hex ff 00"])
        for search in [{"Value contains": fields}, {"Value contains": "96 01 12"}, *({"Header": it} for it in lines)]:
            self.finds(search, [3])

    def finds(self, fields, offsets):
        """Starts from an empty list, so that the result cannot be that of an earlier search."""
        self.search({"Key": "nobody", "Header": "", "Value contains": ""})
        self.shows("0 found")
        self.search({"Key": ""} | fields)
        self.lists(offsets)

    def test_keys_are_shown_copied_and_searched_alike(self):
        shown_by_flag = {
            "ann+tag@example.org": "ann+tag@example.org", "50%25": "50%", "a  <b>&#": "a  <b>&#", "aA": "aA",
            "a%2541": "a%2541", "%FF%00": "%FF%00", "%20a%5C": "%20a%5C", "5%25%E2%80%AE": "5%25%E2%80%AE",
        }
        for flag in shown_by_flag:
            self.pyramid("stream", "append", "orders", "tea", f"--key={flag}")
        self.open_stream()
        self.lists(range(len(shown_by_flag)))
        self.assertEqual(self.main.locator("summary .key").all_inner_texts(), list(shown_by_flag.values()))
        for offset, key in enumerate(shown_by_flag.values()):
            self.search({"Key": f"{key} "})
            self.lists([offset])
            self.main.locator("summary").click()
            self.click("Copy key", "button")
            self.until("it is copied", lambda key=key: self.page.evaluate("navigator.clipboard.readText()") == key)
            self.click("All records with this key")
            expect(self.page.get_by_label("Key", exact=True)).to_have_value(key)
            self.shows("1 found in 8 records")
        self.screenshot("key")

    def test_only_the_user_narrows_a_search(self):
        self.append_numbers(range(5000))
        self.open_stream()
        self.click("Earlier")
        self.lists(range(4900, 4950))
        self.search({"Value contains": "order 1234."})
        self.shows("1 found in 5,000 records")

        self.search({"Value contains": "0."})
        self.click("Continue")
        self.lists(range(500, 1000, 10))
        self.search({"Value contains": "order 12."})
        self.lists([12])

        self.search({"Start at": "2,000"})
        self.shows("0 found in 3,000 records, from offset 2000")
        self.screenshot("narrowed")
        self.click("Search the whole stream")
        self.lists([12])
        self.append_numbers([12])
        self.lists([12, 5000])
        self.shows("2 found in 5,001 records")

    def test_page_stays_in_place_and_its_address_names_the_open_record(self):
        self.append_numbers(range(200))
        self.open_stream("&record=60")
        self.page.set_viewport_size({"width": 1100, "height": 500})
        self.page.reload()
        opened = self.main.locator("details[open] pre")
        expect(opened).to_have_text("order 60.")
        expect(opened).to_be_in_viewport(ratio=1)

        later = self.page.get_by_role("link", name="Later")
        later.evaluate("it => it.scrollIntoView({ block: 'center' })")
        top = later.bounding_box()["y"]
        later.click()
        self.lists(range(110, 160))
        self.assertAlmostEqual(later.bounding_box()["y"], top, delta=1)
        expect(later).to_be_focused()

        self.click("Newest")
        self.main.locator("summary", has_text="order 190.").click()
        expect(self.page).to_have_url(re.compile(r"record=[^&]*190\b"))
        self.append_numbers(range(200, 300))
        self.page.reload()
        self.lists(range(150, 200))
        expect(opened).to_have_text("order 190.")
        expect(opened).to_be_in_viewport(ratio=1)
        self.screenshot("opened")
        self.main.locator("details[open] summary").click()
        expect(self.page).not_to_have_url(re.compile("record="))

    def test_invalid_input_is_refused_once(self):
        self.append_numbers(range(3))
        self.open_stream()
        for start, expected in [
            ("9" * 20, "Start at an offset"), ("15m ", "3 records"), ("2026-02-31", "Start at an offset"), ("1h 30m", "3 records"),
            ("2999-01-01", "2999-01-01 00:00:00 UTC is in the future"), ("99999d", "3 records"), (f"1:1:{'9' * 20}", "Show the newest"),
            ("4", "beyond the end"),
        ]:
            self.search({"Start at": start})
            expect(self.main.get_by_role("status").last).to_contain_text(expected)
        self.append_numbers(range(3, 5))
        self.lists([4])
        for button in ["Show", "Follow live"]:
            self.search({"Key": "tea"})
            self.shows("0 found")
            self.search({"Key": "a" * 2049}, button)
            self.shows("the key has 2049 bytes")
            expect(self.main).not_to_contain_text("Retrying")

    def test_list_agrees_with_the_state_of_the_stream(self):
        self.open_stream()
        self.shows("The stream has no records yet")
        self.screenshot("empty")
        self.append_numbers(range(3))
        self.lists(range(3))
        expect(self.main).not_to_contain_text("no records yet")
        self.append_numbers(range(3, 60))
        self.lists(range(50))
        self.shows("Later")

        self.pyramid("stream", "trim", "orders", "55", "--yes")
        self.shows("The records before offset 55 have been trimmed")
        self.click("Later")
        self.lists(range(55, 60))
        self.shows("Some records cannot be shown")
        self.screenshot("trimmed")

    def test_recreated_stream_is_announced(self):
        self.open_stream()
        for button in ["Follow live", "Show"]:
            self.click(button, "button")
            self.pyramid("stream", "append", "orders", "old")
            self.shows(re.compile("UTCold"))
            self.pyramid("stream", "rm", "orders", "--yes")
            self.shows("The stream cannot be shown")
            self.lists([])
            self.pyramid("stream", "create", "orders")
            self.pyramid("stream", "append", "orders", "new")
            expect(self.main.locator("summary")).to_have_text([re.compile("new$")])
            self.assertNotIn("cannot be shown", self.main.inner_text())
            self.shows("The stream was deleted and recreated.")
            self.screenshot("recreated")
