-- The backfill, which publishes the rows that a table had before its capture.
--
-- A step locks no row of the table. It locks the stream's chain, and reads the waiting changes and the next rows in one
-- snapshot. Both become batches at once, the changes first. Every change that the snapshot lacks is thus sent later.

-- Fails unless the session's role may send. The SECURITY DEFINER functions of a capture call this first.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_check_sender() RETURNS void STABLE LANGUAGE plpgsql AS $$
DECLARE
    caller CONSTANT name := coalesce(nullif(current_setting('role'), 'none'), session_user);
BEGIN
    IF NOT (has_table_privilege(caller, '@schema@.pyramid_outbox', 'SELECT') AND has_table_privilege(caller, '@schema@.pyramid_outbox_streams', 'UPDATE')) THEN
        RAISE insufficient_privilege USING MESSAGE = 'permission denied to read captured tables; '
            'as the owner of Pyramid''s tables, run SELECT @schema@.pyramid_grant(' || quote_literal(caller) || ', ''send'')';
    END IF;
END $$;

-- Returns the query for the records of the 1,000 rows after the key $1, in the order of the primary key. $1 is NULL at
-- the start. With `is_lookup`, the query instead returns the record with the key $1.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_query(stream_name text, member regclass, is_lookup boolean) RETURNS text
STABLE LANGUAGE plpgsql AS $$
DECLARE
    source CONSTANT regclass := @schema@.pyramid_outbox_capture_source(stream_name);
    key_text CONSTANT text := @schema@.pyramid_outbox_capture_expression(stream_name, '_key');
    -- The planner does not inline pyramid_outbox_capture_bytes around a large expression.
    to_bytes CONSTANT text := CASE getdatabaseencoding() WHEN 'UTF8' THEN 'convert_to(@text@, ''UTF8'')' ELSE '@schema@.pyramid_outbox_capture_convert(@text@)' END;
    selection CONSTANT text := concat(
        '(SELECT ', replace(to_bytes, '@text@', key_text), ', ', replace(to_bytes, '@text@', @schema@.pyramid_outbox_capture_expression(stream_name, '_value')),
        ' FROM ', member, ' AS pyramid_row WHERE '
    );
    part record;
    parsed text;
    is_equal text := '';
    ranges text[] := '{}';
    ending text;
BEGIN
    -- Each column of the key gives one range of the index. A comparison of rows would need one operator for all columns.
    FOR part IN SELECT *, count(*) OVER () AS part_count FROM @schema@.pyramid_outbox_capture_key(source) ORDER BY place LOOP
        parsed := CASE part.part_count WHEN 1 THEN '$1' ELSE '($1::json ->> ' || part.place - 1 || ')' END || '::' || part.column_type;
        ranges := concat(is_equal, 'pyramid_row.', part.column_name, part.operator, '>) ', parsed) || ranges;
        is_equal := concat(is_equal, 'pyramid_row.', part.column_name, part.operator, '=) ', parsed, ' AND ');
        ending := concat(coalesce(ending || ', ', ' ORDER BY '), 'pyramid_row.', part.column_name);
    END LOOP;
    IF is_lookup THEN
        RETURN concat(selection, is_equal, '(', key_text, ') = $1)');
    END IF;
    ending := ending || ' LIMIT 1000)';
    RETURN concat(selection, '$1 IS NULL', ending, ' UNION ALL ', selection, array_to_string(ranges, ending || ' UNION ALL ' || selection), ending, ' LIMIT 1000');
END $$;

-- Returns the value for a key with a query for a lookup, or an empty value if the table has no such row.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_look_up(query text, key bytea) RETURNS bytea STABLE LANGUAGE plpgsql AS $$
DECLARE
    content bytea;
BEGIN
    EXECUTE query INTO key, content USING convert_from(key, 'UTF8');
    RETURN coalesce(content, '');
-- The key is from a time when the primary key had other columns or types.
EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
    RETURN '';
END $$;

