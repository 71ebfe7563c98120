-- The triggers that keep the queue in step with pyramid_outbox.

-- Draws an id that is above every id that any session has drawn before.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_draw_id() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    sequence CONSTANT regclass := '@schema@.pyramid_outbox_id_seq';
    new_id bigint := nextval(sequence);
BEGIN
    -- Logical replication copies the rows, but not the sequence. A new sequence therefore jumps to the
    -- time in microseconds, which is above all ids of an older sequence. The lock on the settings
    -- ensures that only one transaction makes the jump.
    IF new_id < 1000000000000000 THEN
        PERFORM FROM @schema@.pyramid_outbox_settings WHERE is_only_row FOR UPDATE;
        PERFORM setval(sequence, (date_part('epoch', clock_timestamp()) * 1000000)::bigint)
        FROM @schema@.pyramid_outbox_id_seq WHERE last_value < 1000000000000000;
        new_id := nextval(sequence);
    END IF;
    -- With a cache, each session draws from a range of its own. Use up the range, so that the id is from a new one.
    FOR cached IN 2..(pg_sequence_parameters(sequence)).cache_size LOOP
        new_id := nextval(sequence);
    END LOOP;
    RETURN new_id;
END $$;

-- Marks an untracked row as tracked. Returns false if this transaction has changed or deleted the row. The
-- function finds the row by its ctid, because an index would make serializable transactions conflict.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_track(row_id tid) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    UPDATE @schema@.pyramid_outbox SET is_tracked = true WHERE ctid = row_id;
    RETURN FOUND;
END $$;

-- Puts a new row into the queue. This trigger runs at the commit, when the transaction has all of its
-- locks, so transactions that lock the same row get their ids in commit order. The transaction has its own
-- id by then, which the pusher relies on when it raises id_bound.
-- The function is SECURITY DEFINER because the role at the commit has only INSERT on pyramid_outbox, or no
-- privilege at all if the application publishes through a SECURITY DEFINER function of its own.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_order() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
    ignored text;
    saved_lastval bigint;
BEGIN
    -- Check the table before any column of NEW, whose type another role could have defined.
    IF TG_RELID <> '@schema@.pyramid_outbox'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE =
            'pyramid_outbox_order is only for @schema@.pyramid_outbox. If that schema was renamed, apply `pyramid sql postgresql` again';
    END IF;
    -- Ignore a row that was copied, as from a dump, because the queue is copied too. A new row is untracked
    -- if it comes from a plain INSERT.
    IF (NEW.is_tracked AND NEW.xact_id = pg_current_xact_id() AND NEW.xact_start = now()) IS NOT TRUE THEN
        IF NEW.is_tracked OR NEW.created_at < now() THEN
            RETURN NULL;
        ELSIF NOT @schema@.pyramid_outbox_track(NEW.ctid) THEN
            RETURN NULL;
        END IF;
    ELSIF NEW.cause IS NOT NULL OR NEW.id = 1 OR current_setting('pyramid.has_changed_new_row', true) = 'on' THEN
        IF NEW.cause IS NOT NULL THEN
            ignored := @schema@.pyramid_outbox_count_queued(NEW.stream, NEW.ctid);
        ELSIF NEW.id = 1 THEN  -- The row is from a captured table.
            saved_lastval := @schema@.pyramid_outbox_save_lastval();
        END IF;
        IF current_setting('pyramid.has_changed_new_row', true) = 'on' THEN
            SELECT stream INTO NEW.stream FROM @schema@.pyramid_outbox WHERE mark = NEW.mark AND is_tracked;
            IF NOT FOUND THEN
                RETURN NULL;
            END IF;
        END IF;
    END IF;

    INSERT INTO @schema@.pyramid_outbox_queue (mark, id, stream)
    SELECT NEW.mark, @schema@.pyramid_outbox_draw_id(), NEW.stream FROM @schema@.pyramid_outbox_settings WHERE database_id IS NOT NULL;
    IF NOT FOUND THEN
        PERFORM @schema@.pyramid_outbox_draw_first_identity();
        INSERT INTO @schema@.pyramid_outbox_queue (mark, id, stream) VALUES (NEW.mark, @schema@.pyramid_outbox_draw_id(), NEW.stream);
    END IF;
    IF saved_lastval IS NOT NULL THEN
        saved_lastval := @schema@.pyramid_outbox_restore_lastval(saved_lastval);
    END IF;
    RETURN NULL;
END $$;

