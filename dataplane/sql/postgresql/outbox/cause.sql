-- The cause of a row: the push whose handler has published it. From the causes, the pusher recognises the rows
-- that a handler publishes a second time. A cause is a JSON object, which sidecar/outbox/src/cause.rs describes.
--
-- A handler can publish to several outboxes. The setting pyramid.cause has the schema that it has used last, a
-- space, and the cause for that schema, and pyramid.causes has the cause for each schema. pyramid.unqueued has for
-- each schema and stream the number of rows that are not queued yet.

-- Returns the cause of this transaction's rows, or NULL if the push has none. The function is SECURITY DEFINER because a role
-- that only publishes can read no table.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_cause() RETURNS text SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
    causes CONSTANT jsonb := coalesce(nullif(current_setting('pyramid.causes', true), ''), '{}');
    cause text := causes ->> '@schema@';
    push jsonb;
    cursor text;
    is_broadcast boolean;
    origin text;
    former text[];
BEGIN
    IF cause IS NULL THEN
        push := current_setting('pyramid.matched_push');
        IF push -> 'cause' IS NULL THEN
            RETURN NULL;
        END IF;
        cursor := (push ->> 'prefix') || (push ->> 'cursor');
        -- The outboxes of several schemas can publish for one subscription, as the databases of a Broadcast do.
        is_broadcast := push -> 'cause' -> 'is_broadcast' IS NOT NULL OR current_setting('pyramid.begun_in') <> '@schema@';
        SELECT identity_origin INTO origin FROM @schema@.pyramid_outbox_settings WHERE is_only_row AND database_id IS NOT NULL;
        -- Any role can forge the settings. Only a handler has written the position, which is then visible before its commit.
        SELECT former_names INTO former FROM @schema@.pyramid_positions WHERE name = split_part(cursor, '#', 1);
        IF former IS NOT NULL THEN
            SELECT former INTO former FROM @schema@.pyramid_positions WHERE name = cursor AND @schema@.pyramid_outbox_xact_status(xmin) = 'in progress';
        END IF;
        cause := (push -> 'cause') || jsonb_strip_nulls(jsonb_build_object(
            'push', right(gen_random_uuid()::text, 8), 'cursor', cursor, 'position', push -> 'next',
            'former_names', former,
            'is_broadcast', nullif(is_broadcast, false), 'is_one_of_several', nullif(is_broadcast AND origin = 'revision 1', false),
            'is_detached', nullif(origin = 'detach', false)
        ));
    END IF;
    PERFORM set_config('pyramid.causes', (causes || jsonb_build_object('@schema@', cause))::text, true),
        set_config('pyramid.cause', '@schema@ ' || cause, true);
    RETURN cause;
END $$;

-- Counts a new row as not queued yet, and returns its cause, or NULL if the push has none.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_count_new(stream_name text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    cause text := current_setting('pyramid.cause', true);
    counts jsonb := coalesce(nullif(current_setting('pyramid.unqueued', true), ''), '{}');
    counter CONSTANT text := '@schema@#' || stream_name;
    ignored text;
BEGIN
    cause := CASE WHEN starts_with(cause, '@schema@ {') THEN right(cause, -length('@schema@ ')) ELSE @schema@.pyramid_outbox_cause() END;
    IF cause IS NOT NULL THEN
        ignored := set_config('pyramid.unqueued', jsonb_set(counts, ARRAY[counter], to_jsonb(coalesce((counts -> counter)::bigint, 0) + 1))::text, true);
    END IF;
    RETURN cause;
END $$;

-- Counts a row with a cause as queued. If no other row of its stream is left, the row is the last of its push.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_count_queued(stream_name text, row_id tid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    counts CONSTANT jsonb := nullif(current_setting('pyramid.unqueued', true), '');
    counter CONSTANT text := '@schema@#' || stream_name;
    left_count CONSTANT bigint := (counts -> counter)::bigint - 1;
    ignored text;
    last_rows jsonb;
BEGIN
    IF left_count >= 0 THEN
        ignored := set_config('pyramid.unqueued', jsonb_set(counts, ARRAY[counter], to_jsonb(left_count))::text, true);
    END IF;
    IF left_count = 0 THEN
        last_rows := coalesce(nullif(current_setting('pyramid.last_rows', true), ''), '{}');
        last_rows := set_config('pyramid.last_rows', (last_rows || jsonb_build_object(counter, row_id))::text, true);
        -- After SET CONSTRAINTS ALL IMMEDIATE, rows are queued before pyramid_finish, which then ends the cause.
        IF current_setting('pyramid.accepted_offset', true) <> '' THEN
            PERFORM @schema@.pyramid_outbox_end_cause();
        END IF;
    END IF;
END $$;

-- Notes in the last rows of this transaction's push how far the handler has accepted that push.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_end_cause() RETURNS void SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
    row_id tid;
BEGIN
    FOR row_id IN SELECT value FROM jsonb_each_text(current_setting('pyramid.last_rows')::jsonb) WHERE starts_with(key, '@schema@#') LOOP
        UPDATE @schema@.pyramid_outbox
        SET cause = cause::jsonb || jsonb_build_object('accepted', current_setting('pyramid.accepted_offset')::bigint)
        WHERE ctid = row_id AND xact_id = pg_current_xact_id() AND xact_start = now();
    END LOOP;
    PERFORM set_config('pyramid.last_rows', '', true);
END $$;
