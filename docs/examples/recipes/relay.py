"""Copies the large orders from the stream `orders` to `large-orders`, exactly once."""

import json
import time

import httpx

pyramid = httpx.Client(base_url="http://127.0.0.1:7410/v1", headers={"Pyramid-Version": "1"}, timeout=60)


def read(stream, query):
    response = pyramid.get(f"/streams/{stream}/records", params=query).raise_for_status()
    return [json.loads(line) for line in response.content.splitlines()]


# The end is read first, so that anything that is appended later makes the next append fail.
end = pyramid.get("/streams/large-orders").raise_for_status().json()["next"]
start = {"from": last["headers"][0]["value"] for last in read("large-orders", {"last": 1})}
while True:
    records = read("orders", start | {"max_records": 1000, "max_bytes": 1_000_000})
    if not records:
        time.sleep(0.1)
        continue
    outputs = [{name: record[name] for name in ("key", "key_base64", "value") if name in record}
               | {"headers": [{"name": "input-position", "value": record["next"]}]}
               for record in records if json.loads(record["value"])["cents"] >= 5000]
    if outputs:
        headers = {"Content-Type": "application/vnd.pyramid.records+jsonl", "If-Match": end}
        lines = "\n".join(map(json.dumps, outputs))
        response = pyramid.post("/streams/large-orders/records", content=lines, headers=headers)
        end = response.raise_for_status().json()["next"]
    start = {"from": records[-1]["next"]}
