#!/usr/bin/env python3
"""Runs every dashboard query against real metrics and fails if one returns nothing.

The metrics come from `pyramid dev` with a producer and an application, and from the operator on an
API server without nodes, so its Writer never gets a Pod. Prometheus scrapes them with the labels of
the chart's PodMonitors and loads the rendered alerts. Every selector of every alert must match a
series. A consumer is then scaled from zero and back, to check the query of the KEDA example and that
the alerts on lag fire. Finally, promtool checks the metric names.

Usage: queries.py PROGRAMS, the directory of the binaries. Other tools are taken from .tools.
"""

import json
import math
import re
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
import time
import urllib.parse
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "helm/pyramid"
EXAMPLES = ROOT / "docs/examples/kubernetes"
TOOLS = ROOT / ".tools"
NAMESPACE = "pyramid-system"
LOOPBACK = "127.0.0.1"
# The timeout of every wait, in seconds.
WAIT = 90


class Failed(Exception):
    """An expected condition was not met."""


class Run:
    """The processes of a run, and a directory for their data and logs."""

    def __init__(self, directory):
        self.directory = Path(directory)
        self.processes = []

    def start(self, name, *command, **environment):
        with open(self.directory / f"{name}.out", "wb") as out, open(self.directory / f"{name}.log", "wb") as log:
            self.processes.append(subprocess.Popen(
                list(map(str, command)), cwd=self.directory, env=environment,
                stdin=subprocess.DEVNULL, stdout=out, stderr=log))

    def until(self, what, request):
        """Polls until the result is truthy and returns it."""
        end = time.monotonic() + WAIT
        while time.monotonic() < end:
            for process in self.processes:
                if process.poll() is not None:
                    raise Failed(f"{process.args[0]} has exited")
            try:
                if response := request():
                    return response
            except OSError:
                pass
            time.sleep(0.2)
        raise Failed(f"not within {WAIT} s: {what}")

    def line(self, name):
        """Returns the first line of a program's output."""
        file = self.directory / f"{name}.out"
        return self.until(f"{name} is ready", lambda: re.match(".*\n", file.read_text())).group()

    def stop(self):
        # Stop each process before those that it depends on.
        for process in reversed(self.processes):
            process.terminate()
            try:
                process.wait(10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def free_address():
    with socket.socket() as listener:
        listener.bind((LOOPBACK, 0))
        return f"{LOOPBACK}:{listener.getsockname()[1]}"


def get(address, path):
    with urllib.request.urlopen(f"http://{address}{path}", timeout=10) as response:
        return response.read().decode()


def output(*command, **options):
    return subprocess.run(list(map(str, command)), check=True, text=True, stdout=subprocess.PIPE, **options).stdout


def start_dev(run, programs):
    """Starts a Writer, a pusher and an application under load, and returns their addresses."""
    run.start("application", programs / "orders", "--listen", f"{LOOPBACK}:0", "--database", "orders.db")
    port = run.line("application").strip().rsplit(":")[-1]
    run.start("dev", programs / "pyramid", "dev", "--replicas", "3", "--data-dir", "data", "--output", "json",
              "--listen", f"{LOOPBACK}:0", "--admin-listen", f"{LOOPBACK}:0", "--local-listen", f"{LOOPBACK}:0",
              "--subscribe", f"orders={port}", "--chunk-age", "1s", "--outbox", "orders", "--outbox-dir", "missing")
    dev = json.loads(run.line("dev"))
    run.start("producer", programs / "orders", "produce", "--pusher", f"http://{dev['local']}", "--rate", 100)
    # Produce a refusal too.
    run.start("refused", "/bin/sh", "-c", f"while sleep 1; do {programs}/pyramid stream info none; done",
              PYRAMID_DATA_DIR="data", PATH="/usr/bin:/bin")
    return dev


def start_operator(run, programs):
    """Starts the chart's operator with a Stream and a Subscription, and returns its metrics address."""
    api, etcd, peer, ops = (free_address() for _ in range(4))
    key = run.directory / "accounts.key"
    output("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key)
    (run.directory / "tokens.csv").write_text("token,admin,admin,system:masters\n")
    run.start("etcd", TOOLS / "etcd", "--data-dir", "etcd", "--unsafe-no-fsync", "--log-level", "warn",
              "--listen-client-urls", f"http://{etcd}", "--advertise-client-urls", f"http://{etcd}",
              "--listen-peer-urls", f"http://{peer}")
    run.start("api", TOOLS / "kube-apiserver", "--etcd-servers", f"http://{etcd}",
              "--bind-address", LOOPBACK, "--secure-port", api.rsplit(":")[-1], "--cert-dir", "certificates",
              "--token-auth-file", "tokens.csv", "--authorization-mode", "RBAC",
              "--service-cluster-ip-range", "10.96.0.0/16", "--endpoint-reconciler-type", "none",
              "--service-account-issuer", "https://kubernetes.default.svc",
              "--service-account-key-file", key, "--service-account-signing-key-file", key)

    config = run.directory / "kubeconfig"
    config.write_text(json.dumps({
        "clusters": [{"name": "api", "cluster": {
            "server": f"https://{api}", "certificate-authority": str(run.directory / "certificates/apiserver.crt")}}],
        "users": [{"name": "admin", "user": {"token": "token"}}],
        "contexts": [{"name": "admin", "context": {"cluster": "api", "user": "admin"}}],
        "current-context": "admin"}))
    kubectl = [TOOLS / "kubectl", "--kubeconfig", config]

    def ready():
        response = subprocess.run([*kubectl, "get", "--raw", "/readyz"], capture_output=True, text=True)
        return response.stdout == "ok"

    run.until("the API server is ready", ready)
    output(TOOLS / "helm", "install", "pyramid", CHART, "--kubeconfig", config, "--namespace", NAMESPACE,
           "--create-namespace", "--no-hooks", "--set", "defaultWriter.spec.objectStore.bucket=events")
    settings = run.directory / "settings.yaml"
    settings.write_text(output(*kubectl, "get", "configmap", "pyramid-operator", "--namespace", NAMESPACE,
                               "--output", r"jsonpath={.data.settings\.yaml}"))
    output(*kubectl, "apply", "-f", EXAMPLES / "stream.yaml", "-f", EXAMPLES / "subscription.yaml")
    # Only objects with a problem have series of their own: a missing Stream, and the outbox of a Job.
    output(*kubectl, "apply", "-f", "-", input=json.dumps({
        "apiVersion": "pyramid.dev/v1", "kind": "Subscription", "metadata": {"name": "lost"},
        "spec": {"streams": [{"name": "missing"}]}}))
    output(*kubectl, "patch", "pstr/orders", "--subresource", "status", "--type", "merge", "--patch", json.dumps({
        "status": {"conditions": [{"type": "OutboxSending", "status": "Unknown", "reason": "NeverReported",
                                   "message": "", "lastTransitionTime": "2030-01-01T00:00:00Z"}]}}))
    run.start("operator", programs / "pyramid-operator", "--settings", settings, "--pod-namespace", NAMESPACE,
              "--pod-name", "pyramid-operator-0", "--identity-dir", run.directory / "identity", "--ops-listen", ops,
              "--webhook-listen", f"{LOOPBACK}:0", "--issuer-listen", f"{LOOPBACK}:0", KUBECONFIG=str(config))
    run.until("the operator is ready", lambda: get(ops, "/readyz"))
    return ops


class Prometheus:
    """Scrapes pods, given as name: (address, whether the pod's own labels take precedence)."""

    def __init__(self, run, pods):
        self.run, self.address = run, free_address()
        rules = output(TOOLS / "helm", "template", "pyramid", CHART, "--set", "monitoring.rules.enabled=true",
                       "--set", "defaultWriter.create=false",
                       "--set", "monitoring.rules.lagSeconds=2", "--show-only", "templates/prometheusrule.yaml")
        # alerts.sh tests the delays.
        rules = re.sub("(?m)^ +(keep_firing_)?for: .*\n", "", rules)
        # This mirrors the configuration that the Prometheus operator generates.
        (run.directory / "alerts.yaml").write_text(textwrap.dedent(rules[rules.index("  groups:"):]))
        (run.directory / "prometheus.yaml").write_text(json.dumps({
            "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [
                {"job_name": pod, "honor_labels": honor,
                 "static_configs": [{"targets": [address], "labels": {"namespace": NAMESPACE, "pod": pod}}]}
                for pod, (address, honor) in pods.items()]}))
        run.start("prometheus", TOOLS / "prometheus", "--config.file", "prometheus.yaml",
                  "--storage.tsdb.path", "series", "--web.listen-address", self.address)

    def request(self, path, **parameters):
        return json.loads(get(self.address, f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]

    def finds(self, query):
        """Checks for a value. A quantile without observations has none."""
        result = self.request("query", query=query)["result"]
        return sum(not math.isnan(float(series["value"][1])) for series in result)


def dashboard_queries(prometheus):
    """Returns the title and text of each query, with Grafana's variables set to "All"."""
    dashboard = json.loads((CHART / "dashboards/pyramid.json").read_text())
    values = {"$__rate_interval": "10s"}

    def fill(query):
        for name, value in values.items():
            query = query.replace(name, value)
        return query

    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.+), (\w+)\)", fill(variable["query"])).groups()
            request = {"match[]": selector}
            found = prometheus.run.until(f"values of {variable['name']}", lambda: prometheus.request(f"label/{label}/values", **request))
            values[f"${variable['name']}"] = "|".join(found)
    for panel in dashboard["panels"]:
        for target in panel.get("targets", []):
            yield panel["title"], fill(target["expr"])


