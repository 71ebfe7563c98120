"""Checks what `pyramid dev -f` reads, and that a reload does nothing that cannot be undone."""

import json
import os
import subprocess

from harness import TestCase


def stream(name, **retention):
    return {"apiVersion": "pyramid.dev/v1", "kind": "Stream", "metadata": {"name": name}, "spec": {"retention": retention}}


def subscription(name, shards=1, port=50051):
    spec = {"streams": [{"name": "orders"}], "target": {"port": port}, "delivery": {"shards": shards}}
    return {"apiVersion": "pyramid.dev/v1", "kind": "Subscription", "metadata": {"name": name}, "spec": spec}


class Manifests(TestCase):
    def streams(self):
        return [json.loads(line)["name"] for line in self.pyramid("stream", "ls", "--output=json").splitlines()]

    def retention_ms(self):
        return json.loads(self.pyramid("stream", "info", "orders", "--output=json"))["settings"]["retention_ms"]

    def shards(self):
        return {it["name"]: it["shard_count"] for it in map(json.loads, self.pyramid("sub", "ls", "--output=json").splitlines())}

    def save(self, name, document):
        count = self.logged().count("reloaded the manifests")
        (self.directory / name).write_text(json.dumps(document))
        self.until("the manifests are reloaded", lambda: self.logged().count("reloaded the manifests") > count)

    def test_all_input_is_applied_or_named(self):
        (self.directory / "deploy/more").mkdir(parents=True)
        (self.directory / "deploy/.#list.yaml").symlink_to("editor@host.1")
        (self.directory / "deploy/UPPER.YAML").write_text(json.dumps(stream("upper")))
        os.mkfifo(self.directory / "deploy/pipe.yaml")
        items = [stream("listed"), {"apiVersion": "apps/v1", "kind": "Deployment"}]
        (self.directory / "deploy/list.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}), "utf-16")
        rendered = self.start("echo", json.dumps(stream("piped")), stdout=subprocess.PIPE)
        self.start_dev("-f", "deploy,-", stdin=rendered.stdout)
        self.assertIn('ignored in the manifests: Deployment of apiVersion "apps/v1", directory deploy/more, '
                      "file deploy/UPPER.YAML, file deploy/pipe.yaml, hidden file deploy/.#list.yaml\n", self.logged())
        self.save("deploy/new.yml", stream("added"))
        self.assertIn("reloaded the manifests: 3 streams", self.logged())
        self.assertEqual(self.streams(), ["added", "listed", "piped"])
        self.assertIn("curl URL | pyramid dev -f -", self.run_command("pyramid", "dev", "-f", "https://example.org/a.yaml").stderr)

    def test_manifest_never_shortens_the_retention(self):
        (self.directory / "orders.yaml").write_text(json.dumps(stream("orders", maxAgeSeconds=3600)))
        dev = self.start_dev("-f", "orders.yaml")
        for seconds, expected in [(6, 3600), (604800, 604800), (60, 604800)]:
            self.save("orders.yaml", stream("orders", maxAgeSeconds=seconds))
            self.assertEqual(self.retention_ms(), expected * 1000)
        self.assertIn("keeps its retention of [1h], because the manifest's [6s] could discard records", self.logged())
        dev.kill()
        dev.wait()
        self.start_dev("-f", "orders.yaml")
        self.assertEqual(self.retention_ms(), 604_800_000)

    def test_only_a_restart_raises_the_shards(self):
        (self.directory / "app.yaml").write_text(json.dumps(subscription("billing", 2)))
        dev = self.start_dev("-f", "app.yaml")
        self.save("app.yaml", subscription("search", 64, port=50052))
        self.assertEqual(self.shards(), {"search": 1})
        for shards in [64, 1, 4]:
            self.save("app.yaml", subscription("billing", shards))
            self.assertEqual(self.shards(), {"billing": 2})
        self.assertIn("restart, or run `pyramid sub scale billing --shards 64 --data-dir ", self.logged())
        self.assertIn("warning: subscription billing keeps its 2 shards", self.logged())
        dev.kill()
        dev.wait()
        self.start_dev("-f", "app.yaml")
        self.assertEqual(self.shards(), {"billing": 4})

    def test_reload_does_not_rename_a_subscription(self):
        (self.directory / "app.yaml").write_text(json.dumps(subscription("billing")))
        self.start_dev("-f", "app.yaml")
        (self.directory / "app.yaml").write_text(json.dumps(subscription("bill")))
        self.until("the reload fails", lambda: "does not rename subscription billing to bill," in self.logged())
        self.assertEqual(self.shards(), {"billing": 1})
