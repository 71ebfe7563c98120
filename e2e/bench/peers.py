"""Kafka and NATS JetStream as benchmarked systems, with TLS for clients and between servers."""

import os
import subprocess

from systems import Cluster, Production, Program, System, free_port

# These are the options of the start scripts of Kafka, without JMX and the GC log.
JVM_OPTIONS = ("-Xmx1G", "-Xms1G", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20",
               "-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent",
               "-XX:MaxInlineLevel=15", "-Djava.awt.headless=true")
CLUSTER_ID = "cHlyYW1pZC1iZW5jaG1hcg"
# A new Kafka cluster is warmed up for this long per broker, in addition to the warm-up of each row.
FIRST_WARM_UP_SECONDS = 20
KAFKA_SYNCED, NATS_SYNCED, KAFKA_NOT_SYNCED = "Kafka, synced", "NATS, synced", "Kafka, not synced"


class Peer(System):
    """A system that `pyramid-load` drives. Its streams are created once, after the start."""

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

    def prepare(self):
        self.create(self.streams)

    def client(self):
        return [self.tools.load, self.kind, ",".join(self.addresses)]

    def append_once(self):
        self.append(seconds=0)

    def create(self, streams):
        self.run("create", streams=streams)

    def pids(self):
        return [program.process.pid for program in self.server.programs]


class Kafka(Peer):
    """A KRaft cluster whose first broker is also the controller. Syncing is a setting of the topic."""

    name = "Kafka"
    kind = "kafka"
    is_reused = True

    def programs(self, directories):
        java, controller = ["java", *JVM_OPTIONS, "-cp", f"{self.tools.kafka}/*"], f"127.0.0.1:{free_port()}"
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
            }
            if self.sync_delay_us:
                # A sync blocks its thread. By default, one thread syncs all partitions that follow a broker.
                settings |= {"num.replica.fetchers": 4, "num.io.threads": 16}
            (directory / "server.properties").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
            command = [*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", "server.properties"]
            formatted = subprocess.run(command, cwd=directory, capture_output=True, text=True)
            if formatted.returncode:
                raise RuntimeError(f"format the storage of Kafka:\n{formatted.stdout}{formatted.stderr}")
            yield Program(self.on_volume(*java, "kafka.Kafka", "server.properties"), "Kafka Server started", directory)

    def prepare(self):
        super().prepare()
        # Many small appends without syncs are the quickest warm-up, because the JVM compiles by the number of calls.
        self.append(producers=16, seconds=FIRST_WARM_UP_SECONDS * self.replicas)

    def columns(self):
        for title, self.kind in ((KAFKA_NOT_SYNCED, "kafka"), (KAFKA_SYNCED, "kafka-synced")):
            yield title


class KafkaInProduction(Production, Kafka):
    """Three brokers, and a topic with a partition for each stream."""


class Nats(Peer):
    """JetStream that acknowledges a record after it is synced to disk."""

    name = NATS_SYNCED
    kind = "nats"

    def programs(self, directories):
        routes = [f"127.0.0.1:{free_port()}" for _ in directories]
        urls = ", ".join(f'"nats://{route}"' for route in routes)
        tls = f'tls {{ cert_file: "{self.certificate}", key_file: "{self.key}", ca_file: "{self.certificate}", timeout: 30 }}'
        for directory, address, route in zip(directories, self.addresses, routes):
            cluster = f'cluster {{ name: "bench", listen: "{route}", routes: [{urls}], {tls} }}' if self.replicas > 1 else ""
            (directory / "nats.conf").write_text(
                f'server_name: "{directory.name}"\nlisten: "{address}"\n{tls}\n'
                f'jetstream {{ store_dir: "data", sync_interval: always }}\n{cluster}\n')
            yield Program(self.on_volume(self.tools.nats, "-c", "nats.conf"), "Server is ready", directory)


class NatsInProduction(Production, Nats):
    """Three servers, with a replica of each stream on every one."""

    is_reused = True
