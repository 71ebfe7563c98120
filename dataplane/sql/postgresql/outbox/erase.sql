-- The calls with which the pusher applies a stream's erasures to the rows. Only the Writer knows which keys and
-- records are erased, so these calls list rows, and the pusher decides.
--
-- The column `erasures` of pyramid_outbox_streams has the progress, which sidecar/outbox/src/ledger.rs
-- describes. A restore takes it back together with the rows.
--
-- The `place` of a row in a batch is 1,024 times the batch's number, plus the row's index in that batch.

-- Returns whether the unsent rows must be checked before any is sent. `newest` is the stream's newest erasure.
-- It is empty or NULL if the pusher or the Writer is from before this check.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_is_erasing(erasures jsonb, newest text, new_target text, target_epoch numeric)
RETURNS boolean STABLE LANGUAGE sql AS $$
    SELECT newest <> '' AND (erasures -> 'check' IS NOT NULL OR split_part(newest, ':', 1) <> '0' AND (
        erasures ->> 'target' = new_target AND erasures ->> 'checked' = newest
        -- A recovery can turn a sent row into an unsent row.
        AND (erasures ->> 'swept' = newest OR erasures ->> 'epoch' = target_epoch::text)
    ) IS NOT TRUE)
$$;

-- Returns what an erasure needs to know about a stream, and changes nothing.
--   is_own        whether this database speaks for the identity `caller_id`, unlike a copy
--   sent_number   the number of the cursor's batch, or NULL until the pusher or a person has found that batch
--   last_id       no row that waits now has a higher id
--   stray_names   the names that have rows, but that no pusher has ever sent
--   has_doubts    whether a withheld row may be the copy of an erased record
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_describe_erasures(
    stream_name text, caller_id uuid, new_target text, cursor_value text,
    OUT erasures jsonb, OUT is_own boolean, OUT sent_number bigint, OUT oldest_name text, OUT last_id bigint,
    OUT first_lost_offset bigint, OUT stray_names jsonb, OUT has_doubts boolean
) STABLE LANGUAGE plpgsql AS $$
DECLARE
    settings CONSTANT @schema@.pyramid_outbox_settings := @schema@.pyramid_outbox_check();
    chain @schema@.pyramid_outbox_streams;
    last @schema@.pyramid_outbox_batches;
    strays CONSTANT text[] := ARRAY(
        SELECT listed.name FROM unnest(@schema@.pyramid_outbox_other_streams(ARRAY[stream_name], 1000)) AS listed (name)
        WHERE NOT EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE stream = listed.name AND num_nonnulls(sender, target) > 0)
            AND NOT EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = listed.name AND number > 0)
    );
BEGIN
    SELECT * INTO chain FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name;
    SELECT * INTO last FROM @schema@.pyramid_outbox_last_batch(stream_name);
    erasures := chain.erasures;
    is_own := settings.database_id = caller_id AND NOT settings.is_new_copy AND @schema@.pyramid_outbox_find_copy() IS NULL
        AND NOT EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE other_server = 'older');
    IF last.number IS NULL THEN
        sent_number := CASE WHEN cursor_value = '' THEN 0 END;
    ELSIF (chain.target = new_target OR chain.target IS NULL AND last.number = 0) AND (cursor_value <> '' OR NOT chain.has_had_cursor) THEN
        sent_number := @schema@.pyramid_outbox_number(stream_name, cursor_value);
    END IF;
    SELECT name INTO oldest_name FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number >= last.number_bound ORDER BY number LIMIT 1;
    last_id := greatest(
        (SELECT last_value FROM @schema@.pyramid_outbox_id_seq),
        (SELECT max(id) FROM @schema@.pyramid_outbox_queue WHERE stream = stream_name AND id >= coalesce(last.id_bound, 0)),
        (SELECT max(id) FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id < 1::bigint << 62)
    );
    SELECT min(record_offset) INTO first_lost_offset FROM @schema@.pyramid_outbox_lost WHERE stream = stream_name;
    stray_names := to_jsonb(strays);
    has_doubts := EXISTS (
        SELECT FROM unnest(strays || stream_name) AS listed (name), LATERAL (
            SELECT FROM @schema@.pyramid_outbox WHERE stream = listed.name AND NOT is_tracked
                AND id >= @schema@.pyramid_outbox_first_id('erased')
                AND id < @schema@.pyramid_outbox_first_id('repeat') LIMIT 1
        ) AS withheld
    ) OR (erasures ->> 'has_ranges')::boolean AND EXISTS (
        SELECT FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62
    );
END $$;

-- Locks a stream, and sets the fields `changes` of its progress. Returns false, and changes nothing, unless the
-- progress has the fields `expected`. In both, null stands for a missing field.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_note_erasures(stream_name text, expected jsonb, changes jsonb, OUT is_done boolean)
LANGUAGE plpgsql AS $$
DECLARE
    stored jsonb;
BEGIN
    PERFORM @schema@.pyramid_outbox_check();
    stored := coalesce((@schema@.pyramid_outbox_lock(stream_name)).erasures, '{}');
    is_done := NOT EXISTS (SELECT FROM jsonb_each(expected) WHERE value <> coalesce(stored -> key, 'null'));
    IF is_done AND changes <> '{}' THEN
        UPDATE @schema@.pyramid_outbox_streams SET erasures = jsonb_strip_nulls(stored || changes),
            -- An erasure that the pusher has not seen may be from before a restore, which has brought the person back.
            diverged_at = CASE WHEN changes #> '{check,is_witnessed}' = 'false' AND backfilled_tables < cardinality(capture_tables)
                THEN clock_timestamp() ELSE diverged_at END
        WHERE stream = stream_name;
    END IF;
