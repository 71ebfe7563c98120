"""Copies the large orders to the stream `large-orders`, exactly once."""

import json

import httpx
import uvicorn
from fastapi import FastAPI, Request, Response

pushes = FastAPI()
pyramid = httpx.Client(base_url="http://127.0.0.1:7410/v1", headers={"Pyramid-Version": "1"}, timeout=60)


@pushes.post("/")
def relay(push: dict, request: Request):
    if "Origin" in request.headers:
        return Response(status_code=403)  # Only a web page sends this header.
    outputs = [record for record in push["records"] if json.loads(record["value"])["cents"] >= 5000]
    # The output stream compares the position, and stores the next one together with the outputs.
    response = pyramid.post("/streams/large-orders/push", json=push | {"records": outputs})
    return Response(response.content, response.status_code, media_type="application/json")


uvicorn.run(pushes, host="127.0.0.1", port=8081, access_log=False)