def alert_queries(prometheus):
    """Returns the alert name and text of each selector."""
    groups = prometheus.run.until("alerts are loaded", lambda: prometheus.request("rules")["groups"])
    for rule in (rule for group in groups for rule in group["rules"]):
        for selector in re.findall(r"pyramid_\w+(?:{[^}]*})?", rule["query"]):
            # These need a database. The tests of the outbox cover them.
            if selector in ["pyramid_pusher_outbox_oldest_unsent_age_seconds", "pyramid_pusher_outbox_lost_transactions",
                            "pyramid_pusher_outbox_withheld_rows"]:
                continue
            # Tenants own parts of the WAL only while it is nearly full. A test of the Writer covers that.
            yield rule["name"], selector.replace('{pool="wal"}', "")


def scale_from_zero(run, programs, dev, prometheus):
    """Checks the lag that KEDA sees, and the alerts, while a consumer is absent, runs and leaves."""
    query = re.search("query: (.+)", (ROOT / "docs/examples/keda/scaledobject.yaml").read_text()).group(1)
    name, stream = re.search('subscription="(.+?)"', query).group(1), "shop/orders"
    alerts = {"PyramidSubscriptionLagging", "PyramidSubscriptionNoPushers"}

    def pyramid(*arguments):
        return output(programs / "pyramid", *arguments, cwd=run.directory, env={"PYRAMID_DATA_DIR": "data"})

    def expect(lag, firing):
        def is_reached():
            values = [series["value"][1] for series in prometheus.request("query", query=query)["result"]]
            active = prometheus.request("query", query=f'ALERTS{{alertstate="firing",subscription="{name}"}}')
            return values == [str(lag)] and {it["metric"]["alertname"] for it in active["result"]} == firing

        run.until(f"lag {lag} with the alerts {firing}", is_reached)
        print(f"KEDA sees a lag of {lag}; firing: {sorted(firing)}")

    issued = pyramid("certificate", "issue", "--ca-dir", "data", "--identity", "keda", "--out-dir", "keda")
    identity = re.search("spiffe://[^ ;,\n]+", issued)
    pyramid("stream", "create", stream, "--read", identity.group())
    pyramid("sub", "apply", name, "--stream", stream, "--attach", identity.group())
    expect(0, set())
    pyramid("stream", "append", stream, "tea")
    expect(1, alerts)
    run.start("pusher", programs / "pyramid-pusher", "--writer", dev["writer"], "--tls", "keda",
              "--subscriptions", name + "=" + run.line("application").strip().rsplit(":")[-1],
              "--local-listen", f"{LOOPBACK}:0", "--ops-listen", f"{LOOPBACK}:0", "--store-dir", "data/objects")
    expect(0, set())
    pusher = run.processes.pop()
    pusher.terminate()
    pusher.wait()
    pyramid("stream", "append", stream, "coffee")
    expect(1, alerts)
    pyramid("stream", "seal", stream, "--wait")
    pyramid("stream", "trim", stream, "2", "--yes")
    expect(1, alerts | {"PyramidUnreadRecordsExpiring"})


