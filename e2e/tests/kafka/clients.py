"""Six Kafka clients behind one interface. Each keeps its defaults, except for the given options.

A program in `drivers` reads one JSON command per line, with `name`, `address` and mostly `topic`.
It answers with `offsets` or `error`. Bytes are in Base64.

    open               starts the producer, with the options `compression`, `acks`, `idempotent`,
                       `large` (one batch for each send) and `stop_on_loss` (only franz-go)
    send               produces `messages`, and waits for their acknowledgements
    close              stops the producer
    subscribe, assign  waits for one message, with or without a group
    transact           starts a transactional producer
    create, delete     creates or deletes the topic
    versions           checks every version of every call (only franz-go)
"""

import json
import os
import select
import subprocess
import sys
from base64 import b64encode
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from harness import DEADLINE_SECONDS

DRIVERS = Path(__file__).resolve().with_name("drivers")
# These options save CPU time in a short run.
JAVA = ["java", "-Xmx512M", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


class Message(NamedTuple):
    key: bytes | None = None
    value: bytes | None = b"value"
    headers: tuple = ()
    time: int = 1_700_000_000_000

    def to_json(self):
        return self._asdict() | {"headers": [{"key": name, "value": value} for name, value in self.headers]}


class ClientError(Exception):
    """The client has reported an error to its application."""


class Driver:
    """A client in a process that all tests share."""

    def __init__(self, name, log, *command):
        self.name = name
        self.log = log
        self.command = command
        self.process = None

    def call(self, name, address, **fields):
        if not self.process:
            self.process = subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self.log, text=True)
        command = json.dumps({"name": name, "address": address} | fields, default=lambda data: b64encode(data).decode())
        print(command, file=self.process.stdin, flush=True)
        is_ready = select.select([self.process.stdout], [], [], DEADLINE_SECONDS)[0]
        if not (line := is_ready and self.process.stdout.readline()):
            self.kill()
            raise AssertionError(f"{self.name} did not finish `{name}`\n{Path(self.log.name).read_text()[-3000:]}")
        response = json.loads(line)
        if "error" in response:
            raise ClientError(response["error"])
        return response.get("offsets")

    def open(self, address, **options):
        self.address = address
        self.call("open", address, **options)

    def send(self, topic, messages):
        return self.call("send", self.address, topic=topic, messages=[it.to_json() for it in messages])

    def close(self):
        if self.process:
            self.call("close", self.address)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.communicate()
            self.process = None


class Kcat:
    """Each send is a new producer. It sets the timestamps itself, and turns empty keys and values into null."""

    name = "kcat"
    SETTINGS = {"compression": "compression.codec", "acks": "acks", "idempotent": "enable.idempotence"}

    def run(self, address, *flags, data=b""):
        result = subprocess.run(["kcat", "-b", address, *flags], input=data, capture_output=True, timeout=DEADLINE_SECONDS)
        if result.returncode:
            raise ClientError(result.stderr.decode()[-1000:])
        return result.stderr

    def call(self, name, address, topic):
        flags = {"subscribe": ["-c1", "-G", "group", topic], "assign": ["-c1", "-C", "-t", topic],
                 "transact": ["-P", "-t", topic, "-Xtransactional.id=transaction"]}
        self.run(address, *flags[name])

    def open(self, address, large=False, **options):
        self.address = address
        self.flags = [f"-X{self.SETTINGS[key]}={value}" for key, value in options.items()]
        if large:
            self.flags.append("-Xlinger.ms=60000")  # It is sent when it has 10,000 messages.
        if "idempotent" in options:
            self.flags.append("-E")  # Otherwise kcat exits when it loses its only broker.

    def send(self, topic, messages):
        offsets = []
        for headers, group in groupby(messages, lambda it: it.headers):
            flags = [b"-H" + name.encode() + (b"" if value is None else b"=" + value) for name, value in headers]
            data = b"".join(b"%b\t%b\n" % (it.key or b"", it.value or b"") for it in group)
            report = self.run(self.address, "-P", "-t", topic, "-K\t", "-Z", "-vv", *self.flags, *flags, data=data)
            offsets += [int(it.partition(b")")[0]) for it in report.split(b"(offset ")[1:]]
        return offsets

    def close(self):
        """No process outlives a send."""

    kill = close


def selected_clients(log):
    """Returns the clients that the variable CLIENTS names, or else all."""
    clients = {it.name: it for it in [
        Driver("java", log, *JAVA, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", f"{os.environ['KAFKA']}/*", DRIVERS / "Driver.java"),
        Driver("librdkafka", log, sys.executable, DRIVERS / "driver.py"),
        Driver("franz-go", log, os.environ["GO_DRIVER"], "franz-go"),
        Driver("sarama", log, os.environ["GO_DRIVER"], "sarama"),
        Driver("kafkajs", log, "node", DRIVERS / "driver.js"),
        Kcat(),
    ]}
    return [clients[name] for name in os.environ.get("CLIENTS", "").split() or clients]
