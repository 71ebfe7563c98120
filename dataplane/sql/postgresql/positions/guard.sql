-- Refuses to commit a position that pyramid_begin has stored, unless pyramid_finish has followed.
CREATE OR REPLACE FUNCTION @schema@.pyramid_guard() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    statement_start CONSTANT text := timestamptz_send(statement_timestamp());
    requeued_row text;
BEGIN
    IF current_setting('pyramid.is_unfinished') = 'off' THEN
        RETURN NULL;
    END IF;

    -- This call may come from a commit, or from SET CONSTRAINTS ALL IMMEDIATE, which must not fail. To
    -- find out, defer the trigger again, and queue a second call by updating the row. Only a commit
    -- makes that second call within the same statement.
    IF current_setting('pyramid.requeued_at') <> statement_start THEN
        PERFORM set_config('pyramid.is_unfinished', 'on', true);  -- RESET ALL may have cleared it.
        EXECUTE 'SET CONSTRAINTS ' || quote_ident(TG_TABLE_SCHEMA) || '.pyramid_guard DEFERRED';
        EXECUTE 'UPDATE ' || TG_RELID::regclass || ' SET position = position WHERE name = $1 RETURNING ctid'
            INTO STRICT requeued_row USING NEW.name;
        PERFORM set_config('pyramid.requeued_at', statement_start, true), set_config('pyramid.requeued_row', requeued_row, true);
    ELSIF current_setting('pyramid.requeued_row') = NEW.ctid::text THEN
        RAISE invalid_transaction_termination USING MESSAGE =
            'this commit could skip records, so it was rolled back. Call pyramid_finish() after the last record '
            || 'and commit once, with autocommit off. Roll back before you respond with an error';
    END IF;
    RETURN NULL;
END $$;

-- Creating or enabling the trigger blocks pushes, so do that only if it is needed.
IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_positions'::regclass AND tgname = 'pyramid_guard') THEN
    -- Only pyramid_begin turns the setting on, so manual changes, restores and replication are not checked.
    CREATE CONSTRAINT TRIGGER pyramid_guard AFTER INSERT OR UPDATE ON @schema@.pyramid_positions
        DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
        WHEN (current_setting('pyramid.is_unfinished', true) = 'on') EXECUTE FUNCTION @schema@.pyramid_guard();
END IF;
IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@schema@.pyramid_positions'::regclass AND tgname = 'pyramid_guard' AND tgenabled <> 'A') THEN
    ALTER TABLE @schema@.pyramid_positions ENABLE ALWAYS TRIGGER pyramid_guard;  -- Even under session_replication_role.
END IF;
