GRANT SELECT, INSERT, UPDATE ON pyramid_positions TO application;
GRANT SELECT, INSERT, UPDATE, DELETE ON pyramid_outbox, pyramid_outbox_queue, pyramid_outbox_batches,
  pyramid_outbox_streams, pyramid_outbox_lost, pyramid_outbox_settings TO application, pusher;
GRANT SELECT ON pyramid_outbox_unarchived TO application;
GRANT USAGE, SELECT ON SEQUENCE pyramid_outbox_id_seq TO application, pusher;
