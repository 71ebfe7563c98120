-- Copies batches from the stream back into the chain, after the database has lost them in a failover or
-- a restore. Each batch is stored after its base (its predecessor), and replaces any later batches. A
-- batch whose base is unknown is skipped.
-- `batches` is an array of objects with a name, a base, marks, and the offset of the first record. The
-- caller must have read `cursor_value` while this server was already running. Returns how many of the
-- batches the chain has now, and how many of their records have no row.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_store_batches(
    stream_name text, caller_id uuid, new_target text, target_epoch numeric, cursor_value text, batches jsonb,
    OUT known_count integer, OUT lost_count integer
) LANGUAGE plpgsql AS $$
DECLARE
    drawn_id CONSTANT bigint := @schema@.pyramid_outbox_drawn_id();
    last @schema@.pyramid_outbox_batches;
    batch record;
    base bigint;
    added_count integer;
BEGIN
    PERFORM @schema@.pyramid_outbox_check(), @schema@.pyramid_outbox_lock(stream_name);
    known_count := 0;
    lost_count := 0;
    FOR batch IN SELECT * FROM jsonb_to_recordset(batches) AS batch (name text, base text, marks uuid[], first_offset bigint) LOOP
        base := @schema@.pyramid_outbox_number(stream_name, batch.base);
        CONTINUE WHEN base IS NULL;
        known_count := known_count + 1;
        CONTINUE WHEN @schema@.pyramid_outbox_number(stream_name, batch.name) IS NOT NULL;

        PERFORM @schema@.pyramid_outbox_cut(stream_name, base);
        INSERT INTO @schema@.pyramid_outbox_batches
            (stream, number, name, record_count, marks, number_bound, id_bound, last_id, settling_id, settling_xid)
        SELECT stream, number + 1, batch.name, cardinality(batch.marks), batch.marks, number_bound, id_bound,
            greatest(last_id, id_bound), settling_id, settling_xid
        FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = base;
        CONTINUE WHEN cardinality(@schema@.pyramid_outbox_take(stream_name, batch.marks)) = cardinality(batch.marks);

        -- Some of the batch's rows were not waiting for this stream. They may wait under a mistyped
        -- name, if a person has corrected the name and the database has lost only that correction.
        UPDATE @schema@.pyramid_outbox AS outbox SET stream = stream_name
        WHERE mark = ANY (batch.marks) AND stream <> stream_name
            AND (is_tracked IS FALSE OR (SELECT true FROM @schema@.pyramid_outbox_queue WHERE mark = outbox.mark));
        IF FOUND THEN
            PERFORM @schema@.pyramid_outbox_take(stream_name, batch.marks);
        END IF;

        INSERT INTO @schema@.pyramid_outbox_lost (stream, mark, record_offset)
        SELECT stream_name, listed.mark, batch.first_offset + place - 1 FROM unnest(batch.marks) WITH ORDINALITY AS listed (mark, place)
        WHERE (SELECT true FROM @schema@.pyramid_outbox WHERE mark = listed.mark AND is_tracked IS TRUE) IS NULL
            -- The row's prepared transaction has committed since the batch took its rows. List the row
            -- all the same, so that pyramid_outbox_form_batch does not send it again.
            OR (SELECT true FROM @schema@.pyramid_outbox_queue WHERE mark = listed.mark)
        ON CONFLICT DO NOTHING;
        GET DIAGNOSTICS added_count = ROW_COUNT;
        lost_count := lost_count + added_count;
    END LOOP;

    -- A captured table no longer matches its stream. A review ends with an empty batch, and may have left records out.
    UPDATE @schema@.pyramid_outbox_streams SET diverged_at = clock_timestamp()
    WHERE stream = stream_name AND (lost_count > 0 OR batches @> '[{"marks": "{}"}]');

    -- Raise the bound as a new batch would, or each poll would pass all entries that have left the queue here.
    -- Check that the transactions have ended before reading the queue, so that the read sees their rows.
    SELECT * INTO last FROM @schema@.pyramid_outbox_last_batch(stream_name) WHERE @schema@.pyramid_outbox_is_settled(settling_xid);
    IF known_count > 0 AND drawn_id >= greatest(last.last_id, last.settling_id) THEN
        UPDATE @schema@.pyramid_outbox_batches
        SET last_id = drawn_id, settling_id = drawn_id, settling_xid = pg_current_xact_id(), id_bound = @schema@.pyramid_outbox_raised_bound(
            id_bound, (SELECT min(id) FROM @schema@.pyramid_outbox_waiting(stream_name, last.id_bound, 1)), settling_id, true
        )
        WHERE stream = stream_name AND number = last.number;
    END IF;

    -- Record the highest number that an earlier server can have appended. That is one above the
    -- cursor's number, because the earlier server's last append may still be in the network.
    UPDATE @schema@.pyramid_outbox_streams
    SET database_id = caller_id, target = coalesce(target, new_target), has_had_cursor = true, epoch = target_epoch,
        inherited_number_max = split_part(cursor_value, ':', 1)::bigint + 1
    WHERE stream = stream_name AND known_count > 0 AND (inherited_number_max IS NULL OR epoch <> target_epoch);
END $$;
