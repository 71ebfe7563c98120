-- The outbox. Every revision keeps the functions that the supported older pushers call.

PERFORM pyramid_create_table('pyramid_outbox', $table$(
    stream text COLLATE "C" NOT NULL,
    key bytea NOT NULL DEFAULT '',
    value bytea NOT NULL,
    headers jsonb CHECK (jsonb_typeof(headers) = 'object'),
    -- The mark identifies a row. The id only orders rows, because a failover can reuse it.
    mark uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    id bigint GENERATED ALWAYS AS IDENTITY,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    -- The number of the row's batch, or NULL while it waits for one.
    batch bigint
)$table$);

-- The batches of a stream form a chain. A batch never changes its predecessor or gains a row, and the
-- stream's cursor is the name of its last one. If that name is in this table, the stream therefore
-- has the rows up to that batch, and no later ones. The oldest batch has no rows.
PERFORM pyramid_create_table('pyramid_outbox_batches', $table$(
    stream text COLLATE "C",
    number bigint,
    -- The number, a colon and a UUID, whose first eight digits are the same in the whole chain.
    -- After a failover, another batch can get the same number.
    name text NOT NULL,
    record_count integer NOT NULL,
    -- The full name of the stream, a space, and the name of the cursor.
    destination text NOT NULL,
    -- The time of the last attempt.
    sent_at timestamptz NOT NULL DEFAULT now(),
    -- The time from which the Writer's archive had the batch. It is NULL only at the end of a chain.
    archived_at timestamptz,
    -- Whether the cursor has ever named this batch. It is only maintained for batch 1.
    was_sent boolean NOT NULL DEFAULT false,
    PRIMARY KEY (stream, number)
)$table$);

PERFORM pyramid_create_table('pyramid_outbox_settings', $table$(
    -- Each database that feeds a stream needs its own cursor there.
    cursor text NOT NULL DEFAULT 'outbox' CHECK (cursor ~ '^[A-Za-z0-9_.-]{1,128}$' AND cursor <> 'outbox-paused'),
    -- How long a row stays after it was archived. A copy of the Writer's bucket must not lag by more.
    retention interval NOT NULL DEFAULT '1 day' CHECK (retention >= interval '0'),
    -- The name of each chain's first batch is derived from this, so a backup from before then finds it.
    database_id uuid NOT NULL DEFAULT gen_random_uuid(),
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row)
)$table$);

IF NOT EXISTS (SELECT FROM pyramid_outbox_settings) THEN
    INSERT INTO pyramid_outbox_settings DEFAULT VALUES ON CONFLICT DO NOTHING;
END IF;

-- CREATE INDEX IF NOT EXISTS would block the application's inserts even if the index exists.
IF to_regclass('pyramid_outbox_waiting') IS NULL THEN
    CREATE INDEX pyramid_outbox_waiting ON pyramid_outbox (stream, id) WHERE batch IS NULL;
END IF;
IF to_regclass('pyramid_outbox_by_batch') IS NULL THEN
    CREATE INDEX pyramid_outbox_by_batch ON pyramid_outbox (stream, batch) WHERE batch IS NOT NULL;
END IF;

-- In another stream, the number of a row's batch could mean that it was sent.
CREATE OR REPLACE FUNCTION pyramid_outbox_guard() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM pyramid_outbox_batches WHERE stream = OLD.stream AND number = OLD.batch) THEN
        RAISE integrity_constraint_violation USING MESSAGE =
            'this row belongs to a batch of ' || OLD.stream || '. To send it to another stream, also set batch = NULL. '
            || 'To rename the stream, update pyramid_outbox_batches first, in the same transaction';
    END IF;
    RETURN NEW;
END $$;

IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'pyramid_outbox'::regclass AND tgname = 'pyramid_outbox_guard') THEN
    CREATE TRIGGER pyramid_outbox_guard BEFORE UPDATE OF stream ON pyramid_outbox FOR EACH ROW
        WHEN (NEW.stream <> OLD.stream AND NEW.batch IS NOT NULL) EXECUTE FUNCTION pyramid_outbox_guard();
END IF;

