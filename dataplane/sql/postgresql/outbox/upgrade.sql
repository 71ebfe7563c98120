-- Upgrades the outbox's tables from revision 1. That needs a moment in which no transaction uses them.
-- Publishing waits behind a lock that is only requested, so each attempt gives way soon.
DECLARE
    attempts_max CONSTANT integer := 30;
    lock_timeout CONSTANT text := current_setting('lock_timeout');
    outdated regprocedure;
BEGIN
    FOR attempt IN 1..attempts_max LOOP
        EXIT WHEN to_regclass('@schema@.pyramid_outbox') IS NULL OR to_regprocedure('@schema@.pyramid_outbox_enqueue()') IS NULL
            AND (SELECT count(*) = 3 FROM pg_attribute WHERE (attrelid, attname) IN (
                (to_regclass('@schema@.pyramid_outbox'), 'cause'), (to_regclass('@schema@.pyramid_outbox_settings'), 'is_new_copy'),
                (to_regclass('@schema@.pyramid_outbox_streams'), 'erasures')
            ));
        BEGIN
            PERFORM set_config('lock_timeout', '300', true);
            -- This statement only locks the view, which its readers do before they lock the table.
            ALTER VIEW IF EXISTS @schema@.pyramid_outbox_unarchived RESET (check_option);
            ALTER TABLE @schema@.pyramid_outbox ADD IF NOT EXISTS xact_id xid8, ADD IF NOT EXISTS xact_start timestamptz, ADD IF NOT EXISTS cause text;
            ALTER TABLE IF EXISTS @schema@.pyramid_outbox_settings ADD IF NOT EXISTS identity_origin text NOT NULL DEFAULT 'revision 1',
                ADD IF NOT EXISTS system_id bigint, ADD IF NOT EXISTS copy_id integer NOT NULL DEFAULT 0,
                ADD IF NOT EXISTS is_new_copy boolean NOT NULL DEFAULT false;
            ALTER TABLE IF EXISTS @schema@.pyramid_outbox_streams ADD IF NOT EXISTS erasures jsonb;
            ALTER TABLE IF EXISTS @schema@.pyramid_outbox_settings
                ADD IF NOT EXISTS backfill_share real NOT NULL DEFAULT 0.5 CHECK (backfill_share = 0 OR backfill_share BETWEEN 0.01::real AND 1);
            ALTER TABLE IF EXISTS @schema@.pyramid_outbox_streams ADD IF NOT EXISTS capture_tables regclass[], ADD IF NOT EXISTS capture_labels text[],
                ADD IF NOT EXISTS capture_triggers oid[], ADD IF NOT EXISTS backfilled_tables integer NOT NULL DEFAULT 0, ADD IF NOT EXISTS backfill_key bytea,
                ADD IF NOT EXISTS backfilled_rows bigint NOT NULL DEFAULT 0, ADD IF NOT EXISTS backfill_problem text, ADD IF NOT EXISTS diverged_at timestamptz;
            ALTER TABLE IF EXISTS @schema@.pyramid_outbox_batches ADD IF NOT EXISTS is_backfill boolean NOT NULL DEFAULT false;
            DROP TRIGGER IF EXISTS pyramid_outbox_order ON @schema@.pyramid_outbox_queue;
            DROP TRIGGER IF EXISTS pyramid_outbox_enqueue ON @schema@.pyramid_outbox;
            PERFORM set_config('lock_timeout', lock_timeout, true);
            EXIT;
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            IF attempt = attempts_max THEN
                RAISE lock_not_available USING MESSAGE =
                    'Pyramid''s SQL was not upgraded, because a dump or a long transaction is using pyramid_outbox. '
                    || 'Nothing has changed. Apply this file again when that has ended';
            END IF;
            PERFORM pg_sleep(1);
        END;
    END LOOP;
    -- CREATE OR REPLACE cannot add a column to the result of a function.
    FOR outdated IN
        SELECT oid FROM pg_proc WHERE pronamespace = '@schema@'::regnamespace
            AND proname ~ '^pyramid_outbox_(enqueue|rows|fields|records|poll)$' AND (proargnames && '{cause,erasures}') IS NOT TRUE
    LOOP
        EXECUTE 'DROP FUNCTION ' || outdated;
    END LOOP;
END;