-- Reads as many rows as fit into a batch: those after `after_key`, or those with the `wanted` keys. `misfit` is set if
-- no record can hold the first row. All statements of a stable function have one snapshot, so `waiting` has exactly
-- the unsent changes that the rows include, or the first 1,000 of them.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_read(
    stream_name text, member regclass, after_key bytea, wanted bytea[],
    OUT waiting uuid[], OUT keys bytea[], OUT contents bytea[], OUT bytes bigint, OUT is_last boolean, OUT misfit text
) STABLE LANGUAGE plpgsql AS $$
DECLARE
    rows_max CONSTANT integer := 1000;
    bytes_max CONSTANT integer := 524288;
    bound CONSTANT bigint := coalesce((SELECT id_bound FROM @schema@.pyramid_outbox_last_batch(stream_name)), 0);
    query CONSTANT text := @schema@.pyramid_outbox_capture_query(stream_name, member, wanted IS NOT NULL);
    key bytea;
    content bytea;
BEGIN
    waiting := ARRAY(SELECT mark FROM @schema@.pyramid_outbox_waiting(stream_name, bound, rows_max) ORDER BY id, mark LIMIT rows_max);
    keys := '{}';
    contents := '{}';
    bytes := 0;
    is_last := true;
    -- Unlike one aggregate, the loop stops reading when the batch is full, however large the rows are.
    FOR key, content IN EXECUTE CASE WHEN wanted IS NULL THEN query
        ELSE 'SELECT key, @schema@.pyramid_outbox_capture_look_up($2, key) FROM unnest($3) AS key' END
        USING convert_from(after_key, 'UTF8'), query, wanted[1 : rows_max]
    LOOP
        misfit := @schema@.pyramid_outbox_capture_misfit(key, content);
        IF misfit IS NOT NULL OR bytes > 0 AND bytes + length(key) + length(content) > bytes_max THEN
            is_last := false;
            EXIT;
        END IF;
        bytes := bytes + length(key) + length(content);
        keys := array_append(keys, key);
        contents := array_append(contents, content);
    END LOOP;
    is_last := is_last AND cardinality(keys) < rows_max;
    IF cardinality(keys) > 0 THEN
        misfit := NULL;
    END IF;
END $$;

-- Adds a batch with these rows, if there are any, to the end of a locked chain.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_add_batch(stream_name text, new_marks uuid[], is_of_backfill boolean, server_since bigint)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO @schema@.pyramid_outbox_batches
        (stream, number, name, record_count, marks, is_backfill, number_bound, id_bound, last_id, settling_id, settling_xid)
    SELECT stream, number + 1, @schema@.pyramid_outbox_next_name(number, name, server_since), cardinality(new_marks), new_marks, is_of_backfill,
        number_bound, id_bound, greatest(last_id, @schema@.pyramid_outbox_drawn_id()), settling_id, settling_xid
    FROM @schema@.pyramid_outbox_last_batch(stream_name) WHERE cardinality(new_marks) > 0;
END $$;

-- Returns whether a locked chain may get a step's batches now. If so, a stream with this cursor lacks at most
-- `unsent_max` batches, and one more with live changes, which go first. The arguments are those of pyramid_outbox_next_batch.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_may_backfill(
    stream_name text, caller_id uuid, new_target text, target_epoch numeric, cursor_value text, unsent_max integer
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    unarchived_batches_max CONSTANT integer := 1000;
    last_number bigint := (SELECT number FROM @schema@.pyramid_outbox_last_batch(stream_name));
    archived bigint;
BEGIN
    IF last_number IS NULL AND cursor_value = '' THEN
        PERFORM @schema@.pyramid_outbox_start_chain(stream_name, caller_id);
        last_number := 0;
    END IF;
    IF (last_number - @schema@.pyramid_outbox_number(stream_name, cursor_value) <= unsent_max) IS NOT TRUE
        OR (SELECT is_new_copy FROM @schema@.pyramid_outbox_settings WHERE is_only_row) OR @schema@.pyramid_outbox_is_stopped(stream_name)
        -- The check of an erasure takes all rows in unsent batches for older than that erasure.
        OR EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name AND erasures -> 'check' IS NOT NULL)
    THEN
        RETURN false;
    END IF;
    -- While the Writer cannot archive, the rows would fill the disk.
    archived := @schema@.pyramid_outbox_last_archived(stream_name);
    IF last_number - archived > unarchived_batches_max AND EXISTS (
        SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = archived + 1 AND sent_at < now() - interval '1 minute'
    ) THEN
        RETURN false;
    END IF;
    RETURN (@schema@.pyramid_outbox_next_batch(stream_name, caller_id, new_target, target_epoch, cursor_value)).outcome IN ('nothing', 'batch');
END $$;