def problems(page):
    """Returns promtool's complaints about a metrics page. It reads the older format, where counters
    are described under their full names."""
    counters = "|".join(re.findall("^# TYPE (.+) counter$", page, re.MULTILINE))
    page = re.sub(f"^(# (?:HELP|TYPE) (?:{counters})) ", r"\1_total ", page, flags=re.MULTILINE)
    command = [TOOLS / "promtool", "check", "metrics"]
    return subprocess.run(command, input=page, capture_output=True, text=True).stderr.splitlines()


def check(run, programs):
    """Returns the number of problems."""
    dev = start_dev(run, programs)
    operator = start_operator(run, programs)
    pods = {"writer": (dev["ops"], False), "pusher": (dev["pusher_ops"], False), "operator": (operator, True)}
    prometheus = Prometheus(run, pods)
    run.until("metrics are collected", lambda: prometheus.finds("up == 1") == len(pods))

    queries = [*dashboard_queries(prometheus), *alert_queries(prometheus)]
    found = {}

    def all_found():
        found.update({query: prometheus.finds(query) for _, query in queries if not found.get(query)})
        return all(found.values())

    try:
        run.until("every query finds something", all_found)
    except Failed as failed:
        print(failed)
    for name, query in queries:
        print(f"{found[query]:3} series  {name}: {query}")
    scale_from_zero(run, programs, dev, prometheus)
    misnamed = [problem for address, _ in pods.values() for problem in problems(get(address, "/metrics"))]
    for problem in misnamed:
        print(problem)
    return sum(not count for count in found.values()) + len(misnamed)


def main():
    # Exit normally on SIGTERM, so that the child processes are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="pyramid-queries-") as directory:
        run = Run(directory)
        try:
            return check(run, Path(sys.argv[1]).resolve())
        except (Failed, subprocess.CalledProcessError) as error:
            for log in sorted(run.directory.glob("*.log")):
                print(f"--- {log.name}\n{log.read_text()[-2000:]}", file=sys.stderr)
            return str(error)
        finally:
            run.stop()


if __name__ == "__main__":
    sys.exit(main())
