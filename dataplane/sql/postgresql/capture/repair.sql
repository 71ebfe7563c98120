-- The calls of `pyramid outbox repair`, which compares a captured table with its stream. It publishes the differences
-- with pyramid_outbox_backfill.

-- Returns the state of a capture, and a text that changes with each event that can make the stream differ from the table.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_version(stream_name text, OUT state text, OUT problem text, OUT estimated_rows bigint, OUT version text)
STABLE SET search_path = pg_catalog, pg_temp LANGUAGE sql AS $$
    SELECT state, problem, estimated_rows, @schema@.pyramid_outbox_capture_hash(concat_ws(' ', triggers, labels, (
        SELECT date_part('epoch', diverged_at) FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name
    ))) FROM @schema@.pyramid_outbox_capture_state(stream_name)
$$;

-- Returns the keys of some rows after `after_key`, and the hashes of their values, both in hexadecimal. Returns no row at
-- the end of the table.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_page(stream_name text, after_key bytea) RETURNS TABLE (key text, value_hash text)
SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
    source regclass;
    page record;
BEGIN
    PERFORM @schema@.pyramid_outbox_check_sender();
    source := @schema@.pyramid_outbox_capture_source(stream_name);
    EXECUTE 'LOCK TABLE ' || source || ' IN ACCESS SHARE MODE';
    SELECT * INTO page FROM @schema@.pyramid_outbox_capture_read(stream_name, source, after_key, NULL::bytea[]);
    IF page.misfit IS NOT NULL THEN
        RAISE program_limit_exceeded USING MESSAGE = page.misfit;
    END IF;
    RETURN QUERY SELECT encode(listed.key, 'hex'), encode(sha256(content), 'hex') FROM unnest(page.keys, page.contents) AS listed (key, content);
END $$;

-- Records that the stream agrees with the table, unless the version has changed since the comparison started. The
-- comparison has covered all rows, so it also completes the backfill.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_settle(stream_name text, compared_version text, OUT is_settled boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_check(), @schema@.pyramid_outbox_lock(stream_name);
    UPDATE @schema@.pyramid_outbox_streams
    SET diverged_at = NULL, capture_tables = capture.leaves, capture_labels = capture.labels, capture_triggers = capture.triggers,
        backfilled_tables = cardinality(capture.leaves), backfill_key = NULL, backfill_problem = NULL
    FROM @schema@.pyramid_outbox_capture_state(stream_name) AS capture
    WHERE stream = stream_name AND capture.state <> 'broken' AND (@schema@.pyramid_outbox_capture_version(stream_name)).version = compared_version;
    is_settled := FOUND;
    DELETE FROM @schema@.pyramid_outbox_lost WHERE stream = stream_name AND is_settled;
END $$;

-- A parallel plan could return the ranges of a query in another order.
EXECUTE 'ALTER FUNCTION @schema@.pyramid_outbox_capture_page(text, bytea) SET max_parallel_workers_per_gather = 0 SET enable_bitmapscan = off'
    || @schema@.pyramid_outbox_capture_settings();
EXECUTE 'ALTER FUNCTION @schema@.pyramid_outbox_backfill(text, uuid, text, numeric, text, bytea[]) SET max_parallel_workers_per_gather = 0'
    || ' SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET lock_timeout = 50' || @schema@.pyramid_outbox_capture_settings();
