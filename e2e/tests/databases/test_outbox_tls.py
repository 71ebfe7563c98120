"""Gives the same URL to libpq and to the pusher. The pusher is never weaker, and says why it refuses."""

import re
import shutil

import psycopg

from fixtures import HOST, PORTS, program, run
from outbox import CANNOT_SEND
from test_outbox_connection import CA_ADVICE, CONNECTED, ConnectionTest

PLAIN, TLS, REFUSED = range(3)
IS_CA = "basicConstraints = critical, CA:TRUE"
NAMED = f"subjectAltName = IP:{HOST}"
P256 = "ec -pkeyopt ec_paramgen_curve:P-256"
P521 = "ec -pkeyopt ec_paramgen_curve:P-521"


class ComparisonTest(ConnectionTest):
    poll_seconds = 0.05

    def setUp(self):
        super().setUp()
        self.ca = self.certificate(IS_CA)

    def certificate(self, *extensions, issuer=None, key=P256, days=2, subject=None, key_of=None):
        """Returns the path of a new certificate, whose key is next to it. Without extensions, it has version 1."""
        path = self.directory / f"{next(self.numbers)}.crt"
        key_file = path.with_suffix(".key")
        openssl = program("openssl")
        if key_of:
            shutil.copy(key_of.with_suffix(".key"), key_file)
        key_options = ["-key", key_file] if key_of else ["-nodes", "-newkey", *key.split(), "-keyout", key_file]
        request = run(openssl, "req", "-new", *key_options, "-subj", f"/CN={subject or path.stem}")
        signer = ["-CA", issuer, "-CAkey", issuer.with_suffix(".key")] if issuer else ["-signkey", key_file]
        command = ["x509", "-req"]
        if extensions:
            path.with_suffix(".ext").write_text("\n".join(extensions))
            command += ["-extfile", path.with_suffix(".ext")]
        elif "-x509v1" in self.run_command(openssl, "req", "-help").stderr:  # From OpenSSL 3.2 on, `x509` writes version 3.
            command = ["req", "-x509v1", "-config", "/dev/null", "-in", "/dev/stdin"]
        run(openssl, *command, *signer, "-set_serial", str(next(PORTS)), "-days", str(days), "-out", path, input=request)
        return path

    def join(self, *certificates):
        """Returns a file with all the certificates, and with the key of the first."""
        path = self.directory / f"{next(self.numbers)}.crt"
        path.write_text("".join(it.read_text() for it in certificates))
        shutil.copy(certificates[0].with_suffix(".key"), path.with_suffix(".key"))
        return path

    def with_libpq(self, url):
        connection = psycopg.pq.PGconn.connect(url.encode())
        outcome = REFUSED if connection.status != psycopg.pq.ConnStatus.OK else TLS if connection.ssl_in_use else PLAIN
        connection.finish()
        return outcome

    def compare(self, query, libpq, pusher, hosts=None):
        """`pusher` is PLAIN, TLS or a part of its error. `libpq` is None if that depends on how libpq was built."""
        with self.subTest(query=query, pusher=pusher):
            self.until("the earlier pusher has gone", lambda: not self.backends())
            url = self.uri(f"?{query}", hosts=hosts).strip()
            if libpq is not None:
                self.assertEqual(self.with_libpq(url), libpq)
                self.assertGreaterEqual(pusher if pusher in [PLAIN, TLS] else REFUSED, libpq)
            started = self.start_pusher(url=url)
            try:
                [event, *_] = self.until("the pusher has tried", lambda: started.events(CONNECTED) + started.events(CANNOT_SEND))
                if pusher in [PLAIN, TLS]:
                    self.assertEqual(event["message"], CONNECTED, event)
                    self.assertEqual(set(self.backends().values()), {pusher == TLS})
                else:
                    self.assertRegex(event.get("error", "it has connected"), re.escape(pusher))
                    self.assertEqual(CA_ADVICE in event["error"], pusher in [CA_ADVICE, "does not exist"], event)
            finally:
                started.kill()

    def verify(self, ca, libpq, pusher):
        self.compare(f"sslmode=verify-full&sslrootcert={ca}", libpq, pusher)

    def set_on_server(self, name, value):
        self.server.admin.query(f"ALTER SYSTEM SET {name} = '{value}'")
        self.reload()


