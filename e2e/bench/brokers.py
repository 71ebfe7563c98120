"""Kafka as a benchmarked system.

A JVM needs a long warm-up, so one cluster of each size serves all runs. Each run has a new topic, and
syncing is a setting of the topic. Between its runs, a cluster is frozen with SIGSTOP, so that it takes
neither CPU time nor disk bandwidth from the other systems.
"""

import os
import signal
import subprocess
import time
from pathlib import Path

from systems import START_TIMEOUT, WORKLOAD_TIMEOUT, Cluster, Program, System, free_port

# These are the options of the start scripts of Kafka, without JMX and the GC log.
JVM_OPTIONS = ("-Xmx1G", "-Xms1G", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20",
               "-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent",
               "-XX:MaxInlineLevel=15", "-Djava.awt.headless=true")
CLUSTER_ID = "cHlyYW1pZC1iZW5jaG1hcg"
# These settings differ from the defaults. None of them is on the path of a record.
SETTINGS = {
    # The controller must not fence a broker that was frozen.
    "broker.session.timeout.ms": 24 * 3600 * 1000,
    # The files of a deleted topic are removed at once, instead of after a minute.
    "log.initial.task.delay.ms": 200,
    "log.segment.delete.delay.ms": 200,
}
# A new cluster is warmed up for this long per broker, in addition to the warm-up of each row.
FIRST_WARM_UP_SECONDS = 20


class Brokers(Cluster):
    """A KRaft cluster. Only its first broker is a controller, so there is no quorum that a freeze could break."""

    def __init__(self, libraries, directory, count):
        self.java = ["java", *JVM_OPTIONS, "-cp", f"{libraries}/*"]
        self.directory, self.controller = directory, f"127.0.0.1:{free_port()}"
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(count)]
        super().__init__([self.format_broker(number) for number in range(count)])

    def format_broker(self, number):
        """Creates the configuration and the data directory of a broker, and returns its program."""
        directory, listener = self.directory / f"broker-{number}", f"PLAINTEXT://{self.addresses[number]}"
        settings = SETTINGS | {
            "node.id": number,
            "process.roles": "broker" if number else "broker,controller",
            "listeners": listener if number else f"{listener},CONTROLLER://{self.controller}",
            "advertised.listeners": listener,
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"0@{self.controller}",
            "log.dirs": directory / "data",
        }
        directory.mkdir(parents=True)
        (directory / "server.properties").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        command = [*self.java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", "server.properties"]
        formatted = subprocess.run(command, cwd=directory, capture_output=True, text=True)
        if formatted.returncode:
            raise RuntimeError(f"format the storage of Kafka:\n{formatted.stdout}{formatted.stderr}")
        return Program([*self.java, "kafka.Kafka", "server.properties"], "Kafka Server started", directory)

    def warm_up(self, load):
        """Sends many small appends without syncing, because the JVM compiles code by the number of calls."""
        seconds = FIRST_WARM_UP_SECONDS * len(self.programs)
        command = [load, "kafka", ",".join(self.addresses), "append", "--producers=16", f"--seconds={seconds}"]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=WORKLOAD_TIMEOUT)

    def send_signal(self, how):
        for program in self.programs:
            program.process.send_signal(how)

    def wait_until_empty(self):
        """Waits until the brokers have removed the files of all topics."""
        deadline = time.monotonic() + START_TIMEOUT
        while any(name.startswith("bench-") for it in self.programs for name in os.listdir(it.directory / "data")):
            if time.monotonic() > deadline:
                raise RuntimeError(f"Kafka did not remove its topics from {self.directory}")
            time.sleep(0.05)


class Kafka(System):
    """One broker that syncs each batch before it acknowledges it."""

    name = "Kafka, synced"
    kind = "kafka-synced"
    brokers = 1
    warm_up_seconds = 6

    def __enter__(self):
        key = f"kafka-{self.brokers}"
        self.directory = Path(self.tools.scratch) / key
        if key not in self.tools.servers:
            cluster = self.tools.servers[key] = Brokers(self.tools.kafka, self.directory, self.brokers)
            cluster.start()
            cluster.warm_up(self.tools.load)
        self.server = self.tools.servers[key]
        self.server.send_signal(signal.SIGCONT)
        return self

    def __exit__(self, error, *_):
        if not error:
            self.run("delete")
            self.server.wait_until_empty()
            self.server.send_signal(signal.SIGSTOP)

    def client(self):
        return [self.tools.load, self.kind, ",".join(self.server.addresses)]


class KafkaDefault(Kafka):
    """One broker with its defaults, which leave syncing to the kernel."""

    name = "Kafka, not synced"
    kind = "kafka"


class KafkaReplicated(Kafka):
    """Three brokers that all sync each batch before the leader acknowledges it."""

    name = "Kafka, 3 brokers, synced"
    brokers = 3


class KafkaReplicatedDefault(KafkaDefault):
    """Three brokers that acknowledge a batch when all of them have it in memory."""

    name = "Kafka, 3 brokers, not synced"
    brokers = 3
