-- Records that the Writer has archived the chain up to `archived_name`, and deletes some of the rows
-- whose retention has passed. Returns the number of updated batches plus deleted rows, and whether more
-- work is due.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_expire(stream_name text, archived_name text, OUT row_count bigint, OUT has_more boolean)
LANGUAGE plpgsql AS $$
DECLARE
    batches_max CONSTANT integer := 1000;
    -- New rows wait while this call runs. A batch has at most this many rows.
    rows_max CONSTANT integer := 1000;
    -- A scan for the oldest batch passes at most this many deleted batches.
    bound_lag_max CONSTANT integer := 100;
    due_before CONSTANT timestamptz := now() - (@schema@.pyramid_outbox_check()).retention;
    last @schema@.pyramid_outbox_batches;
    archived bigint;
    noted bigint;
    oldest bigint;
    expired bigint;
    expired_marks uuid[];
    has_capture boolean;
    goal bigint;
    purged_rows bigint := 0;
BEGIN
    has_capture := (@schema@.pyramid_outbox_lock(stream_name)).capture_tables IS NOT NULL;
    archived := @schema@.pyramid_outbox_number(stream_name, archived_name);
    goal := archived;
    IF archived IS NULL THEN
        SELECT 0, false INTO row_count, has_more;
        RETURN;
    END IF;
    SELECT * INTO last FROM @schema@.pyramid_outbox_last_batch(stream_name);
    SELECT number INTO oldest FROM @schema@.pyramid_outbox_batches
    WHERE stream = stream_name AND number >= last.number_bound ORDER BY number LIMIT 1;
    noted := least(@schema@.pyramid_outbox_last_archived(stream_name), archived);
    IF has_capture THEN
        SELECT * INTO archived, purged_rows FROM @schema@.pyramid_outbox_purge_backfill(stream_name, noted, goal);
    END IF;
    UPDATE @schema@.pyramid_outbox_batches SET archived_at = now()
    WHERE stream = stream_name AND number > noted AND number <= least(archived, noted + batches_max);
    GET DIAGNOSTICS row_count = ROW_COUNT;

    -- An archived_at in the future is from a clock that was ahead. Start the retention again now,
    -- instead of keeping the rows until that time.
    IF EXISTS (
        SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = oldest + 1 AND archived_at > clock_timestamp()
    ) THEN
        UPDATE @schema@.pyramid_outbox_batches SET archived_at = now() WHERE stream = stream_name AND number > oldest AND archived_at > now();
    END IF;

    WITH running AS (
        SELECT number, archived_at, sum(record_count) OVER (ORDER BY number ROWS UNBOUNDED PRECEDING) AS total_rows
        FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number > oldest AND number <= least(archived, oldest + batches_max)
    )
    -- Find the last batch to expire. LIMIT ends the scan at the first batch that must stay.
    SELECT number - 1 INTO expired FROM running WHERE (archived_at <= due_before) IS NOT TRUE OR total_rows > rows_max ORDER BY number LIMIT 1;
    expired := coalesce(expired, least(archived, oldest + batches_max));

    expired_marks := ARRAY(
        SELECT unnest(marks) FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number > oldest AND number <= expired
    );
    PERFORM set_config('pyramid.is_expiring', 'on', true);
    DELETE FROM @schema@.pyramid_outbox WHERE mark = ANY (expired_marks) AND stream IS NOT DISTINCT FROM stream_name AND is_tracked;
    PERFORM set_config('pyramid.is_expiring', '', true);
    DELETE FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number >= oldest AND number < expired;
    IF expired > last.number_bound + bound_lag_max THEN
        UPDATE @schema@.pyramid_outbox_batches SET number_bound = expired WHERE stream = stream_name AND number = last.number;
    END IF;
    row_count := row_count + cardinality(expired_marks) + purged_rows;

    has_more := goal > least(archived, noted + batches_max) OR EXISTS (
        SELECT FROM @schema@.pyramid_outbox_batches
        WHERE stream = stream_name AND number = expired + 1 AND number <= archived AND archived_at <= due_before
    );
END $$;

-- Calls pyramid_outbox_expire for the streams, which must be sorted. After some work, the remaining streams are left
-- for the next call. The last row has no `place`. Its `has_more` says whether streams were left.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_expire_streams(streams text[], archived_names text[])
RETURNS TABLE (place integer, row_count bigint, has_more boolean) LANGUAGE plpgsql AS $$
DECLARE
    room_rows bigint := 1000;
BEGIN
    FOR listed IN 1..cardinality(streams) LOOP
        EXIT WHEN room_rows <= 0;
        SELECT listed, * INTO place, row_count, has_more FROM @schema@.pyramid_outbox_expire(streams[listed], archived_names[listed]);
        room_rows := room_rows - row_count;
        RETURN NEXT;
    END LOOP;
    RETURN QUERY SELECT NULL::integer, NULL::bigint, room_rows <= 0;
END $$;
