-- Measures a call of the pusher, which limits the load that it puts on the database.

-- Returns how many pages of the outbox's large tables and indexes this session has used lately.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_pages() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    RETURN pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox'::regclass)
        + pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox_pkey'::regclass)
        + pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox_untracked'::regclass)
        + pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox_queue'::regclass)
        + pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox_queue_pkey'::regclass)
        + pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox_queue_order'::regclass)
        + pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox_batches'::regclass)
        + pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox_batches_pkey'::regclass)
        + pg_stat_get_xact_blocks_fetched('@schema@.pyramid_outbox_lost_pkey'::regclass);
END $$;

-- Returns the revision, the microseconds in which this call has not slept, and the pages that the call has used.
-- The pages are missing if the server does not count them. pyramid_outbox_check notes the pages at the start.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_meter() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN concat_ws(
        ' ', '@revision@',
        greatest(0, 1e6 * date_part('epoch', clock_timestamp() - statement_timestamp())
            - coalesce(nullif(current_setting('pyramid.slept_us', true), '')::float8, 0))::bigint,
        CASE WHEN current_setting('track_counts')::boolean
            THEN greatest(0, @schema@.pyramid_outbox_pages() - nullif(current_setting('pyramid.first_page', true), '')::bigint) END
    );
END $$;
