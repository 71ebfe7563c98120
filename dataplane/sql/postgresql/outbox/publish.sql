-- Publishing. These functions run in the application's transactions, and need only INSERT on pyramid_outbox.

-- Returns the text of a key, whatever settings the connection has for displaying values. The settings
-- here are PostgreSQL's defaults, and UTC.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_spell(key anyelement) RETURNS text
SET TimeZone = 'UTC' SET DateStyle = 'ISO, MDY' SET IntervalStyle = 'postgres' SET extra_float_digits = 1
SET bytea_output = 'hex' SET lc_monetary = 'C' SET quote_all_identifiers = off
LANGUAGE plpgsql AS $$
BEGIN
    RETURN key::text;
END $$;

-- Returns `content`, or fails if it looks like bytes that a driver has sent as text. Go's pgx does that
-- with a []byte if it does not prepare statements, as behind a pooler.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_refuse_hex(argument text, content text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    IF left(content, 2) COLLATE "C" = chr(92) || 'x' AND mod(length(content), 2) = 0 AND substr(content, 3) COLLATE "C" !~ '[^0-9A-Fa-f]' THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'pyramid_publish: the ' || argument || ' is text that looks like the hexadecimal form of bytes. To publish the bytes, '
            || 'cast the parameter with ::bytea. To publish this text, pass convert_to(the text, ''UTF8'')';
    END IF;
    RETURN content;
END $$;

-- Fails if the stream would refuse a record.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_check_record(stream text, key_bytes bytea, value bytea, headers jsonb)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    stream_bytes_max CONSTANT integer := 512;
    key_bytes_max CONSTANT integer := 2048;
    -- The next three limits leave room for the key, the encoding and the outbox's own headers.
    content_bytes_max CONSTANT integer := 1000000;
    headers_max CONSTANT integer := 253;
    header_names_bytes_max CONSTANT integer := 32000;

    stream_bytes CONSTANT bytea := convert_to(stream, 'UTF8');
    content_bytes bigint := length(value);
    header_totals record;
    problem text;
BEGIN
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
            OR encode(stream_bytes, 'hex') COLLATE "C" ~ '^(..)*([01].|23|7f|c2[89].)' THEN
            concat('the stream must have 1 to ', stream_bytes_max, ' bytes, and no # or control character')
        WHEN stream COLLATE "C" ~ '^ | $|[*,]' THEN 'no pusher can send a stream with *, a comma or a space at either end'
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
END $$;

-- Returns the status of the transaction in a row's xmin or xmax, which have only the low 32 bits of its id.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_xact_status(short_id xid) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    recent_id CONSTANT bigint := pg_snapshot_xmax(pg_current_snapshot())::text;
BEGIN
    RETURN pg_xact_status((recent_id + (short_id::text::bigint - recent_id)::bit(32)::integer)::text::xid8);
END $$;

-- Returns true only if the trigger pyramid_outbox_order will queue a new row, and no dump is being restored.
-- Call this function only in an INSERT into pyramid_outbox. IMMUTABLE makes the planner call it, under the
-- table's lock. Each change of the trigger needs a conflicting lock and discards the plan. A change of
-- session_replication_role discards it too. So the result stays valid, and costs the INSERT nothing.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_will_queue() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
    -- An old snapshot can show a trigger that was disabled or dropped since, but then its xmax has committed.
    RETURN @schema@.pyramid_outbox_has_indexes() AND (
        SELECT CASE WHEN xmax = 0 THEN true ELSE @schema@.pyramid_outbox_xact_status(xmax) IS DISTINCT FROM 'committed' END
        FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_outbox'::regclass AND tgname = 'pyramid_outbox_order'
            AND tgenabled IN ('A', CASE current_setting('session_replication_role') WHEN 'replica' THEN 'R' ELSE 'O' END::"char")
        LIMIT 1
    ) IS TRUE;
END $$;

-- Inserts a row that is sent even if no trigger fires, in the order of the id that it draws now.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_insert_untracked(stream text, key bytea, value bytea, headers jsonb)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- While a dump is being restored, the sequence is not set yet, so this row would be sent before older rows.
    IF NOT @schema@.pyramid_outbox_has_indexes() THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'pyramid_publish: the outbox is incomplete. Retry when the dump is loaded, or apply `pyramid sql` again';
    ELSIF (SELECT seqcache FROM pg_sequence WHERE seqrelid = '@schema@.pyramid_outbox_id_seq'::regclass) > 1 THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'pyramid_publish: without the trigger, a cache would reorder records. Run ALTER SEQUENCE @schema@.pyramid_outbox_id_seq CACHE 1';
    END IF;
    INSERT INTO @schema@.pyramid_outbox (stream, key, value, headers, xact_id, xact_start)
    VALUES (stream, key, value, headers, pg_current_xact_id(), now());
    IF has_table_privilege('@schema@.pyramid_outbox_settings', 'UPDATE') THEN
        PERFORM @schema@.pyramid_outbox_draw_first_identity();
    END IF;
END $$;

-- Checks and inserts a record, and returns its mark. `key` is the text of a key of the type `key_type`.
-- No parameter is polymorphic, so another role cannot create an overload that matches a call better.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_insert(stream text, key text, key_type regtype, value bytea, headers jsonb)
RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE
    key_bytes CONSTANT bytea := coalesce(CASE WHEN key_type = 'bytea'::regtype THEN key::bytea ELSE convert_to(key, 'UTF8') END, '');
    row_cause text;
BEGIN
    -- Most records are far below every limit, which is much cheaper to see than whether a record is valid.
    IF (
        length(value) <= 500000 AND length(key_bytes) <= 1000
        AND (key_type = 'bytea'::regtype OR starts_with(key COLLATE "C", chr(92)) IS NOT TRUE)
        AND octet_length(stream) BETWEEN 1 AND 500 AND stream COLLATE "C" !~ '[^-./0-9A-Z_a-z]'
    ) IS NOT TRUE THEN
        PERFORM @schema@.pyramid_outbox_refuse_hex('key'::text, key) FROM pg_type WHERE oid = key_type AND typcategory = 'S';
        PERFORM @schema@.pyramid_outbox_check_record(stream, key_bytes, value, headers);
    ELSIF headers IS NOT NULL THEN
        -- 2,000 bytes hold fewer than 253 headers.
        IF (length(convert_to(headers::text, 'UTF8')) <= 2000 AND NOT jsonb_path_match(headers, 'strict $.*.type() != "string" || $.keyvalue().key == ""
            || $.keyvalue().key starts with "outbox-" || $.keyvalue().key starts with "pyramid."', silent => true)
        ) IS NOT TRUE THEN
            PERFORM @schema@.pyramid_outbox_check_record(stream, key_bytes, value, headers);
        END IF;
    END IF;

    -- Consumers would take the record for a row of the captured table, and a repair would delete its key. Both checks read
    -- only the cached catalog. The first one is cheaper, and finds the sequence that the first capture creates.
    IF to_regclass('@schema@.pyramid_captured_lastval') IS NOT NULL THEN
        IF @schema@.pyramid_outbox_is_captured(stream) THEN
            RAISE invalid_parameter_value USING MESSAGE =
                'pyramid_publish: the stream ' || stream || ' is only for the rows of a captured table. Publish to another stream, or change the table';
        END IF;
    END IF;

    -- Within the INSERT, this call would be prepared for each row, also outside of a handler.
    IF current_setting('pyramid.matched_push', true) <> '' THEN
        row_cause := @schema@.pyramid_outbox_count_new(stream);
    END IF;
    -- A tracked row draws no id before the commit, so the application's lastval() does not change.
    INSERT INTO @schema@.pyramid_outbox (stream, key, value, headers, is_tracked, id, xact_id, xact_start, cause)
    SELECT stream, key_bytes, value, headers, true, 0, pg_current_xact_id(), now(), row_cause
    WHERE @schema@.pyramid_outbox_will_queue();
    IF NOT FOUND THEN
        PERFORM @schema@.pyramid_outbox_insert_untracked(stream, key_bytes, value, headers);
    END IF;
    RETURN current_setting('pyramid.new_mark')::uuid;
END $$;
