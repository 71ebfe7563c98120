-- The tables and functions of outbox.py, for PostgreSQL 13 or later. See docs/guides/outbox.md.
--
-- Rows are sent in batches, which form a chain. A batch has a random name, and never changes its
-- rows or its predecessor. The stream's cursor is the name of the last batch that it has. If that
-- name is in outbox_batches, the stream therefore has the rows up to that batch, and no later ones.
--
-- Call each function as a transaction of its own. No lock then waits for a client.

CREATE TABLE IF NOT EXISTS outbox_batches (
    number bigint PRIMARY KEY,
    -- A number, a colon and a UUID. After a failover, another batch can get the same number, but not the same name.
    name text NOT NULL UNIQUE,
    record_count integer NOT NULL,
    -- The time of the last attempt.
    sent_at timestamptz NOT NULL DEFAULT now()
);

-- The oldest batch has no rows. It is the earliest point from which the outbox can continue.
INSERT INTO outbox_batches (number, name, record_count)
SELECT 0, '0:' || gen_random_uuid(), 0 WHERE NOT EXISTS (SELECT FROM outbox_batches);

CREATE TABLE IF NOT EXISTS outbox (
    -- The application sets a value, and optionally a key, each either as text or as bytes.
    key text,
    key_bytes bytea,
    value text,
    value_bytes bytea,

    -- The mark identifies a row. The id only orders rows, because a failover can reuse it.
    mark uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    id bigint GENERATED ALWAYS AS IDENTITY,
    batch bigint REFERENCES outbox_batches ON DELETE SET NULL,

    -- A row that the stream refuses would block all later ones.
    CONSTRAINT at_most_one_key CHECK (num_nonnulls(key, key_bytes) <= 1),
    CONSTRAINT exactly_one_value CHECK (num_nonnulls(value, value_bytes) = 1),
    CONSTRAINT key_bytes_max CHECK (length(coalesce(key_bytes, convert_to(key, 'UTF8'))) <= 2048),
    CONSTRAINT value_bytes_max CHECK (length(coalesce(value_bytes, convert_to(value, 'UTF8'))) <= 1000000)
);

-- CREATE INDEX IF NOT EXISTS would block the application's inserts even if the index exists.
DO $$ BEGIN
    IF to_regclass(quote_ident(current_schema) || '.outbox_waiting') IS NULL THEN
        CREATE INDEX outbox_waiting ON outbox (id) WHERE batch IS NULL;
        CREATE INDEX outbox_by_batch ON outbox (batch) WHERE batch IS NOT NULL;
    END IF;
END $$;

-- The first use stores the only row. Another stream or cursor would get all rows again.
CREATE TABLE IF NOT EXISTS outbox_destination (
    id integer PRIMARY KEY DEFAULT 1 CHECK (id = 1),
    stream text NOT NULL,
    cursor text NOT NULL
);

-- Lets one transaction at a time change the batches. The application's inserts never wait for it.
CREATE OR REPLACE FUNCTION outbox_lock() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    -- At a higher level, the caller would not see the changes of the lock's previous holder.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'the outbox needs a role whose default_transaction_isolation is read committed';
    END IF;
    SET LOCAL lock_timeout = '5s';
    -- The statistics of a queue are always out of date, and can make a full scan look cheap.
    SET LOCAL enable_seqscan = off;
    SET LOCAL enable_bitmapscan = off;
    PERFORM pg_advisory_xact_lock('outbox'::regclass::oid::integer, 0);
END $$;

