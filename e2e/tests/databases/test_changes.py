"""Follows the procedure for a change by hand, and asks `applied` about what a database or a Writer has lost."""

import json
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor

from fixtures import CHANGE_GUIDE, MySQL, PostgreSQL, SQLiteDatabase, TestCase, code_blocks, positions_of
from harness import RECIPES, ROOT

GUIDE = (ROOT / "docs/guides/change-a-database.md").read_text()
SUBSCRIBE = "--subscribe=billing:orders=http://127.0.0.1:8081/"


class Changes(TestCase):
    def start_projection(self, server, recipe):
        self.db = server.create_database()
        self.db.migrate()
        self.recipe = recipe
        self.dev_process = self.start_dev(SUBSCRIBE, "--archive-interval=10m")
        self.start_handler()

    def start_handler(self):
        self.handler = self.start(sys.executable, RECIPES / self.recipe, env=self.db.environment())

    def order(self, cents):
        """Appends an order, and returns its position once it is applied."""
        appended = self.api.post("/streams/orders/records", content=json.dumps({"customer": "ann", "cents": cents}))
        self.wait_applied("orders")
        return appended.json()["next"]

    def applied(self, position):
        return self.api.get("/streams/orders/applied", params={"position": position, "timeout_ms": 1000})

    def check_restore(self, product, waiting_for_a_lock):
        self.order(1)
        backup = self.db.dump()
        lost = self.order(10)
        self.pyramid("sub", "pause", "billing")
        self.handler.kill()
        self.handler.wait()
        # This is the transaction of a push whose commit is still on its way.
        with ThreadPoolExecutor() as pool, self.db.connect(autocommit=False) as late:
            late.cursor().execute("UPDATE pyramid_positions SET position = position")
            waited = pool.submit(self.db.run_script, re.search(f"- {product}: `(.+)`", GUIDE)[1])
            self.until("the procedure waits for the transaction", lambda: self.db.query(waiting_for_a_lock))
            late.commit()
            waited.result()
        self.db.run_script(backup)
        self.start_handler()
        self.until("the restored position is reported", lambda: "orders is at 1 " in self.applied(lost).text)
        self.pyramid("sub", "resume", "billing")
        self.order(100)
        self.assertEqual(self.db.value("SELECT cents FROM totals"), 111)

    def test_restore_of_postgresql(self):
        self.start_projection(PostgreSQL(self), "projection.py")
        self.check_restore("PostgreSQL", "SELECT pid FROM pg_locks WHERE NOT granted")

    def test_restore_of_mysql(self):
        self.start_projection(MySQL(self), "projection_mysql.py")
        self.check_restore("MySQL", "SELECT id FROM information_schema.processlist WHERE state LIKE 'Waiting for table%'")

    def test_local_rename_with_shards_and_restore_from_before_it(self):
        def pause_and_stop(subscription):
            self.pyramid("sub", "pause", subscription)
            self.handler.kill()
            self.handler.wait()

        self.start_projection(PostgreSQL(self), "projection.py")
        self.pyramid("sub", "scale", "billing", "--shards=4", "--yes")
        self.order(1)
        self.until("the stream is split", lambda: "billing:orders#0/4" in positions_of(self.db))
        backup = self.db.dump()

        pause_and_stop("billing")
        self.rename(self.db, "billing:", "invoicing:")
        self.dev_process.terminate()
        self.dev_process.wait()
        self.start_handler()
        self.start_dev(SUBSCRIBE.replace("billing", "invoicing"))
        self.until("the new subscription lacks shards", lambda: "HALTED" in self.pyramid("sub", "status", "invoicing"))
        self.run_command("sh", "-ec", code_blocks(CHANGE_GUIDE, "Rename a subscription")[1], check=True)
        self.order(10)

        pause_and_stop("invoicing")
        self.db.run_script(backup)
        self.rename(self.db, "billing:", "invoicing:")
        self.start_handler()
        self.pyramid("sub", "resume", "invoicing")
        self.order(100)
        self.until("each order is applied once", lambda: self.db.value("SELECT cents FROM totals") == 111)

    def test_replay_with_a_wrong_name_deletes_nothing(self):
        script = code_blocks(CHANGE_GUIDE, "Without PostgreSQL")[0]
        for db in [MySQL(self).create_database(), SQLiteDatabase(self.directory / "db")]:
            db.migrate()
            db.query("CREATE TABLE invoices AS SELECT 1 AS cents")
            kept = {"shop/old:shop/orders": "renamed", "shop/billing:shop/orders-2": "8:0:1"}
            db.query("INSERT INTO pyramid_positions VALUES ('shop/billing:shop/orders#0/2', '7:0:1'), " + ", ".join(map(repr, kept.items())))
            for wrong in ["typo", "old"]:
                self.assertRaisesRegex(Exception, "name_has_positions", db.run_script, script.replace("billing", wrong))
            self.assertEqual(db.query("SELECT cents FROM invoices"), [(1,)])
            db.run_script(script)
            self.assertEqual((db.query("SELECT cents FROM invoices"), positions_of(db)), ([], kept))

    def test_applied_refuses_what_a_recovery_has_lost(self):
        self.start_projection(PostgreSQL(self), "projection.py")
        kept = self.order(1)
        # Only a drain archives the log, so the recovery loses everything after it.
        self.pyramid("drain")
        self.pyramid("drain", "--undo")
        lost = self.order(10)
        self.dev_process.kill()
        self.dev_process.wait()
        (self.directory / ".pyramid/identity").unlink()
        for name in ["wal", "checkpoint"]:
            shutil.rmtree(self.directory / ".pyramid" / name, ignore_errors=True)
        self.pyramid("recover", "--take-over", "--allow-loss", "--segment-bytes=16MiB")
        self.start_dev(SUBSCRIBE)
        self.until("the surviving order is applied", lambda: self.applied(kept).is_success)
        self.until("the lost order is refused", lambda: self.applied(lost).json().get("reason") == "EPOCH_CHANGED")
