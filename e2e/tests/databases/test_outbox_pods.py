"""What a pusher does with the files and the settings that it gets in a Pod."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from urllib.parse import urlparse

from fixtures import HOST, PORTS
from outbox import CANNOT_SEND, OutboxTest
from test_outbox_connection import ConnectionTest

SENDS_LAST_ROWS = "the outbox is sending its last rows"
LEAVES_ROWS = "the outbox stops with unsent rows, which wait for another Pod"


class Credentials(ConnectionTest):
    def write_keys(self, **keys: str) -> None:
        for name, text in keys.items():
            (self.secret / "new").write_bytes(text.encode())
            (self.secret / "new").rename(self.secret / name)

    def test_user_and_password_rotate_and_are_never_shown(self) -> None:
        password = " Sesame@/?&%41:#é\\\" "
        self.set_password(password)
        pusher = self.start_with_secret(f"postgresql://sender@{HOST}:{self.server.port}/shop?sslmode=disable", None, "--log=trace")
        self.assertIn("into the key password of the Secret", pusher.wait_error("DATABASE"))
        self.write_keys(password=f"{password}\n")
        self.assert_sends()
        pusher.wait_idle()

        self.write_keys(password="Sesame2")
        self.until("the login fails", lambda: "password authentication failed" in pusher.events(CANNOT_SEND)[-1]["error"])
        self.until("the stream shows the error", lambda: "failing with DATABASE" in self.pyramid("stream", "info", "orders"))
        shown = self.pyramid("stream", "info", "orders") + self.api.get(f"http://{pusher.ops}/metrics").text

        # Zalando's operator rotates to a new member of the old role.
        self.server.admin.query("CREATE ROLE sender2 LOGIN PASSWORD 'Sesame2' IN ROLE sender")
        rules = self.server.data / "pg_hba.conf"
        rules.write_text(f"host all sender2 all scram-sha-256\n{rules.read_text()}")
        self.reload()
        self.write_keys(username="sender2")
        self.assert_sends()
        self.assertEqual(self.server.admin.query(
            "SELECT DISTINCT usename::text FROM pg_stat_activity WHERE application_name = 'pyramid-outbox'"), [("sender2",)])
        self.assertNotIn("Sesame", shown + pusher.log.read_text())


class Stops(OutboxTest):
    STREAM = "dev/orders"

    def start_in_pod(self, name: str, grace_seconds: int, *, is_job: bool) -> tuple[subprocess.Popen, Path]:
        """Starts a pusher as the operator does, with a certificate that it already has. Returns its process and its log."""
        pod = self.directory / name
        shutil.copytree(self.directory / ".pyramid/tls/pusher", pod / "identity", symlinks=True)
        shutil.copy(pod / "identity/ca.crt", pod)
        names = self.run_command("openssl", "x509", "-noout", "-ext", "subjectAltName", "-in", pod / "identity/tls.crt", check=True)
        (pod / "bootstrap.json").write_text(json.dumps({
            "trustDomain": urlparse(names.stdout.split("URI:")[1]).netloc, "issuer": "127.0.0.1:1",
            "writers": {"dev/dev": {"replicas": [f"{HOST}:7400"]}}, "streams": {"dev/*": "dev/dev"}}))
        environment = {"PYRAMID_GRACE_SECONDS": str(grace_seconds)} | ({"PYRAMID_RUNS_TO_COMPLETION": "true"} if is_job else {})
        with open(pod / "log", "w") as log:
            process = self.start(
                "pyramid-pusher", "run", f"--pod-name={name}", "--pod-namespace=dev", f"--bootstrap={pod}", f"--identity-dir={pod}/identity",
                f"--local-listen=127.0.0.1:{next(PORTS)}", f"--ops-listen=127.0.0.1:{next(PORTS)}", f"--outbox={self.STREAM}",
                f"--outbox-url={self.db.url}?sslmode=disable", stderr=log, env=os.environ | environment)
        self.until("the pusher is connected", lambda: "connected to the outbox's database" in (pod / "log").read_text())
        return process, pod / "log"

    def test_only_a_job_retries_for_its_whole_grace_period(self) -> None:
        self.pyramid("stream", "create", self.STREAM)
        job, job_log = self.start_in_pod("job", 600, is_job=True)
        short_job, short_log = self.start_in_pod("short-job", 8, is_job=True)
        replica, replica_log = self.start_in_pod("replica", 600, is_job=False)
        self.writer.kill()
        self.writer.wait()
        self.publish("tea", stream=self.STREAM)
        for process in [job, short_job, replica]:
            process.terminate()

        for process, log in [(short_job, short_log), (replica, replica_log)]:
            self.assertEqual(process.wait(60), 0)
            self.assertIn(LEAVES_ROWS, log.read_text())
        logged = job_log.read_text().count(SENDS_LAST_ROWS)
        self.until("the Job still waits", lambda: job_log.read_text().count(SENDS_LAST_ROWS) > logged + 1)
        self.start_writer()
        self.assertEqual(job.wait(60), 0)
        self.assertNotIn(LEAVES_ROWS, job_log.read_text())
        records = self.pyramid("stream", "read", self.STREAM, "--output=json").splitlines()
        self.assertEqual([json.loads(it)["value"] for it in records], ["tea"])
