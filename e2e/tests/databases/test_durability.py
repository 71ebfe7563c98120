"""A row is sent only when it is durable, whatever `synchronous_commit` its role or database has."""

from fixtures import StreamingStandby
from outbox import OutboxTest

WAITS_FOR_STANDBY = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


class Crashes(OutboxTest):
    # Nothing but a synchronous commit writes the WAL for 10 s.
    server_settings = {"wal_writer_delay": "10s", "bgwriter_lru_maxpages": 0, "autovacuum": "off"}

    def test_sent_rows_survive_a_crash(self):
        self.db.query("ALTER ROLE app SET synchronous_commit = off")
        self.server.admin.query("CHECKPOINT")
        self.start_pusher()
        values = [str(it) for it in range(5)]
        for count, value in enumerate(values, start=1):
            self.publish(value)
            self.wait_for_records(count)
        self.server.crash()
        self.server.start(self.server.data)
        self.assertEqual(self.db.value("SELECT count(*) FROM pyramid_outbox"), len(values))
        self.publish("after")
        self.wait_sent()
        self.assert_stream(*values, "after")
        self.assertEqual(self.lost_marks(), [])


class Standbys(OutboxTest):
    def test_row_waits_for_the_synchronous_standby(self):
        standby = StreamingStandby(self.server)
        self.server.admin.run_script("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()")
        self.send("first")
        sent = ["first"]
        for setting in ["off", "local"]:
            self.db.query(f"ALTER DATABASE shop SET synchronous_commit = {setting}")
            pusher = self.start_pusher()
            pusher.wait_idle()
            standby.crash()
            self.publish(setting)
            self.until("the pusher waits for the standby", lambda: self.db.query(WAITS_FOR_STANDBY))
            self.assert_stream(*sent)
            standby.start(standby.data)
            sent.append(setting)
            self.wait_for_records(len(sent))
            pusher.kill()
        self.assert_stream(*sent)

    def test_stronger_setting_stays(self):
        for setting, expected in [("remote_write", "on"), ("remote_apply", "remote_apply")]:
            with self.db.connect(autocommit=False) as connection:
                connection.execute(f"SET synchronous_commit = {setting}; SELECT {self.next_batch('')}")
                self.assertEqual(connection.execute("SHOW synchronous_commit").fetchone(), (expected,))
