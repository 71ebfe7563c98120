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
    PERFORM @schema@.pyramid_outbox_lock(stream_name);
    UPDATE @schema@.pyramid_outbox_streams
    SET database_id = coalesce(database_id, settings.database_id), target = new_target, has_had_cursor = false,
        replaced_cluster_id = nullif(split_part(target, '/', 1), split_part(new_target, '/', 1)),
        start_number = coalesce(@schema@.pyramid_outbox_last_archived(stream_name), 0)
    WHERE stream = stream_name AND target IS DISTINCT FROM new_target;
    UPDATE @schema@.pyramid_outbox_streams SET other_server = NULL, inherited_number_max = NULL
    WHERE EXISTS (SELECT FROM @schema@.pyramid_outbox_streams WHERE other_server IS NOT NULL);
END $$;

-- Deletes the outbox's rows in a copy of a database, because the original database sends them, and draws a
-- new identity. Returns how many of the deleted rows were not known to be archived.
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
    TRUNCATE @schema@.pyramid_outbox, @schema@.pyramid_outbox_queue;
    UPDATE @schema@.pyramid_outbox_settings SET database_id = NULL WHERE is_only_row;
    PERFORM @schema@.pyramid_outbox_draw_identity();
    RETURN row_count;
END $$;
