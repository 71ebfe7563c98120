-- Puts a new row into the queue. At the commit, the trigger pyramid_outbox_order replaces the row's id
-- in the queue. The id from here counts only if that trigger is disabled.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_enqueue() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM @schema@.pyramid_outbox_settings WHERE is_only_row AND database_id IS NOT NULL) THEN
        IF EXISTS (SELECT FROM @schema@.pyramid_outbox) THEN
            NULL;  -- The pusher stops, and reports that the identity is missing.
        ELSIF EXISTS (
            SELECT FROM pg_trigger
            WHERE tgrelid = '@schema@.pyramid_outbox_queue'::regclass AND tgname = 'pyramid_outbox_order' AND tgenabled = 'A'
        ) THEN
            -- This is a first row. Drawing the identity locks the settings until the commit, so leave
            -- that to pyramid_outbox_order. Concurrent transactions then do not wait for this
            -- transaction.
            PERFORM set_config('pyramid.needs_identity', 'on', true);
        ELSE
            PERFORM @schema@.pyramid_outbox_draw_identity();
        END IF;
    END IF;
    -- Assign the transaction's id before drawing the row's id. The pusher relies on that order when it
    -- raises id_bound, and could otherwise skip this row.
    INSERT INTO @schema@.pyramid_outbox_queue (mark, id, stream)
    SELECT NEW.mark, nextval('@schema@.pyramid_outbox_id_seq'), NEW.stream WHERE pg_current_xact_id() IS NOT NULL;
    NEW.is_tracked := true;
    RETURN NEW;
END $$;

-- Gives a new row its final id in the queue. This trigger runs at the commit, when the transaction has
-- all of its locks, so transactions that lock the same row get their ids in commit order.
-- The function is SECURITY DEFINER because the role at the commit can lack all privileges, as when the
-- application publishes through a SECURITY DEFINER function of its own.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_order() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
    -- A sequence below this value is new, and has not jumped to the current time yet.
    id_min CONSTANT bigint := 1000000000000000;
    new_id bigint;
BEGIN
    IF TG_RELID <> '@schema@.pyramid_outbox_queue'::regclass THEN
        RAISE insufficient_privilege USING MESSAGE = 'pyramid_outbox_order is only for pyramid_outbox_queue';
    END IF;
    new_id := nextval('@schema@.pyramid_outbox_id_seq');
    IF current_setting('pyramid.needs_identity', true) = 'on' THEN
        PERFORM @schema@.pyramid_outbox_draw_identity(), set_config('pyramid.needs_identity', '', true);
    END IF;
    -- Logical replication copies the rows, but not the sequence. A new sequence therefore jumps to the
    -- time in microseconds, which is above all ids of an older sequence. The lock on the settings
    -- ensures that only one transaction makes the jump.
    IF new_id < id_min THEN
        PERFORM FROM @schema@.pyramid_outbox_settings WHERE is_only_row FOR UPDATE;
        PERFORM setval('@schema@.pyramid_outbox_id_seq', (date_part('epoch', clock_timestamp()) * 1000000)::bigint)
        WHERE nextval('@schema@.pyramid_outbox_id_seq') < id_min;
        new_id := nextval('@schema@.pyramid_outbox_id_seq');
    END IF;
    -- Find the row by its ctid. A lookup through an index would make serializable transactions
    -- conflict.
    UPDATE @schema@.pyramid_outbox_queue SET id = new_id WHERE ctid = NEW.ctid;
    RETURN NULL;
END $$;

-- Takes a row out of the queue when a person deletes the row or changes its stream. A row with a new
-- stream keeps its id, and waits as an untracked row.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_dequeue() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    queued_id bigint;
BEGIN
    DELETE FROM @schema@.pyramid_outbox_queue WHERE mark = OLD.mark RETURNING id INTO queued_id;
    IF TG_OP = 'DELETE' THEN
        RETURN NULL;
    ELSIF FOUND THEN
        NEW.is_tracked := false;
        NEW.id := queued_id;
    ELSIF NEW.is_tracked AND EXISTS (SELECT FROM @schema@.pyramid_outbox_batches WHERE stream = OLD.stream) THEN
        RAISE integrity_constraint_violation USING MESSAGE =
            'this row belongs to a batch of ' || OLD.stream || '. To send it to another stream, also set is_tracked = false. '
            || 'To rename the stream, update pyramid_outbox_batches first, in the same transaction';
    END IF;
    RETURN NEW;
END $$;

-- Creating or enabling a trigger blocks the application's writes, so do that only where it is needed.
DECLARE
    existing CONSTANT name[] := ARRAY(
        SELECT tgname FROM pg_trigger WHERE tgrelid IN ('@schema@.pyramid_outbox'::regclass, '@schema@.pyramid_outbox_queue'::regclass)
    );
    disabled record;
BEGIN
    IF 'pyramid_outbox_enqueue' <> ALL (existing) THEN
        CREATE TRIGGER pyramid_outbox_enqueue BEFORE INSERT ON @schema@.pyramid_outbox FOR EACH ROW
            WHEN (NEW.mark::text = current_setting('pyramid.new_mark', true)) EXECUTE FUNCTION @schema@.pyramid_outbox_enqueue();
    END IF;
    IF 'pyramid_outbox_order' <> ALL (existing) THEN
        CREATE CONSTRAINT TRIGGER pyramid_outbox_order AFTER INSERT ON @schema@.pyramid_outbox_queue
            DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
            WHEN (NEW.mark::text = current_setting('pyramid.new_mark', true)) EXECUTE FUNCTION @schema@.pyramid_outbox_order();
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
        SELECT tgrelid::regclass AS relation, tgname FROM pg_trigger
        WHERE tgrelid IN ('@schema@.pyramid_outbox'::regclass, '@schema@.pyramid_outbox_queue'::regclass)
            AND starts_with(tgname::text, 'pyramid_outbox_') AND tgenabled <> 'A'
    LOOP
        EXECUTE 'ALTER TABLE ' || disabled.relation || ' ENABLE ALWAYS TRIGGER ' || quote_ident(disabled.tgname);
    END LOOP;
END;

