"""Upgrades and rolls back while the programs of version 0.1.0 run. `make released-test` provides them in RELEASED_BIN."""

from released import RELEASED_SQL, ROLES_OF_HEADER, ROLES_OF_PAGES, Scenario, released_program


class WithReleasedPrograms(Scenario):
    def setUp(self):
        super().setUp()
        self.restore()

    def replace_writer(self, is_released):
        self.pyramid("stream", "seal", "orders")  # The next Writer then finds a chunk of this one.
        self.stop(self.writer)
        self.start_writer(is_released=is_released)
        self.wait_for_progress()

    def replace_pushers(self, previous, roles, is_released):
        """Runs the previous and the next pushers together, as a rolling update does, and then the next ones alone."""
        pushers = self.start_pushers(roles, is_released=is_released)
        self.until("two Pods have shards", lambda: len({it["pod"] for it in self.status() if it["state"] in ["PUSHING", "WAITING", "CAUGHT_UP"]}) == 2)
        self.wait_for_progress()
        self.stop(*previous)
        self.wait_for_progress()
        return pushers

    def test_upgrade_and_rollback_under_load_lose_and_repeat_nothing(self):
        with self.under_load():
            self.start_writer(is_released=True)
            pushers = self.start_pushers(ROLES_OF_PAGES, is_released=True)
            self.wait_for_progress()

            self.upgrade_sql()
            self.wait_for_progress()
            self.replace_writer(is_released=False)
            pushers = self.replace_pushers(pushers, ROLES_OF_PAGES, is_released=False)

            # A rollback of the chart leaves new pushers with the released Writer.
            self.replace_writer(is_released=True)
            # An old Pod may apply its migration when it starts.
            for db in [self.shop, self.billing]:
                db.run_script(RELEASED_SQL)
            self.wait_for_progress()
            self.replace_pushers(pushers, ROLES_OF_HEADER, is_released=True)
        self.assert_exact()

    def test_new_pusher_starts_with_the_released_writer(self):
        with self.under_load():
            self.upgrade_sql()
            self.start_writer(is_released=True)
            self.start_pushers(ROLES_OF_HEADER)
            self.wait_for_progress()
        self.assert_exact()

    def test_released_pusher_resends_lost_records_with_the_new_sql(self):
        with self.under_load():
            self.upgrade_sql()
            self.recover_writer()
            self.start_pushers(ROLES_OF_HEADER, is_released=True)
            self.wait_for_progress()
        self.assert_exact()

    def test_erased_records_stay_erased_and_lose_their_rows(self):
        def kept_rows():
            return self.shop.value("SELECT count(*) FROM pyramid_outbox WHERE key = 'ann'")

        self.start_writer(is_released=True)
        pusher = self.start_sender(ROLES_OF_PAGES, is_released=True)
        self.place_orders(lambda count: count >= 4)
        self.wait_sent()
        erase = [released_program("pyramid"), "stream", "erase", "orders", "--key=ann", "--reason=test", "--yes"]
        self.run_command(*erase, check=True)
        self.assertGreater(kept_rows(), 0)
        records = self.records("orders")
        self.assertNotIn("ann", [it.get("key") for it in records])
        self.stop(pusher, self.writer)

        self.upgrade_sql()
        self.start_writer()
        self.start_sender(ROLES_OF_PAGES)
        self.until("the outbox has no row of the key", lambda: kept_rows() == 0)
        self.assertEqual(self.records("orders"), records)
