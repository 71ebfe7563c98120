-- Pyramid's tables and functions, for PostgreSQL 13 or later. Apply this file as a migration, in a
-- schema on the application's search_path. The file needs no superuser. You can apply it again at any
-- time: it keeps all rows, upgrades an older revision, and leaves a newer revision alone.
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
-- If the application or the outbox's pusher has another role than the migration:
--
--   GRANT SELECT, INSERT, UPDATE ON pyramid_positions TO application;
--   GRANT SELECT, INSERT, UPDATE, DELETE ON pyramid_outbox, pyramid_outbox_queue, pyramid_outbox_batches,
--     pyramid_outbox_streams, pyramid_outbox_lost, pyramid_outbox_settings TO application, pusher;
--   GRANT SELECT ON pyramid_outbox_unarchived TO application;
--   GRANT USAGE, SELECT ON SEQUENCE pyramid_outbox_id_seq TO application, pusher;
--
-- See docs/reference/sql.md and docs/guides/outbox.md.

DO $migration$
DECLARE
    own_revision CONSTANT integer := @revision@;
    own_schema CONSTANT text := pg_catalog.quote_ident(pg_catalog.current_schema());
    search_path CONSTANT text := pg_catalog.current_setting('search_path');
    installed_revision integer;
    other_table record;
    has_lost_positions boolean := false;
BEGIN

-- The schema's name is pasted into the text of the outbox's functions, where these characters could end
-- a quoted string.
IF translate(own_schema, chr(36) || chr(39) || chr(92), '') <> own_schema THEN
    RAISE invalid_schema_name USING MESSAGE = 'the name of Pyramid''s schema must have no dollar sign, apostrophe or backslash';
END IF;

-- Several Pods may apply this file at once. The file is one statement, and this lock makes them take
-- turns.
PERFORM pg_advisory_xact_lock(hashtextextended('pyramid migration', 0));

-- Refuse to hide Pyramid's tables in another schema of the search_path. New, empty tables would mean
-- that nothing was applied or published, so the handler would apply every record again.
SELECT relname, pg_catalog.quote_ident(nspname) AS schema INTO other_table
FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
WHERE pg_class.oid IN (to_regclass('pyramid_positions'), to_regclass('pyramid_outbox')) AND nspname <> current_schema()
ORDER BY relname DESC;
IF FOUND THEN
    RAISE duplicate_table USING MESSAGE =
        'a new ' || other_table.relname || ' in the schema ' || own_schema || ' would hide the one in '
        || other_table.schema || '. To keep its rows, first run SET search_path = ' || other_table.schema
        || '. Only for another application, run SET search_path = ' || own_schema;
END IF;

IF to_regprocedure(own_schema || '.pyramid_revision()') IS NOT NULL THEN
    EXECUTE 'SELECT ' || own_schema || '.pyramid_revision()' INTO installed_revision;
    -- Another migration may have committed while this migration waited for the lock. Above READ
    -- COMMITTED, the queries below would not see its changes. The function's result then differs from
    -- its text in this transaction's snapshot.
    IF NOT EXISTS (
        SELECT FROM pg_proc
        WHERE oid = to_regprocedure(own_schema || '.pyramid_revision()') AND prosrc = 'SELECT ' || installed_revision
    ) THEN
        IF installed_revision >= own_revision THEN
            RETURN;
        END IF;
        RAISE serialization_failure USING MESSAGE = 'an older migration of Pyramid has just committed. Apply this file again';
    END IF;
END IF;

-- Detect that pyramid_positions was dropped. The functions outlive a DROP TABLE, so they prove that the
-- table has existed. The trigger is dropped with the table, so an empty table without the trigger was
-- recreated by a tool.
IF to_regprocedure('pyramid_begin(text)') IS NOT NULL THEN
    IF to_regclass('pyramid_positions') IS NULL THEN
        has_lost_positions := true;
    ELSIF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = to_regclass('pyramid_positions') AND tgname = 'pyramid_guard') THEN
        has_lost_positions := NOT EXISTS (SELECT FROM pyramid_positions);
    END IF;
END IF;
IF has_lost_positions THEN
    RAISE undefined_table USING MESSAGE =
        'pyramid_positions was dropped or moved, and an empty one would apply every record again. '
        || 'Follow "Recover from a dropped table" in docs/guides/change-a-database.md';
END IF;

