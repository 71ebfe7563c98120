-- Makes `new_target` the stream that gets a stream's rows. If the target has no cursor, the target gets the
-- rows that are not known to be archived. The call also clears SECOND_DATABASE for all streams.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_set_target(stream_name text, new_target text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    settings CONSTANT @schema@.pyramid_outbox_settings := @schema@.pyramid_outbox_check();
BEGIN
    IF NOT EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name AND new_target ~ '^[0-9a-f]+/[0-9]+$') THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'pyramid_outbox_allow needs a stream of this outbox, and its target. Copy the call from the pusher''s log';
    END IF;
    -- The new stream lacks the rows of a captured table.
    IF (@schema@.pyramid_outbox_lock(stream_name)).target IS DISTINCT FROM new_target THEN
        PERFORM @schema@.pyramid_outbox_capture_rewind(stream_name);
    END IF;
    UPDATE @schema@.pyramid_outbox_streams
    SET database_id = coalesce(database_id, settings.database_id), target = new_target, has_had_cursor = false,
        replaced_cluster_id = nullif(split_part(target, '/', 1), split_part(new_target, '/', 1)),
        start_number = coalesce(@schema@.pyramid_outbox_last_archived(stream_name), 0)
    WHERE stream = stream_name AND target IS DISTINCT FROM new_target;
    UPDATE @schema@.pyramid_outbox_streams SET other_server = NULL, inherited_number_max = NULL
    WHERE EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE other_server IS NOT NULL);
END $$;

-- Assigns all rows and batches of a stream to another stream.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_reassign(old_name text, new_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM @schema@.pyramid_outbox_check(), @schema@.pyramid_outbox_check_record(new_name, '', '', NULL);
    PERFORM @schema@.pyramid_outbox_lock(name) FROM unnest(ARRAY[least(old_name, new_name COLLATE "C"), greatest(old_name, new_name COLLATE "C")]) AS name;
    PERFORM @schema@.pyramid_outbox_check_move(old_name, new_name);
    IF EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = new_name) THEN
        IF EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = old_name) THEN
            RAISE invalid_parameter_value USING MESSAGE = 'pyramid_outbox_rename: this outbox has already sent to ' || new_name;
        END IF;
    END IF;
    UPDATE @schema@.pyramid_outbox_batches SET stream = new_name WHERE stream = old_name;
    UPDATE @schema@.pyramid_outbox SET stream = new_name WHERE stream = old_name;
    -- If the rows are from a capture that has ended, the next capture needs a repair under the new name too.
    UPDATE @schema@.pyramid_outbox_streams SET diverged_at = clock_timestamp()
    WHERE stream = new_name AND EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE stream = old_name AND diverged_at IS NOT NULL);
END $$;

-- Gives a copy of a database a new identity. The original sends the rows that exist, so the function deletes those that
-- are archived. It cannot know that it runs in the copy, so it withholds the other rows, and returns their number.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_start_afresh() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    row_count bigint;
BEGIN
    PERFORM @schema@.pyramid_outbox_check_indexes();
    LOCK TABLE @schema@.pyramid_outbox;
    SELECT count(*) INTO row_count FROM @schema@.pyramid_outbox_unarchived;
    IF row_count > 0 AND (
        SELECT bool_or(server = @schema@.pyramid_outbox_server() AND inherited_number_max = 0) AND every(other_server IS DISTINCT FROM 'older')
        FROM @schema@.pyramid_outbox_streams
    ) THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'this database has been sending, so it may be the original, and ' || row_count || ' of its rows are not archived. '
            || 'If it is the copy, first run DELETE FROM @schema@.pyramid_outbox WHERE true';
    END IF;

    -- The rows keep the order in which they would have been sent.
    UPDATE @schema@.pyramid_outbox AS outbox SET is_tracked = false, id = @schema@.pyramid_outbox_first_id('copy') + kept.place FROM (
        SELECT mark, row_number() OVER (ORDER BY stage, major, minor) AS place FROM (
            SELECT mark, 1 AS stage, id AS major, 0 AS minor FROM @schema@.pyramid_outbox WHERE NOT is_tracked AND id >= 1::bigint << 62
            UNION ALL
            SELECT mark, 2, number, place FROM @schema@.pyramid_outbox_batches, unnest(marks) WITH ORDINALITY AS listed (mark, place) WHERE archived_at IS NULL
            UNION ALL
            SELECT mark, 3, id, 0 FROM @schema@.pyramid_outbox WHERE NOT is_tracked AND id < 1::bigint << 62
            UNION ALL
            SELECT mark, 3, id, 0 FROM @schema@.pyramid_outbox_queue
        ) AS unarchived
    ) AS kept WHERE outbox.mark = kept.mark;
    GET DIAGNOSTICS row_count = ROW_COUNT;
    IF row_count = 0 THEN
        TRUNCATE @schema@.pyramid_outbox;
    END IF;
    TRUNCATE @schema@.pyramid_outbox_queue;
    PERFORM set_config('pyramid.is_expiring', 'on', true);
    DELETE FROM @schema@.pyramid_outbox WHERE is_tracked;
    PERFORM set_config('pyramid.is_expiring', '', true);
    UPDATE @schema@.pyramid_outbox_settings SET database_id = NULL WHERE is_only_row;
    PERFORM @schema@.pyramid_outbox_draw_identity();
    UPDATE @schema@.pyramid_outbox_settings SET identity_origin = 'detach' WHERE is_only_row;
    RETURN row_count;
END $$;

-- Deletes the rows that are withheld for a reason, and returns their number.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_delete_withheld(reason text) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    row_count bigint;
BEGIN
    IF (reason IN ('copy', 'doubtful', 'erased', 'repeat')) IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'pyramid_outbox_drop_withheld: the reason must be ''copy'', ''doubtful'', ''erased'' or ''repeat''. Other rows need `pyramid outbox review`';
    END IF;
    -- The row of a captured table may be the last state of its key.
    PERFORM @schema@.pyramid_outbox_capture_diverge(stream) FROM (
        SELECT DISTINCT stream FROM @schema@.pyramid_outbox WHERE NOT is_tracked AND id >= 1::bigint << 62 AND @schema@.pyramid_outbox_reason(id) = reason
    ) AS withheld WHERE reason <> 'copy' AND @schema@.pyramid_outbox_is_captured(stream);
    DELETE FROM @schema@.pyramid_outbox WHERE NOT is_tracked AND id >= 1::bigint << 62 AND @schema@.pyramid_outbox_reason(id) = reason;
    GET DIAGNOSTICS row_count = ROW_COUNT;
    RETURN row_count;
END $$;
