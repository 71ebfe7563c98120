"""Attacks the proxy of docs/examples/outside-producers, in front of a real pusher and Writer.

The proxy runs with the command, user and files of its Pod. This requires root.
"""

import contextlib
import hashlib
import http.client
import json
import re
import shutil
import signal
import socket
import threading

import httpx
import yaml

import harness

EXAMPLE = harness.ROOT / "docs/examples/outside-producers"
OBJECTS = {it["kind"]: it for it in yaml.safe_load_all((EXAMPLE / "proxy.yaml").read_text())}
POD = OBJECTS["Deployment"]["spec"]["template"]
[CONTAINER] = POD["spec"]["containers"]
[PORT] = CONTAINER["ports"]
PROXY = ("127.0.0.1", PORT["containerPort"])
PUSHER = ("127.0.0.1", 7420)

TOKEN = "Correct-Token.0123456789abcdefgh"
AUTHORIZATION = f"Authorization: Bearer {TOKEN}"
RECORDS = "/v1/streams/orders/records"
PRODUCERS = "/v1/streams/orders/producers"
BODY_BYTES_MAX = 4 << 20


def sha256(token):
    return hashlib.sha256(token.encode()).hexdigest()


def request(target=RECORDS, *headers, method="POST", authorization=(AUTHORIZATION,), body="tea", framing=None):
    """Returns the bytes of a request. An HTTP client would correct most of the attacks."""
    framing = [f"Content-Length: {len(body)}"] if framing is None else framing
    lines = [f"{method} {target} HTTP/1.1", "Host: orders.example.com", "Pyramid-Version: 1"]
    return "\r\n".join([*lines, *authorization, *headers, *framing, "", body]).encode()


def chunked(body):
    return f"{len(body):x}\r\n{body}\r\n0\r\n\r\n"


class Tap:
    """Listens on the pusher's usual port, and records each connection that it relays to the pusher."""

    def __init__(self):
        self.connections = []
        self.drops_responses = False
        self.listener = socket.create_server(("127.0.0.1", 7410))
        threading.Thread(target=self.accept, daemon=True).start()

    def close(self):
        with contextlib.suppress(OSError), self.listener:
            self.listener.shutdown(socket.SHUT_RDWR)

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                proxy, _ = self.listener.accept()
                self.connections.append(received := bytearray())
                threading.Thread(target=self.relay, args=(proxy, received), daemon=True).start()

    def relay(self, proxy, received):
        def forward():
            with contextlib.suppress(OSError):
                while data := proxy.recv(1 << 16):
                    received.extend(data)
                    pusher.sendall(data)
            with contextlib.suppress(OSError):
                pusher.shutdown(socket.SHUT_RDWR)

        with proxy, socket.create_connection(PUSHER) as pusher, contextlib.suppress(OSError):
            threading.Thread(target=forward, daemon=True).start()
            while (data := pusher.recv(1 << 16)) and not self.drops_responses:
                proxy.sendall(data)
            proxy.shutdown(socket.SHUT_RDWR)

    def request_lines(self):
        return [line.decode() for it in self.connections for line in re.findall(rb"\S+ \S+(?= HTTP/1\.1\r\n)", it)]