-- Deletes some of the old rows, given that the stream has all batches up to `appended`.
CREATE OR REPLACE FUNCTION outbox_expire(appended bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    -- A recovery of the Writer can go back this far.
    retention CONSTANT interval := '1 day';
    batches_max CONSTANT integer := 10;
    second_oldest outbox_batches;
BEGIN
    FOR i IN 1..batches_max LOOP
        SELECT * INTO second_oldest FROM outbox_batches ORDER BY number OFFSET 1 LIMIT 1;
        EXIT WHEN NOT FOUND OR second_oldest.number > appended OR second_oldest.sent_at > now() - retention;
        DELETE FROM outbox WHERE batch = second_oldest.number;
        DELETE FROM outbox_batches WHERE number = second_oldest.number - 1;
    END LOOP;
END $$;

-- Returns the marks of the oldest waiting rows that fit into a batch. A larger row is sent alone.
CREATE OR REPLACE FUNCTION outbox_waiting_marks() RETURNS uuid[] LANGUAGE plpgsql AS $$
DECLARE
    rows_max CONSTANT integer := 1000;
    -- An append holds 2 MiB, which leaves room for the headers and the conversion to UTF-8.
    bytes_max CONSTANT integer := 512 * 1024;
BEGIN
    RETURN ARRAY(
        WITH oldest AS (
            SELECT id, mark, coalesce(octet_length(key), length(key_bytes), 0)
                           + coalesce(octet_length(value), length(value_bytes)) AS bytes
            FROM outbox WHERE batch IS NULL ORDER BY id LIMIT rows_max
        ), running AS (
            SELECT mark, count(*) OVER (ORDER BY id) AS total_rows, sum(bytes) OVER (ORDER BY id) AS total_bytes
            FROM oldest
        )
        SELECT mark FROM running WHERE total_rows = 1 OR total_bytes <= bytes_max
    );
END $$;

-- Stores a batch after `base_name`, in place of any later ones, whose rows then wait again.
-- Does nothing if the batch is known, or if its base is not. Returns the marks that have no row.
CREATE OR REPLACE FUNCTION outbox_store_batch(base_name text, batch_name text, marks uuid[])
RETURNS SETOF uuid LANGUAGE plpgsql AS $$
DECLARE
    base bigint;
BEGIN
    PERFORM outbox_lock();
    SELECT number INTO base FROM outbox_batches WHERE name = base_name;
    IF base IS NULL OR EXISTS (SELECT FROM outbox_batches WHERE name = batch_name) THEN
        RETURN;
    END IF;
    DELETE FROM outbox_batches WHERE number > base;
    INSERT INTO outbox_batches (number, name, record_count) VALUES (base + 1, batch_name, cardinality(marks));
    UPDATE outbox SET batch = base + 1 WHERE mark = ANY (marks);
    RETURN QUERY SELECT unnest(marks) EXCEPT SELECT mark FROM outbox WHERE batch = base + 1;
END $$;

-- Takes the stream's cursor, whose value is empty before the first append, and returns two names:
--   base_name    the last batch in the stream, or NULL if this database does not know it
--   batch_name   the batch to append next, or NULL if there is none
CREATE OR REPLACE FUNCTION outbox_next_batch(
    stream_name text, cursor_name text, cursor_value text, OUT base_name text, OUT batch_name text
) LANGUAGE plpgsql AS $$
DECLARE
    destination outbox_destination;
    base bigint;
    marks uuid[];
BEGIN
    PERFORM outbox_lock();
    SELECT * INTO destination FROM outbox_destination WHERE id = 1;
    IF destination.stream <> stream_name OR destination.cursor <> cursor_name THEN
        RAISE USING MESSAGE = concat('this outbox belongs to STREAM=', destination.stream, ' and CURSOR=', destination.cursor);
    END IF;

    IF cursor_value = '' THEN
        SELECT number, name INTO base, base_name FROM outbox_batches WHERE number = 0;
    ELSE
        SELECT number, name INTO base, base_name FROM outbox_batches WHERE name = cursor_value;
    END IF;
    IF base IS NULL THEN
        RETURN;
    END IF;
    -- By now, the stream is known to exist, and the cursor is not that of another database.
    IF destination IS NULL THEN
        INSERT INTO outbox_destination (stream, cursor) VALUES (stream_name, cursor_name);
    END IF;
    PERFORM outbox_expire(base);

    -- The next batch exists if its append is in flight, has failed, or was lost in a recovery.
    UPDATE outbox_batches SET sent_at = now()
    WHERE number = base + 1 AND record_count = (SELECT count(*) FROM outbox WHERE batch = base + 1)
    RETURNING name INTO batch_name;
    IF FOUND THEN
        RETURN;
    END IF;
    -- If a failover has lost some of its rows, the others and all later rows need new batches.
    DELETE FROM outbox_batches WHERE number > base;

    marks := outbox_waiting_marks();
    IF cardinality(marks) > 0 THEN
        batch_name := (base + 1) || ':' || gen_random_uuid();
        PERFORM outbox_store_batch(base_name, batch_name, marks);
    END IF;
END $$;

-- Returns the records of a batch in order, or none if it has been replaced.
-- This is a call of its own, so that the lock is free while a large result is sent.
CREATE OR REPLACE FUNCTION outbox_records(batch_name text)
RETURNS TABLE (mark text, key bytea, value bytea) LANGUAGE sql AS $$
    -- A client on a lost node would otherwise keep its snapshot, and so hold back VACUUM.
    SET LOCAL tcp_user_timeout = '10s';
    SET LOCAL enable_seqscan = off;
    SELECT mark::text, coalesce(key_bytes, convert_to(key, 'UTF8'), ''), coalesce(value_bytes, convert_to(value, 'UTF8'))
    FROM outbox WHERE batch = (SELECT number FROM outbox_batches WHERE name = batch_name) ORDER BY id;
$$;
