"""The bytes and the order of records do not depend on a connection's settings, a driver's mode or a sequence's cache."""

import psycopg

from outbox import DatabaseTest

DISPLAYS = [
    "SET TimeZone = 'UTC'",
    """SET TimeZone = 'Asia/Kathmandu'; SET DateStyle = 'German, DMY'; SET IntervalStyle = iso_8601; SET extra_float_digits = -5;
    SET bytea_output = escape; SET quote_all_identifiers = on; SET client_encoding = LATIN1; SET search_path = public, pg_catalog""",
]
SETTINGS = "SELECT name, setting FROM pg_settings WHERE name !~ '^plpgsql'"
KEYS = {
    "timestamptz '2027-01-05 12:00Z'": b"2027-01-05 12:00:00+00",
    "timestamp '2027-01-05 12:00'": b"2027-01-05 12:00:00",
    "date '2027-01-05'": b"2027-01-05",
    "interval '1 day 2 hours'": b"1 day 02:00:00",
    "0.1::float8 + 0.2": b"0.30000000000000004",
    "'ab'::bytea": b"ab",
    "'ab'::digest": b"\\x6162",
    "ARRAY[date '2027-01-05']": b"{2027-01-05}",
    "ROW(17, timestamptz '2027-01-05 12:00Z')": b'(17,"2027-01-05 12:00:00+00")',
    "'pyramid_outbox'::regclass": b"public.pyramid_outbox",
    "1.50": b"1.50",
    "17::bigint": b"17",
    "'Zürich'::varchar": "Zürich".encode(),
    "NULL::date": b"",
}


class Spelling(DatabaseTest):
    def stored(self, connection, arguments):
        [mark] = connection.execute(f"SELECT pyramid_publish('orders', {arguments})").fetchone()
        return self.db.query("SELECT key, value FROM pyramid_outbox WHERE mark = %s", [mark])[0]

    def test_key_has_one_spelling(self):
        self.db.query("CREATE DOMAIN digest AS bytea")
        for settings in DISPLAYS:
            with self.db.connect() as connection:
                connection.execute(settings)
                before = connection.execute(SETTINGS).fetchall()
                self.assertEqual({key: self.stored(connection, f"{key}, 'tea'")[0] for key in KEYS}, KEYS)
                self.assertEqual(connection.execute(SETTINGS).fetchall(), before)

    def test_text_is_utf8_in_every_encoding_of_the_database(self):
        for encoding, text in [("EUC_JP", "日本"), ("LATIN1", "été"), ("SQL_ASCII", "été")]:
            name = encoding.lower()
            self.server.admin.query(f"CREATE DATABASE {name} OWNER app ENCODING {encoding} LOCALE 'C' TEMPLATE template0")
            with psycopg.connect(self.db.url, dbname=name, client_encoding="UTF8") as connection:
                connection.execute(self.pyramid("sql", "postgresql"))
                connection.execute("SELECT pyramid_publish('orders', %s::text, %s::text, jsonb_build_object(%s::text, 'b'))", [text] * 3)
                self.assertEqual(connection.execute("SELECT key, value FROM pyramid_outbox").fetchall(), [(text.encode(), text.encode())])
        with psycopg.connect(self.db.url, dbname="sql_ascii") as connection, self.assertRaises(psycopg.errors.CharacterNotInRepertoire):
            connection.execute("SELECT pyramid_publish('orders', '', 'tea', jsonb_build_object('name', chr(233)))")

    def test_bytes_never_become_hexadecimal_text(self):
        with self.db.connect() as connection:
            for arguments in [r"value => '\x7b7d'", r"value => '\x'", r"'\x4A', 'tea'", r"'\x41'::varchar, 'tea'::bytea", r"'\x41'::name, '1'::json"]:
                self.assertRaisesRegex(psycopg.errors.InvalidParameterValue, "::bytea", self.stored, connection, arguments)
            for arguments, expected in [
                (r"'\x41'::bytea, '\x7b7d'::bytea", (b"A", b"{}")),
                (r"convert_to('\x41', 'UTF8'), convert_to('\x', 'UTF8')", (rb"\x41", rb"\x")),
                (r"'\x4', '\xyz'", (rb"\x4", rb"\xyz")),
                (r"'\', 'C:\x41'", (b"\\", rb"C:\x41")),
            ]:
                self.assertEqual(self.stored(connection, arguments), expected)

    def test_call_without_a_value_says_so(self):
        for argument in ["'tea'", "'tea'::varchar", "'{}'::json", "'{}'::jsonb", "'tea'::bytea", "gen_random_uuid()", "17", "17::bigint", "1.5",
                         "current_date", "true", "key => 17"]:
            with self.subTest(argument), self.assertRaisesRegex(psycopg.errors.InvalidParameterValue, "the value is missing"):
                self.db.query(f"SELECT pyramid_publish('orders', {argument})")

    def test_cache_of_the_sequence_keeps_the_order(self):
        connections = [self.enterContext(self.db.connect()) for _ in range(3)]
        for number in range(12):
            if number == 3:
                self.db.query("ALTER SEQUENCE pyramid_outbox_id_seq CACHE 50")
            self.stored(connections[number % 3], f"value => '{number}'")
        queued = self.db.query("SELECT value FROM pyramid_outbox JOIN pyramid_outbox_queue AS queue USING (mark) ORDER BY queue.id")
        self.assertEqual([int(value) for (value,) in queued], list(range(12)))
        self.db.query("ALTER TABLE pyramid_outbox DISABLE TRIGGER USER")
        self.assertRaisesRegex(psycopg.DatabaseError, "CACHE 1", self.publish, "tea")

    def test_transaction_keeps_its_lastval_and_sees_its_rows(self):
        self.db.query("CREATE TABLE orders (id serial)")
        self.db.run_script("ALTER TABLE pyramid_outbox ENABLE TRIGGER USER; BEGIN; ALTER TABLE pyramid_outbox DISABLE TRIGGER USER; ROLLBACK")
        with self.db.connect(autocommit=False) as connection:
            for number in [1, 2]:
                connection.execute("INSERT INTO orders DEFAULT VALUES; SELECT pyramid_publish('orders', value => 'tea')")
                self.assertEqual(connection.execute("SELECT lastval(), count(*) FROM pyramid_outbox_unarchived").fetchone(), (number, number))
                connection.commit()
