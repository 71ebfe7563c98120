-- Pyramid's tables and functions, for PostgreSQL 13 or later. Apply this file as a migration. It
-- installs them in the current schema, and needs no superuser. You can apply it again at any time: it
-- keeps all rows, upgrades an older revision, and leaves the same or a newer revision alone.
--
-- To receive, handle each push in one transaction:
--
--   BEGIN;
--   SELECT pyramid_begin(ticket);  -- If this returns true, apply the records.
--   SELECT pyramid_finish();       -- After the commit, respond with this text.
--   COMMIT;
--
-- To send, publish a record in the transaction that changes your tables:
--
--   SELECT pyramid_publish('orders', key => 'customer-4711', value => 'tea');
--
-- Or publish a table, with its old rows and all later changes:
--
--   SELECT pyramid_capture('payment', 'payments', columns => '{customer_id,amount}');
--
-- If the application or the outbox's pusher has another role than the migration:
--
--   SELECT pyramid_grant('application', 'publish', 'handle');
--   SELECT pyramid_grant('pusher', 'send');
--
-- See docs/reference/sql.md and docs/guides/outbox.md. The source, with its comments, is in dataplane/sql.

DO $migration$
DECLARE
    own_revision CONSTANT integer := @revision@;
    own_schema CONSTANT text := pg_catalog.quote_ident(pg_catalog.current_schema());
    -- Matches the names of Pyramid's tables and functions. The application's own may start with pyramid_ too.
    own_names CONSTANT text := '^pyramid_(outbox(_.*)*|positions(_pkey)*|publish|begin|finish|test_ticket|revision|grant|guard|capture|captures|uncapture|backfill'
        '|replay|rename|start|edit_(lock|replay|rename|start)|keep_start'
        '|push_(begin|finish|start)|schema_(twins|refuse_twin|grant)|expire|may_wait|limit_transaction|store_positions|end_shared_session)$';
    search_path CONSTANT text := pg_catalog.current_setting('search_path');
    installed_revision integer;
    other_table record;
    has_lost_positions boolean := false;
    is_locked boolean;
    is_current boolean;
    detail text;
    digest text;
    digest_query CONSTANT text := $digest$
-- include: install/digest.sql
    $digest$;

    -- @schema@ stands for the schema. Every function names Pyramid's objects with it, so that no search_path can redirect it.
    installation CONSTANT text := replace(replace($installation$ DO $statements$
DECLARE
    old_objects CONSTANT oid[] := ARRAY(
        SELECT oid FROM pg_proc WHERE pronamespace = '@schema@'::regnamespace AND proname ~ '@names@'
        UNION ALL
        SELECT oid FROM pg_class WHERE relnamespace = '@schema@'::regnamespace AND relname ~ '@names@'
    );
    -- Above READ COMMITTED, an overlapping migration can leave two visible versions of the function.
    old_owner CONSTANT oid := (
        SELECT proowner FROM pg_proc WHERE oid = to_regprocedure('@schema@.pyramid_outbox_poll(text[], text[], boolean)') LIMIT 1
    );
    is_from_revision_1 CONSTANT boolean := EXISTS (
        SELECT FROM pg_proc WHERE oid = to_regprocedure('@schema@.pyramid_revision()') AND prosrc = 'SELECT 1'
    );
BEGIN

-- include: install/create_table.sql

-- include: schema.sql

-- include: positions/table.sql

-- include: positions/push.sql

-- include: positions/start.sql

-- include: positions/edit.sql

-- include: positions/locks.sql

-- include: positions/guard.sql

-- include: outbox/upgrade.sql

-- include: outbox/tables.sql

-- include: outbox/withhold.sql

-- include: outbox/cause.sql

-- include: outbox/publish.sql

-- include: outbox/triggers.sql

-- include: outbox/meter.sql

-- include: outbox/identity.sql

-- include: outbox/chain.sql

-- include: outbox/erase.sql

-- include: outbox/batches.sql

-- include: outbox/wait.sql

-- include: outbox/catch_up.sql

-- include: outbox/expire.sql

-- include: outbox/poll.sql

-- include: outbox/repair.sql

-- include: outbox/review.sql

-- include: capture/state.sql

-- include: capture/changes.sql

-- include: capture/define.sql

-- include: capture/backfill.sql

-- include: capture/repair.sql

-- include: grant.sql

-- include: api.sql

-- include: install/function_settings.sql

-- include: install/privileges.sql

DROP FUNCTION @schema@.pyramid_create_table;

END $statements$ $installation$, '@names@', own_names), '@schema@', own_schema);
BEGIN

IF own_schema IS NULL THEN
    RAISE invalid_schema_name USING MESSAGE = 'the search_path has no schema that this role can use. Run SET search_path = SCHEMA first';
END IF;
-- The schema's name is pasted into the text of the functions, where these characters could end a quoted
-- string.
IF translate(own_schema, chr(36) || chr(39) || chr(92), '') <> own_schema THEN
    RAISE invalid_schema_name USING MESSAGE = 'the name of Pyramid''s schema must have no dollar sign, apostrophe or backslash';
END IF;

-- Stop if this file has made the installation, and nothing has changed since. A Pod can therefore apply
-- the file at each start, even while the database is read-only. Otherwise, take a lock that makes the
-- Pods take turns, and check again.
FOREACH is_locked IN ARRAY ARRAY[false, true] LOOP
    PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
    PERFORM pg_advisory_xact_lock(hashtextextended('pyramid migration', 0)) WHERE is_locked;
    EXECUTE digest_query INTO digest USING own_schema, own_names, installation;
    is_current := digest = obj_description(to_regprocedure(own_schema || '.pyramid_revision()'), 'pg_proc');
    EXIT WHEN is_current OR is_locked;
END LOOP;
PERFORM set_config('search_path', search_path, true);

IF is_current IS NOT TRUE THEN

-- include: install/checks.sql

PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
BEGIN
    EXECUTE installation;
EXCEPTION WHEN OTHERS THEN
    -- Raise the error again, because its context quotes the whole installation.
    GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL;
    RAISE USING ERRCODE = SQLSTATE, MESSAGE = concat_ws('. ', SQLERRM, nullif(detail, ''));
END;
EXECUTE digest_query INTO digest USING own_schema, own_names, installation;
EXECUTE 'COMMENT ON FUNCTION ' || own_schema || '.pyramid_revision() IS ' || quote_literal(digest);
PERFORM set_config('search_path', search_path, true);

END IF;

-- The outbox's settings are one row. A logical subscriber gets that row from its source.
IF NOT current_setting('transaction_read_only')::boolean AND pg_catalog.has_table_privilege('pyramid_outbox_settings', 'INSERT')
    AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'pyramid_outbox_settings'::regclass::oid)
THEN
    IF NOT EXISTS (SELECT FROM pyramid_outbox_settings) THEN
        INSERT INTO pyramid_outbox_settings DEFAULT VALUES ON CONFLICT DO NOTHING;
    END IF;
END IF;

END $migration$;