class Proxy(harness.TestCase):
    def setUp(self):
        super().setUp()
        self.assertTrue(shutil.which("haproxy"), "HAProxy is missing; on Debian: apt-get install haproxy")
        self.start_dev("--local-listen=%s:%d" % PUSHER)
        for stream in ["orders", "payroll"]:
            self.pyramid("stream", "create", stream)
        self.tap = self.enterContext(contextlib.closing(Tap()))

    def start_container(self, secret):
        """Starts the proxy in a mount namespace whose /etc holds only the volumes of the Pod."""
        etc = self.directory / "etc"
        shutil.rmtree(etc, ignore_errors=True)
        volumes = {it["name"]: it for it in POD["spec"]["volumes"]}
        for mount in CONTAINER["volumeMounts"]:
            directory = self.directory / mount["mountPath"].lstrip("/")
            directory.mkdir(parents=True)
            for name, text in (secret if "secret" in volumes[mount["name"]] else OBJECTS["ConfigMap"]["data"]).items():
                (directory / name).write_text(text)
        user = POD["spec"]["securityContext"]["runAsUser"]
        return self.start(
            "unshare", "--mount", "sh", "-c", 'chmod -R a+rX "$0" && mount --bind "$0" /etc && cd / && exec "$@"', etc,
            "setpriv", f"--reuid={user}", "--no-new-privs", *CONTAINER["command"])

    def start_proxy(self, hashes=sha256(TOKEN)):
        def is_listening():
            self.assertIsNone(self.proxy.poll(), self.logged())
            with socket.socket() as probe:
                return probe.connect_ex(PROXY) == 0

        self.proxy = self.start_container({"sha256": hashes})
        self.until("the proxy listens", is_listening)

    def stop_proxy(self):
        self.proxy.send_signal(signal.SIGUSR1)
        self.assertEqual(self.proxy.wait(harness.DEADLINE_SECONDS), 0)

    def connect(self):
        return socket.create_connection(PROXY, harness.DEADLINE_SECONDS)

    def receive(self, connection):
        with http.client.HTTPResponse(connection) as response:
            response.begin()
            return httpx.Response(response.status, headers=response.getheaders(), content=response.read())

    def send(self, data):
        with self.connect() as connection:
            connection.sendall(data)
            return self.receive(connection)

    def send_and_drain(self, data):
        """Sends what may be several requests, and waits until the proxy closes the connection."""
        with self.connect() as connection, contextlib.suppress(ConnectionError):
            connection.sendall(data)
            while connection.recv(1 << 16):
                pass

    def values(self, stream="orders"):
        return [record["value"] for record in self.records(stream)]

    def assert_problem(self, response, status, reason, effect="NO_EFFECT", retry=False):
        problem = response.json()
        self.assertEqual(
            (response.status_code, response.headers["content-type"], "retry-after" in response.headers),
            (status, "application/problem+json", retry))
        self.assertEqual([problem[it] for it in ["status", "reason", "effect", "retry"]], [status, reason, effect, retry])

    def assert_nothing_was_forwarded(self):
        """Also sends a valid append, which shows that the tap would have noticed."""
        self.assertEqual(self.send(request()).status_code, 200)
        self.assertEqual(self.tap.request_lines(), [f"POST {RECORDS}"])
        self.assertEqual((len(self.tap.connections), self.values(), self.values("payroll")), (1, ["tea"], []))

    def test_objects_refer_to_each_other(self):
        service, ingress = OBJECTS["Service"], OBJECTS["Ingress"]["spec"]
        [port], [rule], [tls] = service["spec"]["ports"], ingress["rules"], ingress["tls"]
        [path] = rule["http"]["paths"]
        self.assertEqual((service["spec"]["selector"], port["targetPort"]), (POD["metadata"]["labels"], PORT["name"]))
        self.assertEqual(path["backend"]["service"], {"name": service["metadata"]["name"], "port": {"name": port["name"]}})
        self.assertEqual(tls["hosts"], [rule["host"]])
        self.assertTrue(RECORDS.startswith(path["path"]) and PRODUCERS.startswith(path["path"]))
        self.assertEqual(POD["metadata"]["annotations"], {"pyramid.dev/append": "orders"})
        self.assertEqual(POD["spec"]["volumes"][0]["configMap"]["name"], OBJECTS["ConfigMap"]["metadata"]["name"])

    def test_commands_of_the_readme_append(self):
        script = (EXAMPLE / "README.md").read_text().split("```sh\n")[1].split("```")[0]
        prepare, append = script.split("\n\n")
        secret = POD["spec"]["volumes"][1]["secret"]["secretName"]
        self.assertIn(f"secret generic {secret} --from-file=sha256 ", prepare)
        # The second run adds a token.
        tokens = [self.run_command("bash", "-ec", f'kubectl() {{ :; }}\n{prepare}\nprintf %s "$token"').stdout for _ in range(2)]
        self.start_proxy((self.directory / "sha256").read_text())
        for token, address in zip(tokens, ["127.0.0.1", "[::1]"]):
            command = append.replace("https://orders.example.com", f"http://{address}:{PROXY[1]}")
            result = self.run_command("bash", "-ec", f"token={token}\n{command}")
            self.assertEqual(result.returncode, 0, result)
        self.assertEqual(self.values(), ['{"item":"tea"}'] * 2)

    def test_appends_keep_their_headers_and_guarantees(self):
        self.start_proxy()
        producer = self.send(request(f"{PRODUCERS}/till-1", body="")).json()["producer"]
        once = request(RECORDS, f"Pyramid-Producer: {producer}", "Pyramid-Sequence: 0", "Pyramid-Header-Source: shop")
        self.assertEqual([self.send(once).json()["duplicate"] for _ in range(2)], [False, True])
        for query in [f"resume={producer}", f"resume={producer.replace(':', '%3A')}", "allow_restart=true"]:
            self.assertEqual(self.send(request(f"{PRODUCERS}/till-1?{query}", body="")).json()["next_sequence"], 1)
        self.assert_problem(self.send(request(f"{PRODUCERS}/till-1?resume=7:1", body="")), 404, "UNKNOWN_PRODUCER")
        self.assert_problem(self.send(request(RECORDS, "If-Match: 1:0:0")), 412, "STREAM_RECREATED")
        self.assert_problem(self.send(request(RECORDS, "Idempotency-Key: 1")), 400, "INVALID")
        self.assertEqual([it["headers"] for it in self.records("orders")], [[{"name": "source", "value": "shop"}]])

    def test_only_a_known_token_is_accepted(self):
        short = TOKEN[:31]
        self.start_proxy("\n".join(map(sha256, ["", short, TOKEN])))
        wrong = ["", " ", short, TOKEN + "x", TOKEN[1:] + "x", TOKEN.lower(), sha256(TOKEN), f"{TOKEN} x", f"x,{TOKEN}", f"{TOKEN},x"]
        for authorization in [
            [],
            *([f"Authorization: Bearer {token}"] for token in wrong),
            *([f"Authorization: {value}"] for value in ["", TOKEN, f"Basic {TOKEN}", f"x, Bearer {TOKEN}"]),
            *([f"{name}: Bearer {TOKEN}"] for name in ["Proxy-Authorization", "X-Authorization", "Cookie"]),
            [AUTHORIZATION, "Authorization: Bearer " + "x" * 32],
            ["Authorization: Bearer " + "x" * 32, AUTHORIZATION],
            ["Authorization: Bearer " + "x" * 32, f"Authorization: Bearer {short}"],
        ]:
            with self.subTest(authorization):
                response = self.send(request(authorization=authorization))
                self.assert_problem(response, 401, "DENIED")
                self.assertEqual(response.headers["www-authenticate"], "Bearer")
        self.assert_nothing_was_forwarded()

    def test_secret_without_the_hash_admits_no_request(self):
        self.assertEqual(self.start_container({}).wait(harness.DEADLINE_SECONDS), 1)
        for hashes in ["", "\n", " \n\n", sha256(""), ".*", TOKEN, f"# {sha256(TOKEN)}"]:
            self.start_proxy(hashes)
            for authorization in [[], ["Authorization:"], ["Authorization: Bearer "], [AUTHORIZATION]]:
                self.assert_problem(self.send(request(authorization=authorization)), 401, "DENIED")
            self.stop_proxy()
        self.start_proxy()
        self.assert_nothing_was_forwarded()

    def test_other_methods_and_paths_are_refused(self):
        self.start_proxy()
        for method in ["GET", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "post", "POSTS"]:
            for target in [RECORDS, f"{PRODUCERS}/till"]:
                with self.subTest(method=method, target=target):
                    self.assert_problem(self.send(request(target, method=method)), 403, "DENIED")
        for target in [
            "/", "/metrics", "/healthz", "/readyz", "/v1/streams/orders", "/v1/streams/orders/applied", "/v1/streams/orders/push",
            "/pyramid.v1.Local/Read", "/pyramid.v1.Local/Append", "/pyramid.v1.Admin/PutStreams", "/grpc.health.v1.Health/Check",
            "/v1/streams/payroll/records", "/v1/streams/orders2/records", "/v1/streams/payroll/producers/till",
            "/v1/streams/other%2Forders/records", "/v1/streams/orders%2F..%2Fpayroll/records", "/v1/streams/%6Frders/records",
            "/v1/streams/orders/../payroll/records", "/v1/streams/payroll/../orders/records", "/v1/streams/orders%2Frecords",
            f"/{RECORDS}", f"/x{RECORDS}", f"/x{PRODUCERS}/till", f"/metrics?{RECORDS}", RECORDS.upper(),
            *(RECORDS + it for it in ["/", "x", ";x", "%00", "?follow=true", "/../../payroll/records"]),
            *(f"{PRODUCERS}/{it}" for it in ["", ".", "..", "%2e%2e", "a%2Fb", "a\\..", "a/../../applied"]),
            *(f"{PRODUCERS}/a?{it}" for it in ["", "x=1", "resume=1", "resume=1:1&x", "allow_restart=true&x", "x&allow_restart=true"]),
            "http://orders.example.com/metrics",
        ]:
            for method in ["GET", "POST"]:
                with self.subTest(method=method, target=target):
                    self.assert_problem(self.send(request(target, method=method)), 403, "DENIED")
        self.send_and_drain(request(method="HEAD", body=""))
        self.assert_nothing_was_forwarded()

    def test_no_request_can_be_smuggled(self):
        self.start_proxy()
        hidden = ("POST /v1/streams/payroll/records HTTP/1.1\r\nHost: localhost\r\nPyramid-Version: 1\r\n"
                  "Connection: close\r\nContent-Length: 1\r\n\r\nx")
        after_chunk = chunked("tea") + hidden
        for attack in [
            request() + hidden.encode(),
            request() + request(authorization=[], body="payroll"),
            request(body=after_chunk, framing=[f"Content-Length: {len(after_chunk)}", "Transfer-Encoding: chunked"]),
            request(body=hidden, framing=["Content-Length: 0", f"Content-Length: {len(hidden)}"]),
            request(body=hidden, framing=["Content-Length:", f"Content-Length: {len(hidden)}"]),
            request(body=hidden, framing=[f"Content-Length: {1 << 64}"]),
            *(request(body=after_chunk, framing=[f"Content-Length: {len(after_chunk)}", encoding]) for encoding in [
                "Transfer-Encoding : chunked", "Transfer-Encoding: xchunked", "Transfer-Encoding: chunked, identity",
                "Transfer-Encoding:\r\n chunked", "X: y\nTransfer-Encoding: chunked", "X: y\rTransfer-Encoding: chunked"]),
            request(RECORDS, "Connection: Upgrade", "Upgrade: websocket") + hidden.encode(),
            request(RECORDS, "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings:") + hidden.encode(),
            request("127.0.0.1:7410", method="CONNECT", body="") + hidden.encode(),
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + hidden.encode(),
        ]:
            with self.subTest(attack):
                self.send_and_drain(attack)
                self.assertEqual(set(self.tap.request_lines()), {f"POST {RECORDS}"})
        self.assertNotIn("payroll", self.values())
        overrides = ["X-HTTP-Method-Override: GET", "X-Original-URL: /v1/streams/payroll/records"]
        self.assertIn("first_offset", self.send(request(RECORDS, *overrides)).json())
        # The pusher must see the same end of the body as the proxy, whatever `Connection` removes.
        self.send(request(RECORDS, "Connection: Content-Length", body=hidden))
        self.assertEqual((self.values()[-1], self.values("payroll")), (hidden, []))

    def test_sizes_are_limited(self):
        self.start_proxy()
        for size in [BODY_BYTES_MAX + 1, 1 << 32, 1 << 62]:
            announced = {"body": "", "framing": [f"Content-Length: {size}"]}
            self.assert_problem(self.send(request(**announced)), 413, "INVALID")
            self.assert_problem(self.send(request(authorization=[], **announced)), 401, "DENIED")
        self.send_and_drain(request(RECORDS, "X: " + "x" * 100_000))
        self.assert_nothing_was_forwarded()

        self.assertEqual(self.send(request(RECORDS, "X: " + "x" * 16_000)).status_code, 200)
        as_lines, as_chunks = "Content-Type: application/jsonl", ["Transfer-Encoding: chunked"]
        largest = "1".ljust(BODY_BYTES_MAX, "\n")
        self.assertEqual(self.send(request(RECORDS, as_lines, body=largest)).status_code, 200)
        self.assertEqual(self.send(request(RECORDS, as_lines, body=chunked(largest), framing=as_chunks)).status_code, 200)
        self.send_and_drain(request(RECORDS, as_lines, body=chunked(largest + "\n"), framing=as_chunks))
        with self.connect() as connection, contextlib.suppress(ConnectionError):
            connection.sendall(request(RECORDS, as_lines, body="40000000\r\n", framing=as_chunks))
            for _ in range(64):
                connection.sendall(largest.encode())
        # The buffers of the sockets take more than the pusher reads.
        self.assertLess(len(self.tap.connections[-1]), 32 * BODY_BYTES_MAX)
        self.assertEqual(self.values(), ["tea", "tea", "1", "1"])

    def test_token_is_neither_forwarded_nor_logged(self):
        self.start_proxy()
        attempts = [
            (request(), 200),
            (request(authorization=[f"authorization: bearer {TOKEN}"]), 200),
            (request(authorization=[AUTHORIZATION] * 2), 401),
            (request(f"{RECORDS}?access_token={TOKEN}", authorization=[]), 401),
            (request(f"{RECORDS}?access_token={TOKEN}"), 403),
            (request(f"/{TOKEN}", f"Referer: {TOKEN}", f"User-Agent: {TOKEN}", method=TOKEN), 403),
            (request(authorization=[f"Authorization Bearer {TOKEN}"]), 400),
        ]
        for data, status in attempts:
            response = self.send(data)
            self.assertEqual(response.status_code, status, data)
            self.assertNotIn(TOKEN, response.text)
        self.stop_proxy()
        self.assertCountEqual(re.findall(r"client=\S+ status=(\d+)", self.logged()), [str(it) for _, it in attempts])
        self.assertEqual(len(self.tap.connections), 2)
        for text in [self.logged(), json.dumps(self.records("orders")), *map(bytearray.decode, self.tap.connections)]:
            self.assertNotIn(TOKEN, text)

    def test_append_with_a_lost_response_is_not_resent(self):
        self.start_proxy()
        headers = {"Authorization": f"Bearer {TOKEN}", "Pyramid-Version": "1"}
        with httpx.Client(headers=headers, timeout=harness.DEADLINE_SECONDS) as client:
            # The client reuses its connection if it can, and a proxy treats that case differently.
            url = "http://%s:%d" % PROXY + RECORDS
            client.post(url, content="first").raise_for_status()
            self.tap.drops_responses = True
            self.assert_problem(client.post(url, content="second"), 500, "UNAVAILABLE", effect="UNKNOWN")
        # HAProxy could resend only a request that arrives in one piece, as this one does.
        self.assert_problem(self.send(request(body="third")), 500, "UNAVAILABLE", effect="UNKNOWN")
        self.assertEqual(self.values(), ["first", "second", "third"])

    def test_unreachable_pusher_invites_a_retry(self):
        self.start_proxy()
        self.tap.close()
        self.assert_problem(self.send(request()), 503, "UNAVAILABLE", retry=True)

    def test_stopping_proxy_finishes_its_appends(self):
        self.start_proxy()
        with self.connect() as connection:
            connection.sendall(request()[:-1])
            self.until("the append is forwarded", self.tap.request_lines)
            self.proxy.send_signal(signal.SIGUSR1)
            self.until("the proxy stops listening", lambda: "Proxy producers stopped" in self.logged())
            connection.sendall(request()[-1:])
            self.assertEqual(self.receive(connection).status_code, 200)
        self.assertEqual(self.proxy.wait(harness.DEADLINE_SECONDS), 0)
