import json

from flask import Flask, request

app = Flask(__name__)

@app.post("/orders")
def receive():
    order = json.loads(request.get_data() or "null")
    if order is None:  # A deletion has a key, and no value.
        print(request.headers["ce-id"], "deleted", request.headers.get("ce-partitionkey"), flush=True)
    else:
        print(request.headers["ce-id"], order["item"], flush=True)
    return "", 204

@app.get("/healthz")
def health():
    return "ok"

app.run("127.0.0.1", 8080)