-- Fails if rows may not move between two streams. A capture would keep writing to the old stream, and the stream of a
-- capture must have all rows of its table, and no others.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_check_move(old_name text, new_name text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    captured CONSTANT text := CASE
        WHEN @schema@.pyramid_outbox_is_captured(old_name) THEN old_name WHEN @schema@.pyramid_outbox_is_captured(new_name) THEN new_name END;
BEGIN
    IF captured IS NOT NULL THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'no row can move from or to ' || captured || ', which is the stream of a captured table. '
            || 'To move a capture, call pyramid_uncapture, pyramid_outbox_rename and pyramid_capture in one transaction';
    END IF;
END $$;

-- Takes a row out of the queue when a person deletes the row or changes its stream. A row with a new
-- stream keeps its id from the queue, and waits as an untracked row.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_dequeue() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    queued_id bigint;
BEGIN
    -- Logical replication copies the change of the queue too, and its database may be read-only.
    IF current_setting('session_replication_role') = 'replica' THEN
        IF current_setting('transaction_read_only')::boolean OR EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid()) THEN
            RETURN NEW;
        END IF;
    END IF;
    IF TG_RELID IS DISTINCT FROM to_regclass('@schema@.pyramid_outbox') THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'Pyramid''s schema @schema@ was renamed to ' || quote_ident(TG_TABLE_SCHEMA)
            || '; apply `pyramid sql postgresql` again, but first run SET search_path = ' || quote_ident(TG_TABLE_SCHEMA);
    ELSIF TG_OP = 'UPDATE' THEN
        PERFORM @schema@.pyramid_outbox_check_move(OLD.stream, NEW.stream);
    END IF;

    DELETE FROM @schema@.pyramid_outbox_queue WHERE mark = OLD.mark RETURNING id INTO queued_id;
    IF NOT FOUND AND OLD.xact_id = pg_current_xact_id() AND OLD.xact_start = now() THEN
        -- The row joins the queue only at the commit, so pyramid_outbox_order must read it again.
        PERFORM set_config('pyramid.has_changed_new_row', 'on', true);
    ELSIF TG_OP = 'DELETE' THEN
        RETURN NULL;
    ELSIF FOUND THEN
        NEW.is_tracked := false;
        NEW.id := queued_id;
        NEW.cause := NULL;  -- The new stream may have later rows of the same input, but lacks this row.
    ELSIF OLD.is_tracked AND NOT NEW.is_tracked THEN
        -- The row has lost its id with its place in the queue. It waits before all queued rows, in the order of time.
        NEW.id := (date_part('epoch', OLD.created_at) * 1000000)::bigint - (1::bigint << 62);
    ELSIF NEW.is_tracked AND EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = OLD.stream) THEN
        RAISE integrity_constraint_violation USING MESSAGE =
            'this row belongs to a batch of ' || OLD.stream || '. To send it to another stream, also set is_tracked = false. '
            || 'To rename the stream, call pyramid_outbox_rename';
    END IF;
    RETURN NEW;
END $$;

-- Creating or enabling a trigger blocks the application's writes, so do that only where it is needed.
DECLARE
    existing CONSTANT name[] := ARRAY(SELECT tgname FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_outbox'::regclass);
    disabled name;
BEGIN
    -- PostgreSQL parses a WHEN again for each INSERT, so this one only checks that the transaction has drawn a mark.
    -- That keeps logical replication out, which may not queue a deferred trigger from version 16 on.
    IF 'pyramid_outbox_order' <> ALL (existing) THEN
        CREATE CONSTRAINT TRIGGER pyramid_outbox_order AFTER INSERT ON @schema@.pyramid_outbox
            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
            WHEN (current_setting('pyramid.new_mark', true) <> '') EXECUTE FUNCTION @schema@.pyramid_outbox_order();
    END IF;
    IF 'pyramid_outbox_move' <> ALL (existing) THEN
        CREATE TRIGGER pyramid_outbox_move BEFORE UPDATE OF stream ON @schema@.pyramid_outbox FOR EACH ROW
            WHEN (NEW.stream <> OLD.stream) EXECUTE FUNCTION @schema@.pyramid_outbox_dequeue();
    END IF;
    IF 'pyramid_outbox_delete' <> ALL (existing) THEN
        CREATE TRIGGER pyramid_outbox_delete AFTER DELETE ON @schema@.pyramid_outbox FOR EACH ROW
            WHEN (current_setting('pyramid.is_expiring', true) IS DISTINCT FROM 'on') EXECUTE FUNCTION @schema@.pyramid_outbox_dequeue();
    END IF;
    -- ENABLE ALWAYS makes the triggers fire even if session_replication_role is replica.
    FOR disabled IN
        SELECT tgname FROM pg_trigger
        WHERE tgrelid = '@schema@.pyramid_outbox'::regclass AND starts_with(tgname::text, 'pyramid_outbox_') AND tgenabled <> 'A'
    LOOP
        EXECUTE 'ALTER TABLE @schema@.pyramid_outbox ENABLE ALWAYS TRIGGER ' || quote_ident(disabled);
    END LOOP;
END;
