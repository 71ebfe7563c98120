"""Applies breaking and harmless changes to a copy of the checkout, and expects the right verdicts."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import names
import schemas
import sql
from check import CHANGELOG, INTERFACES, ROOT, may_break

PROTOS = "dataplane/protocol/proto"
SOURCES = ["Cargo.toml", PROTOS, "docs/openapi.yaml", "helm/pyramid/crds", "helm/pyramid/values.schema.json", *names.SOURCES.values(),
           CHANGELOG]
HARMLESS = None
REMOVE = object()
STRING = {"type": "string"}

# A case has a path, a new value, and a part of the expected report. `+` appends to a list, and `.`
# is short for `properties`.
ROOT_SCHEMA = "spec versions 0 schema openAPIV3Schema"
SPEC, STATUS = f"{ROOT_SCHEMA} . spec", f"{ROOT_SCHEMA} . status"
CRD_CASES = [
    (f"{SPEC} . retention", REMOVE, "spec.retention: removed"),
    (f"{SPEC} . deletionPolicy enum 1", REMOVE, "enum changed"),
    (f"{SPEC} . deletionPolicy default", "Delete", "default changed"),
    (f"{SPEC} . writerRef required +", "namespace", "namespace: now required"),
    (f"{SPEC} . writerRef . name pattern", "^a$", "pattern changed"),
    (f"{SPEC} . appenders maxItems", 1, "maxItems changed"),
    (f"{SPEC} . appenders items . namespace minLength", 1, "minLength changed"),
    (f"{SPEC} . appenders x-kubernetes-list-type", "atomic", "list-type changed"),
    (f"{SPEC} x-kubernetes-validations +", {"rule": "false"}, "new or changed rule"),
    (f"{SPEC} x-kubernetes-validations 0 rule", "false", "new or changed rule"),
    (f"{STATUS} . nextOffset type", "number", "type changed"),
    (f"{STATUS} required", ["nextOffset"], "nextOffset: now required"),
    ("spec versions 0 name", "v9", "no longer served"),
    ("spec versions 0 served", False, "no longer served"),
    ("spec names shortNames", [], "short name"),
    (f"{SPEC} . added", {"type": "object", "required": ["a"], "properties": {"a": STRING}}, HARMLESS),
    (f"{SPEC} . retention description", "Other words.", HARMLESS),
    (f"{SPEC} . deletionPolicy enum +", "Added", HARMLESS),
    (f"{SPEC} . appenders maxItems", 100_000, HARMLESS),
    (f"{SPEC} x-kubernetes-validations 0 message", "other words", HARMLESS),
    (f"{SPEC} x-kubernetes-validations 0", REMOVE, HARMLESS),
    ("spec versions 0 additionalPrinterColumns", [], HARMLESS),
]

READ, PUSH, TYPES = "paths /v1/streams/{stream}/records get", "webhooks push post", "components schemas"
OPENAPI_CASES = [
    (READ, REMOVE, "GET /v1/streams/{stream}/records: removed"),
    (f"{READ} operationId", "other", "operationId changed"),
    (f"{READ} parameters 0", REMOVE, "removed"),
    (f"{READ} parameters +", {"name": "added", "in": "query", "required": True, "schema": STRING}, "now required"),
    (f"{READ} responses 200 headers", REMOVE, "200.header."),
    (f"{READ} responses 200 content text/event-stream", REMOVE, "text/event-stream: removed"),
    (f"{TYPES} Problem . title", REMOVE, "title: removed"),
    (f"{TYPES} Problem . status type", ["integer", "null"], "type changed"),
    (f"{READ} parameters +", {"name": "added", "in": "query", "schema": STRING}, HARMLESS),
    (f"{READ} summary", "Other words.", HARMLESS),
    (f"{TYPES} Problem required +", "added", HARMLESS),
    (f"{TYPES} Problem . effect enum +", "ADDED", HARMLESS),
]
WEBHOOK_CASES = [
    (f"{TYPES} Push required 0", REMOVE, "POST push request.body"),
    (f"{TYPES} Rejected required +", "added", "added: now required"),
    (f"{TYPES} Rejected . offset maximum", 1, "maximum changed"),
    (f"{PUSH} responses 422", REMOVE, "response.422: removed"),
    (f"{TYPES} Push . added", STRING, HARMLESS),
    (f"{TYPES} Rejected required 0", REMOVE, HARMLESS),
    (f"{PUSH} parameters +", {"name": "Added", "in": "header", "required": True, "schema": STRING}, HARMLESS),
]
CHART_CASES = [
    (". operator . replicas", REMOVE, "operator.replicas: removed"),
    (". commonLabels additionalProperties", False, "no longer allowed"),
    (". operator . added", STRING, HARMLESS),
]

# A case has a file, a pattern, the replacement of its first match, and a part of the expected report.
FIELD = r"(?m)^  uint64 \w+ = (\d+);"
TYPES_PROTO, STORED_PROTO = f"{PROTOS}/pyramid/v1/types.proto", f"{PROTOS}/pyramid/stored/v1/stored.proto"
RAFT_PROTO = f"{PROTOS}/pyramid/v1/raft.proto"
PROTO_CASES = [
    (TYPES_PROTO, FIELD, r"uint64 renamed = \1;", "changed name"),
    (STORED_PROTO, FIELD, r"reserved \1;", "was deleted"),
    (RAFT_PROTO, FIELD, "", "without reserving"),
    (RAFT_PROTO, r"rpc Vote\(", "rpc Renamed(", "was deleted"),
    (TYPES_PROTO, FIELD, r"\g<0> string added = 999;", HARMLESS),
    (RAFT_PROTO, FIELD, r"reserved \1;", HARMLESS),
]
CLI, METRICS = names.SOURCES["commands"], names.SOURCES["metrics"]
NAME_CASES = [
    (CLI, "### `pyramid stream trim`", "### `pyramid stream cut`", "pyramid stream trim: removed"),
    (CLI, r"\*\*`--kubeconfig", "**`--config", "pyramid stream read: --kubeconfig removed"),
    (CLI, r"(?s)(## `pyramid-pusher`.*?)`PYRAMID_WRITER`", r"\1`OTHER`", "pyramid-pusher: PYRAMID_WRITER removed"),
    (CLI, "does not use `--admin`", "does not use `--admin` or `--tls`", "PYRAMID_TLS removed"),
    (CLI, "  - `json`", "  - `yaml`", "--output=json removed"),
    (METRICS, r"Stable\.\n", "Diagnostic.\n", ": removed"),
    (METRICS, r"Labels: `\w+`(?=.* Stable\.)", "Labels: `other`", "label="),
    (names.SOURCES["annotations"], "`-cpu-limit`", "`-cpu-max`", "pyramid.dev/pusher-cpu-limit: removed"),
    (names.SOURCES["alerts"], "- alert: ", "- alert: Other", "alert Pyramid"),
    (names.SOURCES["conditions"], '&str = "Ready"', '&str = "Other"', "Ready: removed"),
    (CLI, r"- \*\*`--kubeconfig", r"- **`--added`**: Added.\n\g<0>", HARMLESS),
    (CLI, r"### `pyramid bench \w+`", "### `pyramid bench other`", HARMLESS),
    (CLI, r"- \*\*`--kafka.*\n", "", HARMLESS),
    (names.SOURCES["annotations"], r"\| `pyramid.dev/kafka.*\n", "", HARMLESS),
    (METRICS, r"Type: \w+\. Diagnostic\.", "Type: other. Diagnostic.", HARMLESS),
]
# These cases change the printed SQL, and name its file in a baseline.
REVISION = r"(own_revision CONSTANT integer :=) \d+;"
SQL_CASES = [
    ("postgresql.sql", "RETURNS boolean", "RETURNS text", "without a revision"),
    ("postgresql.sql", REVISION, r"\1 0;", "without a revision"),
    ("postgresql.sql", REVISION, r"\1 999; added integer;", HARMLESS),
    ("postgresql.sql", "(?m)^ +-- ", "-- Other words.\n\n-- ", HARMLESS),
    ("mysql.sql", " NOT NULL", "", "no revisions"),
    ("mysql.sql", "^-- ", "-- New. ", HARMLESS),
    ("sqlite.sql", " NOT NULL", "", "no revisions"),
    ("sqlite.sql", "^-- ", "-- New. ", HARMLESS),
]


def with_value(content, path, value):
    node = document = schemas.load(content)
    *parents, last = ("properties" if key == "." else int(key) if key in ("0", "1") else key for key in path.split())
    for key in parents:
        node = node[key]
    if value is REMOVE:
        del node[last]
    elif last == "+":
        node.append(value)
    else:
        node[last] = value
    return json.dumps(document)


class Changes(unittest.TestCase):
    def setUp(self):
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)
        for source in SOURCES:
            (self.root / source).parent.mkdir(parents=True, exist_ok=True)
            (shutil.copytree if (ROOT / source).is_dir() else shutil.copy)(ROOT / source, self.root / source)

    def assert_verdicts(self, interface, edits):
        read, changes = INTERFACES[interface]
        baseline = read(self.root)
        for case, source, edit, expected in edits:
            with self.subTest(case):
                path = self.root / source
                original = path.read_text("utf-8")
                self.assertNotEqual(edited := edit(original), original)
                path.write_text(edited, "utf-8")
                try:
                    report = "\n".join(changes(baseline, read(self.root)))
                finally:
                    path.write_text(original, "utf-8")
                self.assert_report(report, expected)

    def assert_report(self, report, expected):
        if expected is HARMLESS:
            self.assertEqual(report, "")
        else:
            self.assertIn(expected, report)

    def assert_values(self, interface, source, cases):
        edits = ((path, source, lambda it: with_value(it, path, value), expected) for path, value, expected in cases)
        self.assert_verdicts(interface, edits)

    def assert_replacements(self, interface, cases):
        edits = ((new, source, lambda it: re.sub(old, new, it, count=1), expected) for source, old, new, expected in cases)
        self.assert_verdicts(interface, edits)

    def test_crds(self):
        # The other two only make each case slower.
        for path in (self.root / "helm/pyramid/crds").glob("[!1]*"):
            path.unlink()
        self.assert_values("crds.yaml", "helm/pyramid/crds/1-streams.yaml", CRD_CASES)

    def test_http_api(self):
        self.assert_values("openapi.yaml", "docs/openapi.yaml", OPENAPI_CASES)

    def test_http_push(self):
        self.assert_values("openapi.yaml", "docs/openapi.yaml", WEBHOOK_CASES)

    def test_chart(self):
        self.assert_values("chart.yaml", "helm/pyramid/values.schema.json", CHART_CASES)

    def test_protos(self):
        self.assert_replacements("protos.binpb", PROTO_CASES)

    def test_names(self):
        self.assert_replacements("names.txt", NAME_CASES)

    def test_sql(self):
        for file, old, new, expected in SQL_CASES:
            with self.subTest(file=file, new=new):
                read, changes = INTERFACES[file]
                baseline = read(ROOT)
                self.assertNotEqual(edited := re.sub(old, new, baseline.decode(), count=1).encode(), baseline)
                self.assert_report("\n".join(changes(baseline, edited)), expected)

    def test_every_baseline_is_checked_and_none_is_replaced(self):
        here = self.root / "e2e/tools/compatibility"
        shutil.copytree(ROOT / "e2e/tools/compatibility", here, ignore=shutil.ignore_patterns("[0-9]*", "revision-*"))
        (self.root / ".tools").symlink_to(ROOT / ".tools")
        (self.root / "target").symlink_to(sql.program(ROOT).parents[1])
        (here / "harmless.txt").write_text("")
        (here / "breaks.txt").write_text("")

        def run(code, text, *arguments):
            result = subprocess.run([sys.executable, "-B", here / "check.py", *arguments], capture_output=True, text=True,
                                    env=os.environ | {"CARGO_TARGET_DIR": "target"})
            self.assertEqual(result.returncode, code, result.stderr)
            self.assertIn(text, result.stdout + result.stderr)

        run(1, "no baseline")
        (self.root / "Cargo.toml").write_text('version = "1.0.0"\n')
        run(0, "wrote e2e/tools/compatibility/1.0.0", "--freeze")
        run(1, "1.0.0 exists", "--freeze")
        shutil.copytree(here / "1.0.0", here / "0.9.0")
        (here / "0.9.0/names.txt").write_text("alert Old:\n")
        run(1, "since 0.9.0: alert Old: removed\n\nThese changes break")
        (here / "harmless.txt").write_text("# Why.\nalert Old: removed\n")
        run(0, "no breaking changes since 0.9.0, 1.0.0")
        shutil.rmtree(here / "0.9.0")
        run(1, "match no change")

        # A revision can be final before a release has it.
        (here / "harmless.txt").write_text("")
        migration = (here / "1.0.0/postgresql.sql").read_text()
        revision = here / f"revision-{sql.revision(migration.encode())}"
        revision.mkdir()
        (revision / "postgresql.sql").write_text(migration.replace("RETURNS boolean", "RETURNS text", 1))
        run(1, f"since {revision.name}: SQL for PostgreSQL: changed without a revision above")
        (revision / "postgresql.sql").write_text(migration)
        run(0, f"no breaking changes since 1.0.0, {revision.name}")

        # A deliberate break needs its step in the changelog.
        (self.root / CHANGELOG).write_text("- The alert Old is gone. Silence New instead.\n")
        (here / "breaks.txt").write_text("alert Old: removed => Silence New instead.\n")
        run(1, "breaks.txt, because they match no change")
        (here / "1.0.0/names.txt").write_text("alert Old:\n")
        run(0, "no breaking changes since 1.0.0")
        for step in ["", " => Do something else."]:
            (here / "breaks.txt").write_text(f"alert Old: removed{step}\n")
            run(1, "lacks the steps")
        change = "SQL for SQLite: changed, but it has no revisions"
        (here / "breaks.txt").write_text(f"{change} => Silence New instead.\n")
        (here / "1.0.0/sqlite.sql").write_text("")
        run(1, f"since 1.0.0: {change}")

    def test_no_stored_format_may_break(self):
        files = ["v1/admin", "v1/local", "stored/v1/stored"]
        self.assertEqual([it for it in files if may_break("protos.binpb", f"pyramid/{it}.proto: deleted")], ["v1/admin", "v1/local"])


if __name__ == "__main__":
    unittest.main()