-- Leave a newer revision alone, unless all tables were dropped on purpose. In that case, no data
-- depends on the newer functions, and this file replaces them.
IF installed_revision > own_revision AND coalesce(to_regclass('pyramid_positions'), to_regclass('pyramid_outbox')) IS NOT NULL THEN
    IF num_nulls(to_regclass('pyramid_positions'), to_regclass('pyramid_outbox'), to_regprocedure('pyramid_begin(text)')) > 0 THEN
        RAISE object_not_in_prerequisite_state USING MESSAGE =
            'Pyramid''s SQL is incomplete, and this file is too old to complete it. Apply revision ' || installed_revision || ' or later';
    END IF;
    -- This is not an error, because a Pod of an older release may apply its copy of this file at each
    -- start.
    RAISE NOTICE USING MESSAGE =
        'Pyramid''s SQL stays at revision ' || installed_revision || ', because this file has revision ' || own_revision;
    RETURN;
END IF;

-- Returns the installed revision.
EXECUTE 'CREATE OR REPLACE FUNCTION pyramid_revision() RETURNS integer STABLE LANGUAGE sql AS '
    || quote_literal('SELECT ' || own_revision);

-- Creates a table. If the table exists, it must have the columns and the primary key of `definition`.
-- Only this migration uses the function, and the migration's last statement drops it.
CREATE FUNCTION pyramid_create_table(table_name text, definition text) RETURNS void
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
DECLARE
    schema CONSTANT text := current_setting('pyramid.migration_schema');
    existing CONSTANT regclass := to_regclass(schema || '.' || table_name);
    differences text;
    empty_tables text;
BEGIN
    IF existing IS NULL THEN
        EXECUTE 'CREATE TABLE ' || schema || '.' || table_name || definition;
        RETURN;
    END IF;

    EXECUTE 'CREATE TABLE ' || schema || '.pyramid_expected_table' || definition;
    WITH part (relation, name, shape) AS NOT MATERIALIZED (
        SELECT attrelid, 'the column ' || attname, concat_ws(' ', atttypid, atttypmod, attcollation, attnotnull, atthasdef, attidentity)
        FROM pg_attribute WHERE attnum > 0
        UNION ALL
        SELECT conrelid, 'the primary key', pg_get_constraintdef(oid) FROM pg_constraint WHERE contype = 'p'
    )
    SELECT string_agg(name, ', ' ORDER BY name) INTO differences FROM (
        SELECT name, shape FROM part WHERE relation = to_regclass(schema || '.pyramid_expected_table')
        EXCEPT SELECT name, shape FROM part WHERE relation = existing
    ) AS missing;
    EXECUTE 'DROP TABLE ' || schema || '.pyramid_expected_table';
    IF differences IS NULL THEN
        RETURN;
    END IF;

    -- A tool has probably created this table from a schema file, and Pyramid's other tables too. So the
    -- message also lists the other empty tables, unless they have Pyramid's triggers.
    SELECT string_agg(relname, ', ' ORDER BY relname) INTO empty_tables FROM pg_class
    WHERE relname ~ '^pyramid_(positions|outbox)' AND relkind = 'r' AND relnamespace = schema::regnamespace AND pg_relation_size(oid) = 0
        AND (oid = existing OR NOT relhastriggers);
    RAISE invalid_table_definition USING MESSAGE =
        table_name || ' differs from Pyramid''s table in ' || differences || '. A tool may have created it, as Rails does '
        || 'from schema.rb. Make the tool ignore the tables pyramid_*, as in docs/guides/use-a-framework.md. Then '
        || CASE WHEN pg_relation_size(existing) = 0 THEN 'run DROP TABLE IF EXISTS ' || empty_tables || ' CASCADE'
            ELSE 'correct the table with ALTER TABLE, because it may have rows' END
        || ', and apply this file again';
END $$;

PERFORM set_config('pyramid.migration_schema', own_schema, true);

-- include: positions/api.sql
-- include: positions/locks.sql
-- include: positions/guard.sql

-- The outbox names its own objects with their schema, and finds all others only in pg_catalog.
-- A role that can create objects in the schema therefore cannot overload what the outbox calls.
PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
EXECUTE replace($outbox$ DO $statements$ BEGIN

-- include: outbox/tables.sql
-- include: outbox/publish.sql
-- include: outbox/triggers.sql
-- include: outbox/identity.sql
-- include: outbox/chain.sql
-- include: outbox/batches.sql
-- include: outbox/expire.sql
-- include: outbox/poll.sql
-- include: outbox/repair.sql
-- include: outbox/settings.sql

END $statements$ $outbox$, '@schema@', own_schema);
PERFORM set_config('search_path', search_path, true);

DROP FUNCTION pyramid_create_table;

END $migration$;
