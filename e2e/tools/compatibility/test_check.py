"""Applies breaking and harmless changes to a copy of the checkout, and expects the right verdicts."""

import json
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
from check import INTERFACES, ROOT, announced, is_removable

PROTOS = "dataplane/protocol/proto"
SOURCES = ["Cargo.toml", PROTOS, "docs/openapi.yaml", "helm/pyramid/crds", "helm/pyramid/values.schema.json", *names.SOURCES.values(),
           sql.MIGRATIONS]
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
MIGRATION, POSITIONS = f"{sql.MIGRATIONS}/postgresql/migration.sql", f"{sql.MIGRATIONS}/postgresql/positions/api.sql"
SQL_CASES = [
    (POSITIONS, "RETURNS boolean", "RETURNS text", "without a revision"),
    (f"{sql.MIGRATIONS}/postgresql/outbox/tables.sql", "'1 day'", "'2 days'", "without a revision"),
    (f"{sql.MIGRATIONS}/postgresql/outbox/publish.sql", "RETURNS uuid", "RETURNS int", "without a revision"),
    (f"{sql.MIGRATIONS}/postgresql/outbox/repair.sql", "RETURNS bigint", "RETURNS bytea", "without a revision"),
    (MIGRATION, r"(own_revision CONSTANT integer :=) @revision@;", r"\1 0;", "without a revision"),
    (MIGRATION, r"(own_revision CONSTANT integer :=) @revision@;", r"\1 999; added integer;", HARMLESS),
    (POSITIONS, "(?m)^ *-- ", "-- Other words.\n\n-- ", HARMLESS),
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
        self.assert_replacements("postgresql.sql", SQL_CASES)
        for file in ["mysql.sql", "sqlite.sql"]:
            source = f"{sql.MIGRATIONS}/{file}"
            self.assert_replacements(file, [(source, " NOT NULL", "", "no revisions"), (source, "^-- ", "-- New. ", HARMLESS)])

    def test_every_baseline_is_checked_and_none_is_replaced(self):
        here = self.root / "e2e/tools/compatibility"
        shutil.copytree(ROOT / "e2e/tools/compatibility", here, ignore=shutil.ignore_patterns("[0-9]*"))
        (self.root / ".tools").symlink_to(ROOT / ".tools")
        (here / "harmless.txt").write_text("")

        def run(code, text, *arguments):
            result = subprocess.run([sys.executable, "-B", here / "check.py", *arguments], capture_output=True, text=True)
            self.assertEqual(result.returncode, code, result.stderr)
            self.assertIn(text, result.stdout + result.stderr)

        run(1, "no baseline")
        (here / "deprecated.txt").write_text("alert Old: removed\nHTTP *\n")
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

        # Two minor versions have deprecated an alert and a part of the HTTP API.
        (here / "harmless.txt").write_text("")
        (here / "1.0.0/names.txt").write_text("alert Old:\n")
        api = here / "1.0.0/openapi.yaml"
        api.write_text(with_value(api.read_text(), f"{TYPES} Old", STRING))
        shutil.copytree(here / "1.0.0", here / "0.9.0")
        run(1, "since 0.9.0: HTTP schema Old: removed\n\nThese changes break")


class Deprecation(unittest.TestCase):
    def test_removal_needs_two_minor_versions_with_a_warning(self):
        change = "command pyramid dev: --old removed"
        # The releases that have the flag, those that deprecate it, the current version, and the verdict.
        for present, warning, version, is_allowed in [
            ("0.1.0 0.2.0 0.3.0", "0.2.0 0.3.0", "0.4.0", True),
            # The version is raised only at the next release.
            ("0.2.0 0.3.0", "0.2.0 0.3.0", "0.3.0", True),
            ("0.9.0 0.10.0", "0.9.0 0.10.0", "1.0.0", True),
            ("0.2.0 0.3.0", "0.2.0 0.3.0", "0.4.1", True),
            ("0.2.0 0.3.0", "", "0.4.0", False),
            ("0.2.0 0.3.0", "0.3.0", "0.4.0", False),
            ("0.2.0 0.2.1", "0.2.0 0.2.1", "0.3.0", False),
            ("0.2.0", "0.2.0 0.3.0", "0.3.0", False),
            ("0.1.0 0.2.0 0.3.0", "0.1.0 0.2.0 0.3.0", "0.3.1", False),
            # The warning was withdrawn.
            ("0.1.0 0.2.0 0.3.0", "0.1.0 0.2.0", "0.3.1", False),
            ("0.1.0 0.2.0 0.3.0", "0.1.0 0.2.0", "0.4.0", False),
            ("0.1.0 0.2.0 0.3.0", "0.1.0 0.3.0", "0.4.0", False),
        ]:
            with self.subTest(present=present, warning=warning, version=version):
                changes = dict.fromkeys([change, "command pyramid dev: --other removed"], present.split())
                deprecations = dict.fromkeys(present.split(), set()) | dict.fromkeys(warning.split(), {"command *: --old removed"})
                self.assertEqual(announced(changes, deprecations, version), {change} if is_allowed else set())

    def test_old_pattern_does_not_cover_a_later_name(self):
        changes = {"alert A: removed": ["0.1.0", "0.2.0"], "alert B: removed": ["0.3.0"]}
        deprecations = {"0.1.0": {"alert *"}, "0.2.0": {"alert *"}, "0.3.0": set()}
        self.assertEqual(announced(changes, deprecations, "0.4.0"), {"alert A: removed"})

    def test_only_internal_calls_can_leave_the_protos(self):
        files = ["v1/admin", "v1/raft", "v1/local", "v1/types", "stored/v1/stored"]
        removable = [it for it in files if is_removable("protos.binpb", f"pyramid/{it}.proto: deleted")]
        self.assertEqual(removable, ["v1/admin", "v1/raft"])


if __name__ == "__main__":
    unittest.main()
