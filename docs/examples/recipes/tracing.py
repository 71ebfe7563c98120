"""Continues an OpenTelemetry trace from the producer of a record to its consumer."""

import os

import httpx
from opentelemetry import propagate, trace

PUSHER = os.environ.get("PYRAMID_PUSHER", "http://127.0.0.1:7410")
pyramid = httpx.Client(base_url=f"{PUSHER}/v1", headers={"Pyramid-Version": "1"}, timeout=60, trust_env=False)
tracer = trace.get_tracer("orders")


def append(stream, value):
    with tracer.start_as_current_span(f"send {stream}", kind=trace.SpanKind.PRODUCER):
        headers = {}
        propagate.inject(headers)
        pyramid.post(f"/streams/{stream}/records", content=value, headers=headers).raise_for_status()


def processing(stream, record):
    """Returns the span for one record of a push: `with processing(push["stream"], record): ...`"""
    parent = propagate.extract({header["name"]: header.get("value", "") for header in record["headers"]})
    return tracer.start_as_current_span(f"process {stream}", parent, trace.SpanKind.CONSUMER)
