GRANT SELECT, INSERT, UPDATE, DELETE ON pyramid_outbox, pyramid_outbox_queue, pyramid_outbox_batches TO app;
GRANT SELECT, INSERT, UPDATE, DELETE ON pyramid_outbox_streams, pyramid_outbox_lost, pyramid_outbox_settings TO app;
GRANT SELECT ON pyramid_outbox_unarchived TO app;
GRANT USAGE, SELECT ON SEQUENCE pyramid_outbox_id_seq TO app;