-- Runs one step of a backfill. With `wanted`, it instead publishes the current state of the first `row_count` of these
-- keys, for a repair. `last_number` is the number of the chain's last batch afterwards, or NULL if the step has to wait.
-- The function is SECURITY DEFINER, so the pusher's role needs no access to the table, and sees only the listed columns.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_backfill(
    stream_name text, caller_id uuid, new_target text, target_epoch numeric, cursor_value text, wanted bytea[],
    OUT last_number bigint, OUT row_count integer, OUT bytes bigint, OUT share real
) SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
    is_backfill CONSTANT boolean := wanted IS NULL;
    -- A repair reads the cursor while the pusher moves it.
    unsent_max CONSTANT integer := CASE WHEN is_backfill THEN 0 ELSE 20 END;
    settings @schema@.pyramid_outbox_settings;
    chain @schema@.pyramid_outbox_streams;
    capture record;
    member regclass;
    page record;
    first_mark text;
    marks uuid[];
BEGIN
    PERFORM @schema@.pyramid_outbox_check_sender();
    settings := @schema@.pyramid_outbox_check();
    PERFORM @schema@.pyramid_outbox_drawn_id();
    row_count := 0;
    bytes := 0;
    share := coalesce(settings.backfill_share, 0);
    IF (settings.database_id = caller_id) IS NOT TRUE THEN
        RETURN;
    END IF;
    -- Lock each table before a snapshot reads it, because a rewritten table looks empty to older snapshots.
    member := @schema@.pyramid_outbox_capture_source(stream_name);
    IF member IS NOT NULL THEN
        EXECUTE 'LOCK TABLE ONLY ' || member || ' IN ACCESS SHARE MODE';
    END IF;
    chain := @schema@.pyramid_outbox_lock(stream_name);
    SELECT * INTO capture FROM @schema@.pyramid_outbox_capture_state(stream_name);
    -- The error must stay even if its sign goes away, as when a trigger is enabled again.
    PERFORM @schema@.pyramid_outbox_capture_diverge(stream_name) WHERE capture.state IN ('broken', 'needs repair') AND chain.diverged_at IS NULL;
    IF (capture.state <> 'broken') IS NOT TRUE THEN
        RETURN;
    END IF;
    -- A new partition's writers queue behind a lock that is only requested. So few attempts wait, and none stops the step.
    IF capture.unguarded IS NOT NULL THEN
        BEGIN
            EXECUTE 'LOCK TABLE ONLY ' || array_to_string(capture.unguarded, ', ONLY ') || ' IN SHARE ROW EXCLUSIVE MODE'
                || CASE WHEN random() < 0.9 THEN ' NOWAIT' ELSE '' END;
            PERFORM @schema@.pyramid_outbox_capture_guard(stream_name, capture.unguarded);
        EXCEPTION WHEN lock_not_available THEN
            NULL;
        END;
    END IF;

    IF is_backfill THEN
        -- A restore may have brought erased persons back, so only a repair may continue after one.
        IF capture.state = 'needs repair' THEN
            RETURN;
        -- A backup from before the capture, or a detached copy, lists no lost commits.
        ELSIF chain.capture_tables IS NULL AND split_part(chain.erasures ->> 'checked', ':', 1) <> '0' THEN
            UPDATE @schema@.pyramid_outbox_streams SET diverged_at = clock_timestamp() WHERE stream = stream_name;
            RETURN;
        END IF;
        IF (chain.capture_tables @> capture.leaves AND (chain.capture_labels, chain.capture_triggers) = (capture.labels, capture.triggers)) IS NOT TRUE THEN
            UPDATE @schema@.pyramid_outbox_streams SET capture_labels = capture.labels, capture_triggers = capture.triggers,
                capture_tables = capture_tables || ARRAY(SELECT unnest(capture.leaves) EXCEPT SELECT unnest(capture_tables) ORDER BY 1)
            WHERE stream = stream_name RETURNING * INTO chain;
        END IF;
        member := chain.capture_tables[chain.backfilled_tables + 1];
        IF member IS NULL OR share = 0 THEN
            RETURN;
        END IF;
    END IF;
    EXECUTE 'LOCK TABLE ' || member || ' IN ACCESS SHARE MODE';
    IF NOT @schema@.pyramid_outbox_may_backfill(stream_name, caller_id, new_target, target_epoch, cursor_value, unsent_max) THEN
        RETURN;
    END IF;

    SELECT * INTO page FROM @schema@.pyramid_outbox_capture_read(stream_name, member, chain.backfill_key, wanted);
    IF page.misfit IS NOT NULL THEN
        IF NOT is_backfill THEN
            RAISE program_limit_exceeded USING MESSAGE = page.misfit;
        END IF;
        UPDATE @schema@.pyramid_outbox_streams SET backfill_problem = page.misfit WHERE stream = stream_name AND backfill_problem IS DISTINCT FROM page.misfit;
        RETURN;
    -- Live changes that fill a batch go first.
    ELSIF (
        SELECT count(*) < cardinality(page.waiting) OR count(*) = 1000 OR count(*) > 1 AND sum(r.bytes) > 524288
        FROM @schema@.pyramid_outbox_rows(stream_name, page.waiting) AS r
    ) THEN
        RETURN;
    END IF;
    PERFORM @schema@.pyramid_outbox_add_batch(stream_name, @schema@.pyramid_outbox_take(stream_name, page.waiting), false, chain.server_since);

    -- The rows go straight into their batch, without the queue. Their marks differ only in the last digits, so they
    -- fill the same pages of the index. They have no header, which would make sending them much dearer.
    row_count := cardinality(page.keys);
    bytes := page.bytes;
    first_mark := lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(gen_random_uuid()::text, 16, 18);
    marks := ARRAY(SELECT (first_mark || right(to_hex(4096 + place), 3))::uuid FROM generate_series(1, row_count) AS place);
    INSERT INTO @schema@.pyramid_outbox (stream, key, value, mark, created_at, is_tracked, id)
    SELECT stream_name, unnest(page.keys), unnest(page.contents), unnest(marks), now(), true, 0;
    -- A backfill cannot repeat a deletion event, so a batch with one is kept like any other.
    PERFORM @schema@.pyramid_outbox_add_batch(stream_name, marks, ''::bytea <> ALL (page.contents), chain.server_since);

    SELECT number INTO last_number FROM @schema@.pyramid_outbox_last_batch(stream_name);
    UPDATE @schema@.pyramid_outbox_streams SET database_id = caller_id, target = new_target WHERE stream = stream_name AND target IS NULL AND last_number > 0;
    UPDATE @schema@.pyramid_outbox_streams
    SET backfilled_rows = backfilled_rows + row_count, backfilled_tables = backfilled_tables + page.is_last::integer,
        backfill_key = CASE WHEN NOT page.is_last THEN page.keys[row_count] END, backfill_problem = NULL
    WHERE stream = stream_name AND is_backfill;
