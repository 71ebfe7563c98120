-- Publishing. These functions run in the application's transactions.

-- Checks and inserts a record, and returns its mark. `key` is the text of a key of the type `key_type`.
-- No parameter is polymorphic, so another role cannot create an overload that matches a call better.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_insert(stream text, key text, key_type regtype, value bytea, headers jsonb)
RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE
    stream_bytes_max CONSTANT integer := 512;
    key_bytes_max CONSTANT integer := 2048;
    -- The next three limits leave room for the key, the encoding and the outbox's own headers.
    content_bytes_max CONSTANT integer := 1000000;
    headers_max CONSTANT integer := 253;
    header_names_bytes_max CONSTANT integer := 32000;

    stream_bytes CONSTANT bytea := convert_to(stream, 'UTF8');
    key_bytes bytea := '';
    content_bytes bigint := length(value);
    header_totals record;
    problem text;
    has_fired boolean;
BEGIN
    IF key_type = 'bytea'::regtype THEN
        key_bytes := coalesce(key::bytea, '');
    ELSIF key IS NOT NULL THEN
        key_bytes := convert_to(key, 'UTF8');
    END IF;

    IF jsonb_typeof(headers) = 'object' THEN
        SELECT count(*) AS count,
               coalesce(sum(length(convert_to(name, 'UTF8'))), 0) AS names_bytes,
               coalesce(sum(length(convert_to(content #>> '{}', 'UTF8'))), 0) AS values_bytes,
               bool_or(jsonb_typeof(content) <> 'string') AS has_other_type,
               bool_or(name IN ('', 'outbox-time-ms', 'outbox-mark', 'outbox-batch') OR starts_with(name, 'pyramid.')) AS has_reserved_name
        INTO header_totals FROM jsonb_each(headers) AS header (name, content);
        content_bytes := content_bytes + header_totals.names_bytes + header_totals.values_bytes;
        problem := CASE
            WHEN header_totals.has_other_type THEN 'headers must be a JSON object of strings'
            WHEN header_totals.has_reserved_name THEN
                'a header name is empty or reserved, as outbox-time-ms, outbox-mark, outbox-batch and pyramid.* are'
            WHEN header_totals.count > headers_max OR header_totals.names_bytes > header_names_bytes_max THEN
                concat('a record may have ', headers_max, ' headers, with ', header_names_bytes_max, ' bytes of names')
        END;
    ELSIF headers IS NOT NULL THEN
        problem := 'headers must be a JSON object of strings';
    END IF;

    problem := CASE
        -- The pattern matches # and control characters. It is in hexadecimal UTF-8, so that it works
        -- with every encoding of the database.
        WHEN coalesce(length(stream_bytes), 0) NOT BETWEEN 1 AND stream_bytes_max
            OR encode(stream_bytes, 'hex') ~ '^(..)*([01].|23|7f|c2[89].)' THEN
            concat('the stream must have 1 to ', stream_bytes_max, ' bytes, and no # or control character')
        WHEN stream ~ '^ | $|[*,]' THEN 'no pusher can send a stream with *, a comma or a space at either end'
        WHEN value IS NULL THEN 'the value must not be NULL. Pass an empty one instead'
        WHEN length(key_bytes) > key_bytes_max THEN
            concat('the key has ', length(key_bytes), ' bytes, but the limit is ', key_bytes_max, '. Use a hash of it')
        WHEN content_bytes > content_bytes_max THEN
            concat('the value and the headers have ', content_bytes, ' bytes, but the limit is ', content_bytes_max,
                   '. Store the content elsewhere, and publish a reference')
        ELSE problem
    END;
    IF problem IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'pyramid_publish: ' || problem;
    END IF;

    -- Refuse while a dump is being restored. The id sequence is not set yet, so this row would be sent
    -- before older rows. A restore creates indexes last, so a missing index reveals the restore.
    IF to_regclass('@schema@.pyramid_outbox_queue_order') IS NULL OR to_regclass('@schema@.pyramid_outbox_pkey') IS NULL THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'pyramid_publish: the outbox is incomplete. Retry when the dump is loaded, or apply `pyramid sql` again';
    END IF;

    INSERT INTO @schema@.pyramid_outbox (stream, key, value, headers) VALUES (stream, key_bytes, value, headers)
    RETURNING is_tracked INTO has_fired;
    -- A trigger normally draws the database's identity for the first row. If the triggers are disabled,
    -- this function must do that.
    IF NOT has_fired THEN
        PERFORM @schema@.pyramid_outbox_draw_identity()
        WHERE NOT EXISTS (SELECT FROM @schema@.pyramid_outbox WHERE mark <> current_setting('pyramid.new_mark')::uuid)
            AND NOT EXISTS (SELECT FROM @schema@.pyramid_outbox_settings WHERE is_only_row AND database_id IS NOT NULL);
    END IF;
    RETURN current_setting('pyramid.new_mark');
END $$;

-- Adds a record to the outbox, and returns its mark. A key that is not bytea is sent as its text.
-- `headers` is a JSON object of strings.
CREATE OR REPLACE FUNCTION @schema@.pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value bytea DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RETURN @schema@.pyramid_outbox_insert(stream, key::text, pg_typeof(key), value, headers);
END $$;

-- PostgreSQL chooses this overload for a value without a type, such as a string literal.
CREATE OR REPLACE FUNCTION @schema@.pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value text DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RETURN @schema@.pyramid_outbox_insert(stream, key::text, pg_typeof(key), convert_to(value, 'UTF8'), headers);
END $$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value json DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RETURN @schema@.pyramid_outbox_insert(stream, key::text, pg_typeof(key), convert_to(value::text, 'UTF8'), headers);
END $$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value jsonb DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RETURN @schema@.pyramid_outbox_insert(stream, key::text, pg_typeof(key), convert_to(value::text, 'UTF8'), headers);
END $$;

-- Without this overload, PostgreSQL would report a missing value as an ambiguous call.
CREATE OR REPLACE FUNCTION @schema@.pyramid_publish(stream text, key text) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RAISE invalid_parameter_value USING MESSAGE =
        'pyramid_publish: the value is missing. The second argument is the key, so write value => before the value';
END $$;

-- Fails while a dump is being restored. A restore creates the indexes after it has loaded the rows, so
-- a missing index reveals the restore.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_check_indexes() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF num_nulls(
        to_regclass('@schema@.pyramid_outbox_pkey'), to_regclass('@schema@.pyramid_outbox_untracked'),
        to_regclass('@schema@.pyramid_outbox_queue_pkey'), to_regclass('@schema@.pyramid_outbox_queue_order'),
        to_regclass('@schema@.pyramid_outbox_batches_pkey'), to_regclass('@schema@.pyramid_outbox_streams_pkey'),
        to_regclass('@schema@.pyramid_outbox_lost_pkey'), to_regclass('@schema@.pyramid_outbox_settings_pkey')
    ) > 0 THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE = 'the outbox is incomplete, because an index is missing';
    END IF;
END $$;

-- Gives the database an identity unless it has one. The caller must have found pyramid_outbox empty,
-- because a new identity would send existing rows again.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_draw_identity() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_check_indexes();
    INSERT INTO @schema@.pyramid_outbox_settings AS settings (database_id) VALUES (gen_random_uuid())
    ON CONFLICT (is_only_row) DO UPDATE SET database_id = excluded.database_id WHERE settings.database_id IS NULL;
    IF FOUND THEN
        -- Delete what is left of the old identity. If a tool has emptied the tables one at a time, a
        -- pusher can have added rows to these tables in between.
        DELETE FROM @schema@.pyramid_outbox_streams;
        DELETE FROM @schema@.pyramid_outbox_batches;
        DELETE FROM @schema@.pyramid_outbox_lost;
        RAISE LOG USING MESSAGE = 'the empty outbox of Pyramid in the schema @schema@ has got a new identity';
    END IF;
END $$;