-- Adds a record to the outbox, and returns its mark. A key that is not bytea is sent as its text.
-- `headers` is a JSON object of strings.
CREATE OR REPLACE FUNCTION pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value bytea DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE
    stream_bytes_max CONSTANT integer := 512;
    key_bytes_max CONSTANT integer := 2048;
    -- These three leave room for the key, the encoding and the outbox's own headers.
    content_bytes_max CONSTANT integer := 1000000;
    headers_max CONSTANT integer := 254;
    header_names_bytes_max CONSTANT integer := 32000;

    stream_bytes CONSTANT bytea := convert_to(stream, 'UTF8');
    key_bytes bytea := '';
    content_bytes bigint := length(value);
    header_totals record;
    problem text;
    new_mark CONSTANT uuid := gen_random_uuid();
BEGIN
    IF pg_typeof(key) = 'bytea'::regtype THEN
        key_bytes := coalesce(key::text::bytea, '');
    ELSIF key IS NOT NULL THEN
        key_bytes := convert_to(key::text, 'UTF8');
    END IF;

    IF jsonb_typeof(headers) = 'object' THEN
        SELECT count(*) AS count,
               coalesce(sum(length(convert_to(name, 'UTF8'))), 0) AS names_bytes,
               coalesce(sum(length(convert_to(content #>> '{}', 'UTF8'))), 0) AS values_bytes,
               bool_or(jsonb_typeof(content) <> 'string') AS has_other_type,
               bool_or(name IN ('', 'outbox-mark', 'outbox-batch') OR starts_with(name, 'pyramid.')) AS has_reserved_name
        INTO header_totals FROM jsonb_each(headers) AS header (name, content);
        content_bytes := content_bytes + header_totals.names_bytes + header_totals.values_bytes;
        problem := CASE
            WHEN header_totals.has_other_type THEN 'headers must be a JSON object of strings'
            WHEN header_totals.has_reserved_name THEN
                'a header name is empty or reserved, as outbox-mark, outbox-batch and pyramid.* are'
            WHEN header_totals.count > headers_max OR header_totals.names_bytes > header_names_bytes_max THEN
                concat('a record may have ', headers_max, ' headers, with ', header_names_bytes_max, ' bytes of names')
        END;
    ELSIF headers IS NOT NULL THEN
        problem := 'headers must be a JSON object of strings';
    END IF;

    problem := CASE
        -- The pattern is in hexadecimal UTF-8, so that it works with every encoding of the database.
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

    -- A dump sets the sequence after its rows, so this row would overtake them. The indexes come last.
    IF to_regclass('pyramid_outbox_waiting') IS NULL THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'pyramid_publish: the outbox is incomplete. Retry when the dump is loaded, or apply `pyramid sql` again';
    END IF;

    INSERT INTO pyramid_outbox (stream, key, value, headers, mark) VALUES (stream, key_bytes, value, headers, new_mark);
    RETURN new_mark;
END $$;

-- PostgreSQL chooses this form for a value without a type.
CREATE OR REPLACE FUNCTION pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value text DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RETURN pyramid_publish(stream, key, convert_to(value, 'UTF8'), headers);
END $$;

CREATE OR REPLACE FUNCTION pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value json DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RETURN pyramid_publish(stream, key, convert_to(value::text, 'UTF8'), headers);
END $$;

CREATE OR REPLACE FUNCTION pyramid_publish(
    stream text, key anycompatible DEFAULT NULL::text, value jsonb DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RETURN pyramid_publish(stream, key, convert_to(value::text, 'UTF8'), headers);
END $$;

-- Without this form, a missing value would be reported as an ambiguous call.
CREATE OR REPLACE FUNCTION pyramid_publish(stream text, key text) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
    RAISE invalid_parameter_value USING MESSAGE =
        'pyramid_publish: the value is missing. The second argument is the key, so write value => before the value';
END $$;

-- The other functions are for the pusher. It calls each as a transaction of its own, so no lock waits
-- for the network.

-- Returns the settings, unless a dump is being loaded. A dump creates the indexes after the rows.
CREATE OR REPLACE FUNCTION pyramid_outbox_check() RETURNS pyramid_outbox_settings LANGUAGE plpgsql AS $$
DECLARE
    settings pyramid_outbox_settings;
BEGIN
    -- A standby would show an idle outbox forever.
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'the outbox needs a primary, but this server is read-only';
    END IF;
    SELECT * INTO settings FROM pyramid_outbox_settings;
    IF NOT FOUND OR num_nulls(
        to_regclass('pyramid_outbox_pkey'), to_regclass('pyramid_outbox_waiting'), to_regclass('pyramid_outbox_by_batch'),
        to_regclass('pyramid_outbox_batches_pkey')
    ) > 0 THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'the outbox is incomplete, because an index or the row of pyramid_outbox_settings is missing';
    END IF;
    RETURN settings;
END $$;

-- Lets one transaction at a time change a chain. The application's inserts never wait for it.
CREATE OR REPLACE FUNCTION pyramid_outbox_lock(stream_name text) RETURNS pyramid_outbox_settings LANGUAGE plpgsql AS $$
BEGIN
    -- At a higher level, the caller would not see the changes of the lock's previous holder.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE invalid_transaction_state USING MESSAGE = 'the outbox needs the isolation level read committed';
    END IF;
    PERFORM pg_advisory_xact_lock(hashtextextended(stream_name, 'pyramid_outbox'::regclass::bigint));
    RETURN pyramid_outbox_check();
END $$;

-- Returns the number of a batch, or NULL if it is unknown. An empty name is a missing cursor.
CREATE OR REPLACE FUNCTION pyramid_outbox_number(stream_name text, batch_name text) RETURNS bigint
STABLE LANGUAGE plpgsql AS $$
DECLARE
    prefix CONSTANT bigint := CASE WHEN batch_name = '' THEN '0' ELSE substring(batch_name FROM '^([0-9]{1,18}):') END;
BEGIN
    RETURN (SELECT number FROM pyramid_outbox_batches WHERE stream = stream_name AND number = prefix AND batch_name IN (name, ''));
END $$;

-- Returns an upper bound for the size of the encoded headers.
CREATE OR REPLACE FUNCTION pyramid_outbox_header_bytes(headers jsonb) RETURNS bigint STRICT STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN (SELECT sum(length(convert_to(concat(key, value), 'UTF8')) + 12) FROM jsonb_each_text(headers));
END $$;

CREATE OR REPLACE FUNCTION pyramid_outbox_measure(
    stream_name text, batch_number bigint, OUT row_count bigint, OUT bytes bigint, OUT first_mark text
) STABLE LANGUAGE plpgsql AS $$
BEGIN
    SELECT count(*), sum(length(key)::bigint + length(value) + coalesce(pyramid_outbox_header_bytes(headers), 0)),
           (array_agg(mark))[1]
    INTO row_count, bytes, first_mark FROM pyramid_outbox WHERE stream = stream_name AND batch = batch_number;
END $$;

-- Ends a chain at `base`. The rows of the later batches wait again.
CREATE OR REPLACE FUNCTION pyramid_outbox_cut(stream_name text, base bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM pyramid_outbox_batches WHERE stream = stream_name AND number > base;
    UPDATE pyramid_outbox SET batch = NULL WHERE stream = stream_name AND batch > base;
END $$;

-- Removes a batch that cannot be sent as it is, and all later ones.
CREATE OR REPLACE FUNCTION pyramid_outbox_discard(stream_name text, batch_name text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    base bigint;
BEGIN
    PERFORM pyramid_outbox_lock(stream_name);
    base := pyramid_outbox_number(stream_name, batch_name) - 1;
    IF EXISTS (SELECT FROM pyramid_outbox_batches WHERE stream = stream_name AND number = base) THEN
        PERFORM pyramid_outbox_cut(stream_name, base);
    END IF;
END $$;

-- Stores a batch after `base_name`, in place of any later ones. Does nothing if the batch is known,
-- or if its base is not. Returns the marks that have no row.
CREATE OR REPLACE FUNCTION pyramid_outbox_store_batch(
    stream_name text, new_destination text, base_name text, batch_name text, marks uuid[]
) RETURNS SETOF uuid LANGUAGE plpgsql AS $$
DECLARE
    base bigint;
    stored_count bigint;
BEGIN
    PERFORM pyramid_outbox_lock(stream_name);
    base := pyramid_outbox_number(stream_name, base_name);
    IF base IS NULL OR pyramid_outbox_number(stream_name, batch_name) IS NOT NULL THEN
        RETURN;
    END IF;
    PERFORM pyramid_outbox_cut(stream_name, base);
    INSERT INTO pyramid_outbox_batches (stream, number, name, record_count, destination)
    VALUES (stream_name, base + 1, batch_name, cardinality(marks), new_destination);
    UPDATE pyramid_outbox SET batch = base + 1 WHERE mark = ANY (marks) AND stream = stream_name;
    GET DIAGNOSTICS stored_count = ROW_COUNT;
    IF stored_count < cardinality(marks) THEN
        RETURN QUERY SELECT unnest(marks) EXCEPT SELECT mark FROM pyramid_outbox WHERE mark = ANY (marks);
    END IF;
END $$;

-- Takes the stream's cursor, whose value is empty if it is missing, and returns:
--   base_name          the last batch in the stream, or NULL if this database does not know it
--   batch_name         the batch to append next, or NULL if there is none
--   other_destination  where the rows were sent before, if they would now be sent again
--   other_stream       the stream whose chain has the cursor's batch, if this one has no chain yet
--   was_sent           whether the cursor is missing although it once existed
--   is_changed         whether the next batch has lost rows or has grown, and must be discarded
CREATE OR REPLACE FUNCTION pyramid_outbox_next_batch(
    stream_name text, new_destination text, cursor_value text,
    OUT base_name text, OUT batch_name text, OUT row_count bigint, OUT bytes bigint, OUT first_mark text,
    OUT oldest_number bigint, OUT other_destination text, OUT other_stream text, OUT was_sent boolean, OUT is_changed boolean
) LANGUAGE plpgsql AS $$
DECLARE
    rows_max CONSTANT integer := 1000;
    -- A larger row is sent alone.
    bytes_max CONSTANT integer := 524288;
    settings CONSTANT pyramid_outbox_settings := pyramid_outbox_lock(stream_name);
    base bigint;
    seed bytea;
    successor pyramid_outbox_batches;
    marks uuid[];
BEGIN
    SELECT number INTO oldest_number FROM pyramid_outbox_batches WHERE stream = stream_name ORDER BY number LIMIT 1;
    IF NOT FOUND THEN
        -- A stream that was restored under a new name has the cursor of the old one.
        IF cursor_value <> '' THEN
            SELECT stream INTO other_stream FROM pyramid_outbox_batches WHERE name = cursor_value LIMIT 1;
            IF FOUND THEN
                RETURN;
            END IF;
        END IF;
        -- Chains share no name, because a relay can copy the headers of one stream into another.
        seed := convert_to(concat_ws(' ', settings.database_id, settings.cursor, stream_name), 'UTF8');
        oldest_number := 0;
        INSERT INTO pyramid_outbox_batches (stream, number, name, record_count, destination, archived_at)
        VALUES (stream_name, 0, '0:' || left(encode(sha256(seed), 'hex'), 32)::uuid, 0, new_destination, now());
    END IF;
    IF cursor_value = '' THEN
        SELECT nullif(destination, new_destination) INTO other_destination FROM pyramid_outbox_batches
        WHERE stream = stream_name AND number > 0 ORDER BY number DESC LIMIT 1;
    END IF;
    base := pyramid_outbox_number(stream_name, cursor_value);
    IF base IS NULL OR other_destination IS NOT NULL THEN
        RETURN;
    END IF;
    SELECT name INTO base_name FROM pyramid_outbox_batches WHERE stream = stream_name AND number = base;

    IF base = 1 THEN
        UPDATE pyramid_outbox_batches AS b SET was_sent = true WHERE stream = stream_name AND number = 1 AND NOT b.was_sent;
    END IF;
    was_sent := cursor_value = '' AND EXISTS (
        SELECT FROM pyramid_outbox_batches AS b WHERE stream = stream_name AND number IN (1, 2) AND (number = 2 OR b.was_sent)
    );

    -- The next batch exists if its append is in flight, has failed, or was lost in a recovery.
    SELECT * INTO successor FROM pyramid_outbox_batches WHERE stream = stream_name AND number = base + 1;
    IF FOUND THEN
        SELECT * INTO row_count, bytes, first_mark FROM pyramid_outbox_measure(stream_name, base + 1);
        IF row_count = successor.record_count AND (row_count = 1 OR bytes <= bytes_max) THEN
            IF successor.archived_at IS NOT NULL THEN
                UPDATE pyramid_outbox_batches SET archived_at = NULL WHERE stream = stream_name AND number > base;
            END IF;
            UPDATE pyramid_outbox_batches SET sent_at = now() WHERE stream = stream_name AND number = base + 1;
        ELSE
            -- The caller's cursor may be stale, so it must win the stream before it discards the batch.
            is_changed := true;
        END IF;
        batch_name := successor.name;
        RETURN;
    END IF;
    PERFORM pyramid_outbox_cut(stream_name, base);

    marks := ARRAY(
        WITH oldest AS (
            SELECT id, mark, length(key)::bigint + length(value) + coalesce(pyramid_outbox_header_bytes(headers), 0) AS size
            FROM pyramid_outbox WHERE stream = stream_name AND batch IS NULL ORDER BY id LIMIT rows_max
        ), running AS (
            SELECT mark, row_number() OVER so_far AS total_rows, sum(size) OVER so_far AS total_bytes
            FROM oldest WINDOW so_far AS (ORDER BY id ROWS UNBOUNDED PRECEDING)
        )
        SELECT mark FROM running WHERE total_rows = 1 OR total_bytes <= bytes_max
    );
    IF cardinality(marks) > 0 THEN
        batch_name := (base + 1) || ':' || left(split_part(base_name, ':', 2), 8) || substr(gen_random_uuid()::text, 9);
        PERFORM pyramid_outbox_store_batch(stream_name, new_destination, base_name, batch_name, marks);
    END IF;
    SELECT * INTO row_count, bytes, first_mark FROM pyramid_outbox_measure(stream_name, base + 1);
END $$;

-- Returns the records of a batch in order, or none if it was replaced or has more than `bytes_max`.
-- This is a call of its own, so that the lock is free while a large result is sent.
CREATE OR REPLACE FUNCTION pyramid_outbox_records(stream_name text, batch_name text, bytes_max bigint)
RETURNS TABLE (mark text, key bytea, value bytea, header_names text[], header_values text[])
-- All statements of a stable function have the same snapshot.
STABLE LANGUAGE plpgsql AS $$
DECLARE
    batch_number CONSTANT bigint := pyramid_outbox_number(stream_name, batch_name);
BEGIN
    -- A client on a lost node would otherwise keep its snapshot, and so hold back VACUUM.
    PERFORM set_config('tcp_user_timeout', '10s', true);
    IF (pyramid_outbox_measure(stream_name, batch_number)).bytes <= bytes_max THEN
        RETURN QUERY
        SELECT outbox.mark::text, outbox.key, outbox.value, header_lists.names, header_lists.contents
        FROM pyramid_outbox AS outbox, LATERAL (
            SELECT array_agg(name) AS names, array_agg(coalesce(content, '')) AS contents
            FROM jsonb_each_text(outbox.headers) AS header (name, content)
        ) AS header_lists
        WHERE outbox.stream = stream_name AND outbox.batch = batch_number ORDER BY outbox.id;
    END IF;
END $$;

-- Notes that the Writer has archived the chain up to `archived_name`, and deletes some of the rows
-- whose retention has passed. Returns whether another call has more to do.
CREATE OR REPLACE FUNCTION pyramid_outbox_expire(stream_name text, archived_name text) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    batches_max CONSTANT integer := 1000;
    rows_max CONSTANT integer := 5000;
    settings CONSTANT pyramid_outbox_settings := pyramid_outbox_lock(stream_name);
    archived CONSTANT bigint := pyramid_outbox_number(stream_name, archived_name);
    noted bigint;
    oldest bigint;
    expired bigint;
BEGIN
    IF archived IS NULL THEN
        RETURN false;
    END IF;
    SELECT number INTO oldest FROM pyramid_outbox_batches WHERE stream = stream_name ORDER BY number LIMIT 1;
    SELECT number INTO noted FROM pyramid_outbox_batches
    WHERE stream = stream_name AND number <= archived AND archived_at IS NOT NULL ORDER BY number DESC LIMIT 1;
    noted := coalesce(noted, oldest - 1);
    UPDATE pyramid_outbox_batches SET archived_at = now()
    WHERE stream = stream_name AND number > noted AND number <= least(archived, noted + batches_max);

    WITH running AS (
        SELECT number, coalesce(archived_at <= now() - settings.retention, false) AS is_due,
               sum(record_count) OVER (ORDER BY number ROWS UNBOUNDED PRECEDING) AS total_rows
        FROM pyramid_outbox_batches WHERE stream = stream_name AND number > oldest AND number <= least(archived, oldest + batches_max)
    )
    -- LIMIT ends the scan at the first batch that stays.
    SELECT number - 1 INTO expired FROM running WHERE NOT is_due OR total_rows > rows_max ORDER BY number LIMIT 1;
    expired := coalesce(expired, least(archived, oldest + batches_max));

    DELETE FROM pyramid_outbox WHERE stream = stream_name AND batch > oldest AND batch <= expired;
    DELETE FROM pyramid_outbox_batches WHERE stream = stream_name AND number >= oldest AND number < expired;
    RETURN archived > noted + batches_max OR EXISTS (
        SELECT FROM pyramid_outbox_batches
        WHERE stream = stream_name AND number = expired + 1 AND number <= archived AND archived_at <= now() - settings.retention
    );
END $$;

-- Returns what there is to do for each stream, and changes nothing. `cursors` has the last values
-- that the caller has read, or NULL. `with_backlog` adds the unsent rows, also those of other streams.
CREATE OR REPLACE FUNCTION pyramid_outbox_poll(streams text[], cursors text[], with_backlog boolean)
RETURNS TABLE (
    stream text, cursor_name text, last_batch text, has_waiting boolean, needs_expiry boolean,
    unsent_rows bigint, oldest_age_ms bigint
) LANGUAGE plpgsql AS $$
DECLARE
    counted_rows_max CONSTANT integer := 10000;
    other_streams_max CONSTANT integer := 100;
    settings CONSTANT pyramid_outbox_settings := pyramid_outbox_check();
    other text := '';
    oldest_waiting timestamptz;
    oldest_batched timestamptz;
    last_archived_at timestamptz;
    sent bigint;
BEGIN
    cursor_name := settings.cursor;

    -- Each step reads one index entry, however many rows a stream has.
    WHILE with_backlog AND cardinality(streams) < cardinality(cursors) + other_streams_max LOOP
        SELECT o.stream INTO other FROM pyramid_outbox o WHERE o.batch IS NULL AND o.stream > other ORDER BY o.stream LIMIT 1;
        EXIT WHEN NOT FOUND;
        IF other <> ALL (streams) THEN
            streams := streams || other;
        END IF;
    END LOOP;

    FOR i IN 1..cardinality(streams) LOOP
        stream := streams[i];
        SELECT o.created_at INTO oldest_waiting FROM pyramid_outbox o WHERE o.stream = streams[i] AND o.batch IS NULL ORDER BY o.id LIMIT 1;
        has_waiting := FOUND;
        SELECT b.name, b.archived_at INTO last_batch, last_archived_at FROM pyramid_outbox_batches b
        WHERE b.stream = streams[i] ORDER BY b.number DESC LIMIT 1;
        needs_expiry := FOUND AND (last_archived_at IS NULL OR coalesce((
            SELECT b.archived_at <= now() - settings.retention FROM pyramid_outbox_batches b
            WHERE b.stream = streams[i] ORDER BY b.number OFFSET 1 LIMIT 1
        ), false));

        IF with_backlog THEN
            sent := pyramid_outbox_number(streams[i], cursors[i]);
            -- Without a cursor, only the archive proves that a batch was sent.
            IF sent IS NULL THEN
                SELECT min(number) - 1 INTO sent FROM (
                    SELECT b.number, b.archived_at FROM pyramid_outbox_batches b
                    WHERE b.stream = streams[i] ORDER BY b.number DESC LIMIT 1000
                ) AS latest WHERE archived_at IS NULL;
            END IF;
            SELECT count(*), min(created_at) INTO unsent_rows, oldest_batched FROM (
                SELECT o.created_at FROM pyramid_outbox o WHERE o.stream = streams[i] AND o.batch > sent ORDER BY o.batch LIMIT counted_rows_max
            ) AS batched;
            unsent_rows := unsent_rows + (SELECT count(*) FROM (
                SELECT FROM pyramid_outbox o WHERE o.stream = streams[i] AND o.batch IS NULL LIMIT counted_rows_max - unsent_rows
            ) AS waiting);
            oldest_age_ms := greatest(0, 1000 * extract(epoch FROM clock_timestamp() - least(oldest_waiting, oldest_batched)));
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

DECLARE
    entry_point record;
BEGIN
    FOR entry_point IN
        SELECT pg_proc.oid::regprocedure AS signature, proname FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
        WHERE nspname = current_schema() AND proname IN (
            'pyramid_publish', 'pyramid_outbox_poll', 'pyramid_outbox_next_batch', 'pyramid_outbox_records',
            'pyramid_outbox_store_batch', 'pyramid_outbox_discard', 'pyramid_outbox_expire', 'pyramid_outbox_guard'
        )
    LOOP
        -- The functions find their tables whatever the caller's search_path is.
        EXECUTE 'ALTER FUNCTION ' || entry_point.signature || ' SET search_path = ' || quote_ident(current_schema()) || ', pg_temp';
        -- The statistics of a queue are always out of date, and can make a full scan look cheap.
        IF entry_point.proname <> 'pyramid_publish' THEN
            EXECUTE 'ALTER FUNCTION ' || entry_point.signature
                || ' SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET lock_timeout = 1500';
        END IF;
    END LOOP;
END;
