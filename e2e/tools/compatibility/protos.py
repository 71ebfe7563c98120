"""Compares the .proto files with `buf breaking`."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

BUF = Path(__file__).resolve().parents[3] / ".tools/buf"

STORED = "pyramid/stored"
# Applications generate no code from these, so only their wire format is promised.
INTERNAL = [STORED, "pyramid/v1/admin.proto", "pyramid/v1/raft.proto"]
# A reader refuses stored data with a field or value that it does not know, even if its number is reserved.
STORED_RULES = ["FIELD_NO_DELETE", "ENUM_VALUE_NO_DELETE", "FIELD_SAME_TYPE", "FIELD_SAME_CARDINALITY"]
RULES = [
    {"use": ["FILE"], "ignore": INTERNAL},
    {"use": ["WIRE", "RPC_NO_DELETE", "SERVICE_NO_DELETE"]},
    {"use": STORED_RULES, "ignore": ["pyramid/v1"]},
]
# The exit code of buf if it has found something. Its other failures have other codes.
FOUND = 100


def read(root):
    """Returns a buf image without comments. `buf build FILE -o -#format=json` prints it."""
    command = [BUF, "build", root / "dataplane/protocol/proto", "--exclude-source-info", "--output", "-"]
    return subprocess.check_output(command)


def changes(old, new):
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "old.binpb").write_bytes(old)
        Path(directory, "new.binpb").write_bytes(new)
        for rules in RULES:
            config = json.dumps({"version": "v2", "breaking": rules})
            command = [BUF, "breaking", "new.binpb", "--against", "old.binpb", "--config", config, "--error-format", "json"]
            result = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, encoding="utf-8")
            if result.returncode != (FOUND if result.stdout else 0):
                sys.exit(f"buf breaking failed with exit code {result.returncode}")
            for finding in map(json.loads, result.stdout.splitlines()):
                yield f"{finding.get('path', 'proto')}: {finding['message']}"
