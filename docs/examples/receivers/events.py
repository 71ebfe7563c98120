"""Prints the events that it receives, with the CloudEvents SDK."""

from cloudevents.core.bindings.http import HTTPMessage, from_http_event
from flask import Flask, request

app = Flask(__name__)

@app.post("/orders")
def order():
    event = from_http_event(HTTPMessage(dict(request.headers), request.get_data()))
    # A tombstone has only a key.
    item = event.get_data()["item"] if request.get_data() else "deleted"
    print(event.get_id(), item, event.get_type(), event.get_source(), event.get_extension("partitionkey"), flush=True)
    return "", 204

app.run("127.0.0.1", 8080)