class Certificates(ComparisonTest):
    def test_dates_of_each_ca_count(self):
        expired = self.certificate(IS_CA, days=-1, subject="root")
        self.serve(self.certificate(NAMED, issuer=expired))
        self.verify(expired, REFUSED, 'the CA "CN=root" has expired')
        self.compare(f"sslmode=require&sslrootcert={expired}", REFUSED, "has expired")
        renewed = self.certificate(IS_CA, subject="root", key_of=expired)
        self.verify(self.join(expired, renewed), TLS, TLS)

        intermediate = self.certificate(IS_CA, issuer=expired)
        self.serve(self.certificate(NAMED, issuer=intermediate))
        self.verify(self.join(intermediate, expired), REFUSED, 'the CA "CN=root" has expired')
        self.verify(self.join(intermediate, renewed), TLS, TLS)

        self.serve(self.certificate(NAMED, issuer=self.ca, days=-1))
        self.verify(self.ca, REFUSED, "Expired")
        own_ca = self.certificate(IS_CA, NAMED, days=-1)
        self.serve(own_ca)
        self.verify(own_ca, REFUSED, "Expired")

    def test_limits_of_each_ca_count(self):
        for extensions, error in [
            (["basicConstraints = CA:FALSE"], "do not allow it to sign"),
            ([IS_CA, "keyUsage = digitalSignature"], "do not allow it to sign"),
            ([IS_CA, "extendedKeyUsage = clientAuth"], "does not allow TLS servers"),
        ]:
            ca = self.certificate(*extensions)
            self.serve(self.certificate(NAMED, issuer=ca))
            self.verify(ca, REFUSED, error)

        for root_extension, extensions, libpq, pusher in [
            (f"{IS_CA}, pathlen:1", [IS_CA], TLS, TLS),
            (f"{IS_CA}, pathlen:0", [IS_CA], REFUSED, "do not allow it to sign"),
            (IS_CA, [IS_CA, "keyUsage = digitalSignature"], REFUSED, "do not allow it to sign"),
        ]:
            root = self.certificate(root_extension)
            intermediate = self.certificate(*extensions, issuer=root)
            self.serve(self.join(self.certificate(NAMED, issuer=intermediate), intermediate, root))
            self.verify(root, libpq, pusher)

    def test_only_a_secret_may_lack_the_root(self):
        intermediate = self.certificate(IS_CA, issuer=self.ca)
        self.serve(self.certificate(NAMED, issuer=intermediate))
        self.verify(intermediate, REFUSED, "lacks the root CA")
        self.assert_connects(self.uri(), intermediate, has_tls=True)

    def test_certificate_of_the_server_is_checked(self):
        self.serve(self.certificate(NAMED, "keyUsage = cRLSign", issuer=self.ca))
        self.verify(self.ca, REFUSED, "does not allow TLS servers")
        for extensions, libpq, pusher in [
            ([IS_CA], TLS, TLS),
            (["basicConstraints = CA:FALSE"], TLS, TLS),
            ([IS_CA, "extendedKeyUsage = clientAuth"], REFUSED, "does not allow TLS servers"),
        ]:
            own_ca = self.certificate(NAMED, *extensions)
            self.serve(own_ca)
            self.verify(own_ca, libpq, pusher)
        self.verify(self.ca, REFUSED, CA_ADVICE)
        self.serve(self.certificate("basicConstraints = CA:FALSE", issuer=self.ca, subject=HOST))
        self.verify(self.ca, TLS, "the common name does not count")

    def test_unsupported_certificate_never_means_plain_text(self):
        weak_ca = self.certificate(IS_CA, key="rsa:1024")
        p521_ca = self.certificate(IS_CA, key=P521)
        for certificate, ca, libpq, error in [
            (self.certificate(issuer=self.ca), self.ca, TLS, "X.509 version 1"),
            (self.certificate(NAMED, issuer=self.ca, key=P521), self.ca, TLS, "P-521"),
            (self.certificate(NAMED, issuer=p521_ca), p521_ca, TLS, "P-521"),
            (self.certificate(NAMED, IS_CA, issuer=self.ca), self.ca, TLS, "is marked as a CA"),
            (self.certificate(NAMED, issuer=weak_ca), weak_ca, None, "RSA key of an unsupported size"),
        ]:
            self.serve(certificate)
            self.compare(f"sslmode=prefer&sslrootcert={ca}", libpq, error)

    def test_version_1_needs_no_particular_version_of_tls(self):
        for key in [P256, "rsa:2048"]:
            self.serve(self.certificate(issuer=self.ca, key=key))
            for version in ["TLSv1.2", "TLSv1.3"]:
                self.compare(f"sslmode=require&channel_binding=require&ssl_max_protocol_version={version}", TLS, TLS)


class Parameters(ComparisonTest):
    def setUp(self):
        super().setUp()
        self.serve(self.certificate(NAMED, issuer=self.ca))

    def test_parameters_are_applied_or_refused(self):
        full = f"sslmode=verify-full&sslrootcert={self.ca}"
        for query, libpq, pusher in [
            (f"{full}&ssl_min_protocol_version=TLSv1.2&sslsni=1&sslcert=&sslkey=&sslcrl=&sslcompression=0", TLS, TLS),
            (f"{full}&ssl_min_protocol_version=TLSv1.3&sslsni=0", TLS, TLS),
            (f"{full}&sslcrl=none.crl", TLS, '"sslcrl" is unsupported'),
            (f"{full}&hostaddr={HOST}", TLS, '"hostaddr" is unsupported'),
            (f"sslrootcert={self.ca}&sslrootcert=system", REFUSED, CA_ADVICE),
            ("sslmode=disable&sslrootcert=missing.crt", PLAIN, PLAIN),
            ("sslmode=require&sslrootcert=missing.crt", TLS, "does not exist"),
            ("sslmode=prefer&sslnegotiation=direct", REFUSED, "needs sslmode=require"),
            (f"sslmode=prefer&sslrootcert={self.certificate(IS_CA)}", PLAIN, PLAIN),
        ]:
            self.compare(query, libpq, pusher)
        self.set_on_server("ssl_max_protocol_version", "TLSv1.2")
        self.compare(f"{full}&ssl_min_protocol_version=TLSv1.3", REFUSED, "check their ssl_min_protocol_version")

    def test_each_address_of_a_host_gives_its_error(self):
        hosts = self.directory / "hosts"
        hosts.write_text(f"{HOST} db\n10.89.0.254 db\n")
        run(program("ip"), "address", "add", "10.89.0.254", "dev", "lo")
        run("mount", "--bind", hosts, "/etc/hosts")  # The test has a mount namespace of its own.
        for error in ["not valid for name", "Connection refused"]:
            self.compare(f"sslmode=verify-full&sslrootcert={self.ca}", REFUSED, error, hosts=f"db:{self.server.port}")
