-- Decides where an application without a position starts.

-- Does the work of pyramid_store_positions for a first push, and for a ticket with `checks`, which
-- docs/internals/formats.md describes. Other pushes never get here.
CREATE OR REPLACE FUNCTION @schema@.pyramid_push_start(push jsonb, positions jsonb, OUT matched boolean, OUT outcome text)
-- Under SERIALIZABLE, a scan of the whole table would make all shards conflict.
SET enable_seqscan = off SET jit = off
LANGUAGE plpgsql AS $$
DECLARE
    cursor CONSTANT text := (push ->> 'prefix') || (push ->> 'cursor');
    base CONSTANT text := push ->> 'base';
    proposed CONSTANT text := push ->> 'next';
    checks CONSTANT jsonb := push -> 'checks';
    own_handler CONSTANT text := checks ->> 'handler';
    own_subscription CONSTANT text := split_part(cursor, ':', 1);
    own_stream_id CONSTANT text := split_part(proposed, ':', 1);
    -- Only a subscription with Earliest has this.
    first_offset CONSTANT numeric := checks ->> 'first_offset';
    replayed record;
    chosen text := proposed;
    stored text;
BEGIN
    -- Keeps the connection busy, so that overlapping probes exhaust the handler's pool.
    IF checks -> 'pause_ms' IS NOT NULL THEN
        PERFORM pg_sleep(least((checks ->> 'pause_ms')::numeric, 1000) / 1000);
    END IF;

    IF base IS NULL AND NOT EXISTS (SELECT FROM @schema@.pyramid_positions WHERE name = cursor) THEN
        SELECT position, start INTO replayed FROM @schema@.pyramid_positions WHERE name = cursor || '#start' FOR UPDATE;
        IF FOUND THEN
            -- A replay goes back to the first start in this stream. If that is trimmed, the pusher halts.
            IF split_part(replayed.position, ':', 1) = own_stream_id THEN
                chosen := regexp_replace(proposed, '[0-9]+$', least(
                    coalesce(first_offset, split_part(proposed, ':', 3)::numeric),
                    CASE WHEN split_part(replayed.start, ':', 1) = own_stream_id THEN split_part(replayed.start, ':', 3)::numeric
                        WHEN first_offset IS NOT NULL THEN 0 END
                )::text);
            END IF;
            -- A handler's role may not delete the row.
            UPDATE @schema@.pyramid_positions SET name = cursor, position = chosen, start = chosen, handler = coalesce(own_handler, handler)
            WHERE name = cursor || '#start';
            matched := true;
            outcome := CASE WHEN chosen = proposed THEN 'accepted ' ELSE 'stored ' END || chosen;
            RETURN;
        END IF;

        -- Refuse to start if these records were applied under another name: by this handler in this stream,
        -- or by this handler or this subscription in a stream of which this one is a copy.
        IF own_handler IS NOT NULL THEN
            SELECT concat_ws(' ', 'elsewhere', other_stream_id, regexp_replace(name, '#([0-9]+/[0-9]+|start)$', '')) INTO outcome
            FROM (
                SELECT name, handler, split_part(name, ':', 1) AS subscription, split_part(position, ':', 1) AS other_stream_id
                FROM @schema@.pyramid_positions
            ) AS other
            WHERE (other_stream_id = own_stream_id OR checks -> 'sources' @> to_jsonb(other_stream_id))
                AND CASE WHEN subscription = own_subscription THEN other_stream_id <> own_stream_id
                    ELSE handler = own_handler AND (checks -> 'siblings' @> to_jsonb(subscription)) IS NOT TRUE
                        AND NOT EXISTS (SELECT FROM @schema@.pyramid_positions AS own WHERE own.name = own_subscription || ':#start') END
                -- Another Pod may have started in the meantime.
                AND NOT EXISTS (SELECT FROM @schema@.pyramid_positions AS own WHERE own.name = cursor)
            ORDER BY other_stream_id <> own_stream_id, name LIMIT 1;
            IF FOUND THEN
                matched := false;
                RETURN;
            END IF;
        END IF;
    END IF;

    SELECT result.matched, result.stored INTO matched, stored FROM @schema@.pyramid_store_positions(cursor, base, positions) AS result;
    outcome := CASE WHEN matched THEN 'accepted ' || proposed ELSE concat_ws(' ', 'stored', stored) END;
    IF matched AND base IS NULL THEN
        UPDATE @schema@.pyramid_positions SET handler = own_handler, start = proposed WHERE name = cursor;
    ELSIF matched AND base <> proposed THEN
        UPDATE @schema@.pyramid_positions SET handler = own_handler WHERE name = cursor AND handler IS DISTINCT FROM own_handler;
    END IF;
END $$;

-- Leaves a row for pyramid_push_start in place of the positions that a replay has deleted. A replay locks
-- the table first, whether pyramid_replay or a script does it. Any other DELETE, such as the reset of a
-- test database, leaves nothing.
CREATE OR REPLACE FUNCTION @schema@.pyramid_keep_start() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = TG_RELID AND mode = 'AccessExclusiveLock') THEN
        -- A split marker may name an earlier stream, and has the longest offset.
        EXECUTE 'INSERT INTO ' || TG_RELID::regclass || $insert$ (name, position, handler, start, former_names)
            SELECT regexp_replace(name, '#([0-9]+/[0-9]+|start)$', '') || '#start',
                (array_agg(position ORDER BY length(split_part(position, ':', 3))))[1], max(handler), max(start), max(former_names)
            FROM deleted WHERE position ~ '^[0-9]+:' GROUP BY 1
            ON CONFLICT (name) DO NOTHING $insert$;
    END IF;
    RETURN NULL;
END $$;

IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_positions'::regclass AND tgname = 'pyramid_keep_start') THEN
    CREATE TRIGGER pyramid_keep_start AFTER DELETE ON @schema@.pyramid_positions REFERENCING OLD TABLE AS deleted
        FOR EACH STATEMENT EXECUTE FUNCTION @schema@.pyramid_keep_start();
END IF;
IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_positions'::regclass AND tgname = 'pyramid_keep_start' AND tgenabled <> 'O') THEN
    ALTER TABLE @schema@.pyramid_positions ENABLE TRIGGER pyramid_keep_start;
END IF;