-- The application's statements queue behind a lock that is only requested, and the pusher's other calls wait too.
EXCEPTION WHEN lock_not_available THEN
    last_number := NULL;
    row_count := 0;
END $$;

-- Deletes the backfilled rows of some batches after `noted` that are archived, up to `archived`. The table still has
-- their content, and pyramid_outbox_cut repeats the backfill if a recovery needs them. `purged` is the number of the
-- batch up to which none are left.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_purge_backfill(stream_name text, noted bigint, archived bigint, OUT purged bigint, OUT row_count bigint)
LANGUAGE plpgsql AS $$
DECLARE
    -- A pusher forms at most one such batch between two calls, so it catches up.
    batches_max CONSTANT integer := 2;
    batch record;
BEGIN
    purged := archived;
    row_count := 0;
    PERFORM set_config('pyramid.is_expiring', 'on', true);
    FOR batch IN
        SELECT number, marks, row_number() OVER (ORDER BY number) AS place FROM @schema@.pyramid_outbox_batches
        WHERE stream = stream_name AND number > noted AND number <= least(archived, noted + 1000) AND is_backfill ORDER BY number LIMIT batches_max + 1
    LOOP
        IF batch.place > batches_max THEN
            purged := batch.number - 1;
        ELSE
            DELETE FROM @schema@.pyramid_outbox WHERE mark = ANY (batch.marks) AND stream IS NOT DISTINCT FROM stream_name AND is_tracked;
            UPDATE @schema@.pyramid_outbox_batches SET marks = '{}' WHERE stream = stream_name AND number = batch.number;
            row_count := row_count + cardinality(batch.marks);
        END IF;
    END LOOP;
    PERFORM set_config('pyramid.is_expiring', '', true);
END $$;
