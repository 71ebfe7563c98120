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

-- The default search_path can miss an installation that is outdated or was renamed. The caller then most
-- likely means that installation, and a new one could take its place in the application's search_path.
PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
SELECT quote_ident(nspname) AS schema INTO other_table FROM pg_proc AS poll JOIN pg_namespace ON pg_namespace.oid = pronamespace
WHERE proname = 'pyramid_outbox_poll' AND pg_has_role(proowner, 'USAGE')
    AND to_regprocedure(own_schema || '.pyramid_revision()') IS NULL
    AND own_schema IN ('public', quote_ident(current_user)) AND strpos(search_path, ',') > 0
    AND (strpos(replace(prosrc, '"', ''), ' ' || replace(nspname, '"', '') || '.pyramid_outbox_check(') = 0 OR NOT EXISTS (
        SELECT FROM pg_proc WHERE pronamespace = poll.pronamespace AND proname = 'pyramid_revision' AND prosrc = 'SELECT ' || own_revision
    ))
ORDER BY nspname;
IF FOUND THEN
    RAISE duplicate_table USING MESSAGE =
        'the schema ' || other_table.schema || ' has another revision of Pyramid''s SQL, or was renamed, but is not on the search_path. '
        || 'To apply this file there, first run SET search_path = ' || other_table.schema
        || '. Only for another application, run SET search_path = ' || own_schema;
END IF;
PERFORM set_config('search_path', search_path, true);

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