END $$;

-- Returns about 400 rows between two places, both exclusive, from the highest place down. `part` is 'queued',
-- 'untracked' or 'batched'. In the first two, a row's place is its id. `key_hex` is NULL if the row is deleted,
-- and `event_headers` is NULL unless its value is empty.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_list_keys(stream_name text, part text, low bigint, high bigint)
RETURNS TABLE (place bigint, row_mark uuid, reason text, key_hex text, event_headers jsonb) STABLE LANGUAGE plpgsql AS $$
DECLARE
    places bigint[] := '{}';
    listed_marks uuid[] := '{}';
    batch record;
BEGIN
    PERFORM @schema@.pyramid_outbox_check();
    IF part = 'queued' THEN
        SELECT array_agg(id), array_agg(mark) INTO places, listed_marks FROM (
            SELECT id, mark FROM @schema@.pyramid_outbox_queue WHERE stream = stream_name AND id > low AND id < high
            ORDER BY id DESC FETCH FIRST 400 ROWS WITH TIES
        ) AS page;
    ELSIF part = 'untracked' THEN
        SELECT array_agg(id), array_agg(mark) INTO places, listed_marks FROM (
            SELECT id, mark FROM @schema@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id > low AND id < high
            ORDER BY id DESC FETCH FIRST 400 ROWS WITH TIES
        ) AS page;
    ELSE
        FOR batch IN
            SELECT number, marks FROM @schema@.pyramid_outbox_batches
            WHERE stream = stream_name AND number BETWEEN low / 1024 AND high / 1024 ORDER BY number DESC
        LOOP
            SELECT places || array_agg(at), listed_marks || array_agg(mark) INTO places, listed_marks FROM (
                SELECT batch.number * 1024 + index AS at, mark FROM unnest(batch.marks) WITH ORDINALITY AS listed (mark, index)
                WHERE batch.number * 1024 + index BETWEEN low + 1 AND high - 1 ORDER BY index DESC LIMIT 400 - cardinality(places)
            ) AS page;
            EXIT WHEN cardinality(places) >= 400;
        END LOOP;
    END IF;
    RETURN QUERY
    SELECT listed.at, listed.mark, CASE WHEN part = 'untracked' AND listed.at >= 1::bigint << 62 THEN @schema@.pyramid_outbox_reason(listed.at) END,
        -- No longer key can be erased.
        encode(substr(key, 1, 2049), 'hex'), CASE WHEN length(value) = 0 THEN to_jsonb(ARRAY(SELECT jsonb_object_keys(headers))) END
    FROM unnest(places, listed_marks) AS listed (at, mark)
    LEFT JOIN LATERAL (SELECT * FROM @schema@.pyramid_outbox WHERE mark = listed.mark LIMIT 1) AS outbox ON outbox.stream = stream_name
    ORDER BY listed.at DESC;
END $$;

-- Returns the place of a record's mark, or NULL if the chain lacks it. `batch_number` is from the record, and is
-- right unless a review has regrouped the batches. The archived batch of a backfill has no marks left, so any place
-- in that batch separates the same rows.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_locate(stream_name text, batch_number bigint, wanted uuid, OUT place bigint)
STABLE LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_check();
    SELECT number * 1024 + CASE WHEN is_backfill AND marks = '{}' THEN 1 ELSE array_position(marks, wanted) END
    INTO place FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = batch_number;
    IF place IS NULL THEN
        SELECT number * 1024 + array_position(marks, wanted) INTO place FROM @schema@.pyramid_outbox_batches
        WHERE stream = stream_name AND wanted = ANY (marks) ORDER BY number DESC LIMIT 1;
    END IF;
END $$;

-- Deletes and withholds rows that have the name `row_stream`, for an erasure in `stream_name`. If a withheld row is
-- in a batch, `first_cut` is the number of that batch, which the stream lacks. Returns false, and changes nothing,
-- unless the progress has the fields `expected`.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_erase_rows(
    stream_name text, expected jsonb, row_stream text, deleted uuid[], withheld uuid[], first_cut bigint, OUT is_done boolean
) LANGUAGE plpgsql AS $$
BEGIN
    is_done := @schema@.pyramid_outbox_note_erasures(stream_name, expected, '{}'::jsonb);
    IF is_done THEN
        DELETE FROM @schema@.pyramid_outbox WHERE mark = ANY (deleted) AND stream IS NOT DISTINCT FROM row_stream;
        IF first_cut IS NOT NULL THEN
            PERFORM @schema@.pyramid_outbox_cut(row_stream, first_cut - 1);
        END IF;
        -- The pusher lists the newest rows first, so the rows get their order from their times.
        UPDATE @schema@.pyramid_outbox SET is_tracked = false, id = @schema@.pyramid_outbox_first_id('erased')
            + (least(greatest(date_part('epoch', created_at), 0), 1e10) * 1000000)::bigint
        WHERE mark = ANY (withheld) AND stream IS NOT DISTINCT FROM row_stream;
        DELETE FROM @schema@.pyramid_outbox_queue WHERE mark = ANY (withheld) AND stream IS NOT DISTINCT FROM row_stream;
    END IF;
END $$;

-- Takes erased records off the list of lost transactions. While a prepared transaction can still commit, the list
-- keeps its rows from being sent again, and stays as it is.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_erase_lost(stream_name text, first_offset bigint, next_offset bigint) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_check();
    DELETE FROM @schema@.pyramid_outbox_lost WHERE stream = stream_name AND record_offset >= first_offset AND record_offset < next_offset
        AND NOT EXISTS (SELECT FROM pg_prepared_xacts WHERE database = current_database());
END $$;
