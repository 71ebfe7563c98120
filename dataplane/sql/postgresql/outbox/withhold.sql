-- Withheld rows. A withheld row stays in pyramid_outbox, so a dump carries it and a DELETE removes it. It is an
-- untracked row with an id from 2^62 on, where no search for waiting rows looks. Each reason has a range of ids:
--   copy      the database was detached, and its original may have sent the row
--   doubtful  the row may have been sent as a record that is erased or trimmed
--   erased    the row's key is erased, and the row may be older than that erasure
--   repeat    the row's handler had published for the same input before
--   unsure    the pusher cannot tell, or the row comes after such a row. The stream gets no new batch.

-- Returns the first id of the rows that are withheld for a reason.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_first_id(reason text) RETURNS bigint IMMUTABLE LANGUAGE sql AS $$
    SELECT (63::bigint + array_position('{copy,doubtful,erased,repeat,unsure}'::text[], reason)) << 56
$$;

-- Returns the reason for which the untracked row with this id is withheld.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_reason(id bigint) RETURNS text IMMUTABLE LANGUAGE sql AS $$
    SELECT ('{copy,doubtful,erased,repeat,unsure}'::text[])[(id >> 56) - 63]
$$;

-- Withholds up to 1,000 rows that are in no batch, in the given order.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_put_aside(stream_name text, marks uuid[], reason text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    first_id CONSTANT bigint := @schema@.pyramid_outbox_first_id(reason);
    -- With the time, the ids also rise after a review has taken all withheld rows.
    last_id CONSTANT bigint := greatest(first_id + (date_part('epoch', clock_timestamp()) * 1000000)::bigint, (
        SELECT max(id) FROM @schema@.pyramid_outbox
        WHERE stream = stream_name AND NOT is_tracked AND id >= first_id AND id < first_id + (1::bigint << 56)
    ));
BEGIN
    UPDATE @schema@.pyramid_outbox SET is_tracked = false, id = last_id + array_position(marks, mark)
    WHERE mark = ANY (marks) AND stream IS NOT DISTINCT FROM stream_name;
    DELETE FROM @schema@.pyramid_outbox_queue WHERE mark = ANY (marks) AND stream IS NOT DISTINCT FROM stream_name;
END $$;

-- Takes rows out of a batch that the stream lacks. The rows in `repeats` are withheld. The rows from `first_left`
-- on are withheld as unsure if `is_unsure` is set, and otherwise wait for the next batch.
-- What remains gets a new name, so that no backup has other rows under the name that the stream gets. If the stream
-- has the old batch after all, the pusher copies that batch back as it does after a failover.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_withhold(
    stream_name text, batch_name text, repeats uuid[], first_left uuid, is_unsure boolean
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    batch @schema@.pyramid_outbox_batches;
    batch_number bigint;
    left_place integer;
    kept uuid[];
BEGIN
    PERFORM @schema@.pyramid_outbox_check(), @schema@.pyramid_outbox_lock(stream_name);
    batch_number := @schema@.pyramid_outbox_number(stream_name, batch_name);
    SELECT * INTO batch FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = batch_number AND archived_at IS NULL;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    PERFORM @schema@.pyramid_outbox_cut(stream_name, batch_number);
    PERFORM @schema@.pyramid_outbox_put_aside(stream_name, repeats, 'repeat');
    left_place := coalesce(array_position(batch.marks, first_left), batch.record_count + 1);
    IF is_unsure THEN
        PERFORM @schema@.pyramid_outbox_put_aside(stream_name, batch.marks[left_place :], 'unsure');
    ELSIF left_place <= batch.record_count THEN
        PERFORM @schema@.pyramid_outbox_put_first(stream_name, batch.marks[left_place :]);
    END IF;

    kept := ARRAY(
        SELECT mark FROM unnest(batch.marks[1 : left_place - 1]) WITH ORDINALITY AS listed (mark, place)
        WHERE mark <> ALL (repeats) ORDER BY place
    );
    IF cardinality(kept) > 0 THEN
        UPDATE @schema@.pyramid_outbox_batches
        SET name = left(name, -12) || right(gen_random_uuid()::text, 12), marks = kept, record_count = cardinality(kept)
        WHERE stream = stream_name AND number = batch_number;
    ELSE
        DELETE FROM @schema@.pyramid_outbox_batches WHERE stream = stream_name AND number = batch_number;
        UPDATE @schema@.pyramid_outbox_batches
        SET number_bound = batch.number_bound, id_bound = batch.id_bound, last_id = batch.last_id,
            settling_id = batch.settling_id, settling_xid = batch.settling_xid
        WHERE stream = stream_name AND number = batch_number - 1;
    END IF;
END $$;
