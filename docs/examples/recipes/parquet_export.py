"""Adds the new records of a stream to a directory of Parquet files. Usage: parquet_export.py STREAM DIRECTORY"""

import fcntl
import os
import sys
from pathlib import Path
from urllib.parse import quote

import duckdb
import httpx

PUSHER = os.environ.get("PYRAMID_PUSHER", "http://127.0.0.1:7410")
FILE_BYTES_MAX = 100_000_000  # The size of one file's records, before compression.
CONVERT = """COPY (SELECT "offset", to_timestamp(time_ms / 1000) AS time, next, key, key_encoded, value, value_base64, headers,
                          erased IS TRUE AS erased
                   FROM read_ndjson('.new.jsonl', columns = {
                       "offset": 'bigint', time_ms: 'bigint', next: 'text', key: 'text', key_encoded: 'text', erased: 'boolean',
                       value: 'text', value_base64: 'text', headers: 'struct(name text, value text, value_base64 text)[]'}))
             TO '.new' (FORMAT parquet, COMPRESSION zstd)"""

if len(sys.argv) != 3:
    sys.exit(__doc__)
stream = f"/streams/{quote(sys.argv[1], safe='')}"
directory = sys.argv[2]


def exit_on_error(response):
    if response.is_error:
        error = response.read().decode()
        sys.exit(f"{directory} holds another stream, or an earlier one of this name" if "STREAM_RECREATED" in error else error)


pyramid = httpx.Client(base_url=f"{PUSHER}/v1", headers={"Pyramid-Version": "1"}, timeout=60, trust_env=False,
                       event_hooks={"response": [exit_on_error]})
end = pyramid.get(stream).json()["next_offset"]
os.makedirs(directory, exist_ok=True)
os.chdir(directory)
directory_fd = os.open(".", os.O_RDONLY)
fcntl.flock(directory_fd, fcntl.LOCK_EX)  # Another run waits here.


def last_record(file):
    return duckdb.execute('SELECT max("offset"), arg_max(next, "offset") FROM read_parquet(?)', [file]).fetchone()


# The newest file holds the position, so records and position are stored in one step.
newest = max(Path().glob("*.parquet"), default=None)
position = newest and last_record(newest.name)[1]
while True:
    query = {"max_bytes": FILE_BYTES_MAX} | ({"from": position} if position else {})
    with pyramid.stream("GET", f"{stream}/records", params=query) as response, open(".new.jsonl", "wb") as lines:
        lines.writelines(response.iter_bytes())
    if os.path.getsize(".new.jsonl") == 0:
        print("no new records")
        break
    duckdb.execute(CONVERT)
    offset, position = last_record(".new")
    with open(".new", "rb") as file:
        os.fsync(file)
    os.rename(".new", f"{offset:020}.parquet")
    os.fsync(directory_fd)
    print(f"exported up to offset {offset}")
    if offset + 1 >= end:
        break
os.remove(".new.jsonl")
