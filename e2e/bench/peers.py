"""Kafka and NATS JetStream as benchmarked systems, with TLS for clients and between servers."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

from comparison import Contestant
from systems import Cluster, Program, free_port, processor_seconds

# These are the options of the start scripts of Kafka, without the heap, JMX and the GC log.
JVM_OPTIONS = ("-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35",
               "-XX:+ExplicitGCInvokesConcurrent", "-XX:MaxInlineLevel=15", "-Djava.awt.headless=true",
               # The next options are not theirs. A compiler thread that exits would take its CPU time with it.
               "-XX:-UseDynamicNumberOfCompilerThreads",
               # In a virtual machine, a broker can stall when it first touches a part of its heap.
               "-XX:+AlwaysPreTouch")
CLUSTER_ID = "cHlyYW1pZC1iZW5jaG1hcg"
# The JVMs are warm when their compilers together use less than this.
COMPILING_CORES_MAX = 0.1


class Peer(Contestant):
    """A cluster whose servers share a self-signed certificate."""

    def program(self):
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(self.replicas)]
        self.key, self.certificate = self.directory / "key.pem", self.directory / "certificate.pem"
        subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                        "-subj", "/CN=bench", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", self.key,
                        "-out", self.certificate], check=True, capture_output=True)
        self.client_environment = os.environ | {"SSL_CERT_FILE": str(self.certificate), "SSL_CERT_DIR": os.devnull}
        directories = [self.directory / f"server-{number}" for number in range(self.replicas)]
        for directory in directories:
            directory.mkdir()
        return Cluster(list(self.programs(directories)))


class Kafka(Peer):
    """A KRaft cluster whose first broker is also the controller. Syncing is a setting of the topic."""

    # The JVM compiles by the number of calls, so it warms up sooner without syncs.
    warm_up_seconds = {"kafka-default": 170, "kafka-synced": 30}

    def client_settings(self, load):
        # OpenMessaging's driver lingers for 1 ms, and Kafka's own client for 5 ms.
        settings = [{"linger_ms": it} for it in (0, 1, 5)]
        # Large appends exceed the default batch of 1 MB together. For single records, a trial would choose the larger
        # batches too, but the highest rate without a backlog was lower with them.
        if load.get("records", 1) > 1:
            settings.append({"linger_ms": 5, "batch_megabytes": 4})
        return settings

    def programs(self, directories):
        java = ["java", "-Xmx1G", "-Xms1G", *JVM_OPTIONS, "-cp", f"{self.tools.kafka}/*"]
        controller = f"127.0.0.1:{free_port()}"
        keystore = self.directory / "keystore.pem"
        keystore.write_text(self.key.read_text() + self.certificate.read_text())
        for number, (directory, address) in enumerate(zip(directories, self.addresses)):
            settings = {
                "node.id": number,
                "process.roles": "broker" if number else "broker,controller",
                "listeners": f"SSL://{address}" if number else f"SSL://{address},CONTROLLER://{controller}",
                "advertised.listeners": f"SSL://{address}",
                "inter.broker.listener.name": "SSL",
                "listener.security.protocol.map": "SSL:SSL,CONTROLLER:PLAINTEXT",
                "ssl.keystore.type": "PEM",
                "ssl.keystore.location": keystore,
                "ssl.truststore.type": "PEM",
                "ssl.truststore.location": self.certificate,
                "controller.listener.names": "CONTROLLER",
                "controller.quorum.voters": f"0@{controller}",
                # The controller must not fence a broker whose heartbeat waits for a shared core.
                "broker.session.timeout.ms": 600_000,
                "log.dirs": directory / "data",
                # A sync blocks its thread. By default, one thread syncs all partitions that follow a broker.
                "num.replica.fetchers": 4,
                "num.io.threads": 16,
                # There is only one group, with one member.
                "offsets.topic.num.partitions": 1,
                "group.initial.rebalance.delay.ms": 0,
            }
            (directory / "server.properties").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
            command = [*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", "server.properties"]
            formatted = subprocess.run(command, cwd=directory, capture_output=True, text=True)
            if formatted.returncode:
                raise RuntimeError(f"format the storage of Kafka:\n{formatted.stdout}{formatted.stderr}")
            yield Program(self.on_volume(*java, "kafka.Kafka", "server.properties"), "Kafka Server started", directory)

    def compiler_seconds(self):
        seconds = 0
        for pid in self.pids():
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    if "CompilerThre" in (thread / "comm").read_text():
                        seconds += processor_seconds(f"{pid}/task/{thread.name}")
        return seconds

    def warm_up_round(self, run):
        before = self.compiler_seconds()
        seconds = run()
        cores = (self.compiler_seconds() - before) / seconds
        return cores < COMPILING_CORES_MAX, f"the JIT compilers used {cores:.2f} cores"


class Nats(Peer):
    """JetStream with its default, which syncs every two minutes."""

    warm_up_seconds = {"nats-default": 30}
    warm_up_seconds_min = 30
    settings = ""

    def client_settings(self, load):
        return [{"is_atomic": it} for it in (True, False)] if load.get("records", 1) > 1 else [{}]

    def programs(self, directories):
        routes = [f"127.0.0.1:{free_port()}" for _ in directories]
        urls = ", ".join(f'"nats://{route}"' for route in routes)
        tls = f'tls {{ cert_file: "{self.certificate}", key_file: "{self.key}", ca_file: "{self.certificate}", timeout: 30 }}'
        for directory, address, route in zip(directories, self.addresses, routes):
            cluster = f'cluster {{ name: "bench", listen: "{route}", routes: [{urls}], {tls} }}'
            (directory / "nats.conf").write_text(
                f'server_name: "{directory.name}"\nlisten: "{address}"\n{tls}\n'
                f'jetstream {{ store_dir: "data"{self.settings} }}\n{cluster}\n')
            yield Program(self.on_volume(self.tools.nats, "-c", "nats.conf"), "Server is ready", directory)


class SyncedNats(Nats):
    """JetStream that acknowledges a record after it is synced to disk."""

    warm_up_seconds = {"nats-synced": 30}
    settings = ", sync_interval: always"
