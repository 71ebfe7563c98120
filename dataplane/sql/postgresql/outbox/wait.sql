-- The call with which a pusher sends: it waits for rows, forms a batch for each stream that has some, and
-- returns the records, all in one round trip and one commit.

-- Returns the places in `streams` of the streams that have waiting rows, that have a batch after their cursor, as
-- from a repair, or that may not wait. If there is no such stream, the function checks again every `step_ms`, for up to `wait_ms`.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_wait(streams text[], cursors text[], may_wait boolean[], wait_ms integer, step_ms integer)
RETURNS integer[] LANGUAGE plpgsql AS $$
DECLARE
    ready integer[];
    snapshot text;
    deadline timestamptz;
    asleep_at timestamptz;
    slept interval := '0';
    ignored text;
BEGIN
    LOOP
        -- No row can have appeared unless a transaction has ended, and that changes the snapshot.
        IF pg_current_snapshot()::text IS DISTINCT FROM snapshot THEN
            snapshot := pg_current_snapshot()::text;
            ready := ARRAY(
                SELECT place FROM unnest(streams) WITH ORDINALITY AS listed (name, place)
                LEFT JOIN LATERAL @schema@.pyramid_outbox_last_batch(listed.name) AS last ON true
                WHERE NOT may_wait[place] OR cursors[place] NOT IN (last.name, '')
                    OR EXISTS (SELECT FROM @schema@.pyramid_outbox_waiting(listed.name, coalesce(last.id_bound, 0), 1))
                ORDER BY place
            );
            EXIT WHEN cardinality(ready) > 0;
        END IF;
        IF deadline IS NULL THEN
            -- Leave half of a short timeout for the batches.
            deadline := statement_timestamp() + least(
                wait_ms * interval '1 millisecond',
                nullif(current_setting('statement_timeout')::interval, '0') / 2,
                nullif(current_setting('transaction_timeout', true)::interval, '0') / 2
            );
        END IF;
        asleep_at := clock_timestamp();
        EXIT WHEN asleep_at >= deadline;
        ignored := pg_sleep(least(step_ms / 1000::float8, date_part('epoch', deadline - asleep_at)));
        slept := slept + (clock_timestamp() - asleep_at);
    END LOOP;
    ignored := set_config('pyramid.slept_us', (1e6 * date_part('epoch', slept))::bigint::text, true);
    RETURN ready;
END $$;

-- Returns the result of pyramid_outbox_next_batch for each stream that pyramid_outbox_wait finds. The arrays
-- have the arguments of each stream, sorted by stream, so that all callers take their locks in one order.
--
-- The locks last until the server has sent the result, which must therefore fit into the buffer of a socket. So
-- `records` is NULL for a batch that does not fit, and the streams after that batch are left for the next call.
-- `records` has a line for each record: the mark, the time, and in hexadecimal the cause, the key, the value, and
-- the name and the value of each header.
--
-- The last row has no `place`. Its `has_more` says whether streams were left for the next call.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_next_batches(
    streams text[], caller_ids text[], targets text[], epochs text[], cursors text[], newest_erasures text[], may_wait boolean[],
    wait_ms integer, step_ms integer
) RETURNS TABLE (
    place integer, outcome text, base_name text, batch_name text, row_count bigint, bytes bigint, first_mark uuid, has_more boolean,
    oldest_number bigint, last_number bigint, other_stream text, records text
) LANGUAGE plpgsql AS $$
DECLARE
    room_bytes bigint := 32768;
    settings CONSTANT record := @schema@.pyramid_outbox_check();
    ready integer;
    next record;
    batch_marks uuid[];
    ignored text;
BEGIN
    FOREACH ready IN ARRAY @schema@.pyramid_outbox_wait(streams, cursors, may_wait, wait_ms, step_ms) LOOP
        EXIT WHEN room_bytes < 0;
        ignored := set_config('pyramid.newest_erasure', newest_erasures[ready], true);
        next := @schema@.pyramid_outbox_next_batch(streams[ready], caller_ids[ready]::uuid, targets[ready], epochs[ready]::numeric, cursors[ready]);
        -- A new copy's pusher must first poll, and ask the Writer. The first batch of a server always has `has_more`.
        IF next.has_more THEN
            IF (SELECT is_new_copy FROM @schema@.pyramid_outbox_settings WHERE is_only_row) THEN
                next.outcome := 'other_identity';
            END IF;
        END IF;
        room_bytes := room_bytes - 128 - CASE WHEN next.outcome = 'batch' THEN next.bytes + 32 * next.row_count ELSE 0 END;
        batch_marks := NULL;
        IF next.outcome = 'batch' AND room_bytes >= 0 THEN
            SELECT marks INTO batch_marks FROM @schema@.pyramid_outbox_batches
            WHERE stream = streams[ready] AND number = split_part(next.batch_name, ':', 1)::bigint;
        END IF;
        RETURN QUERY
        SELECT ready, next.outcome, next.base_name, next.batch_name, next.row_count, next.bytes, next.first_mark, next.has_more,
            next.oldest_number, next.last_number, next.other_stream,
            string_agg(concat_ws(' ', mark, time_ms, coalesce(encode(convert_to(cause, 'UTF8'), 'hex'), ''), encode(key, 'hex'), encode(value, 'hex'),
            CASE WHEN header_names IS NOT NULL THEN (
                SELECT string_agg(encode(convert_to(name, 'UTF8'), 'hex') || ' ' || encode(convert_to(content, 'UTF8'), 'hex'), ' ')
                FROM unnest(header_names, header_values) AS header (name, content)
            ) END), chr(10) ORDER BY fields.place)
        FROM @schema@.pyramid_outbox_fields(streams[ready], batch_marks) AS fields;
    END LOOP;
    has_more := room_bytes < 0;
    RETURN NEXT;
END $$;
