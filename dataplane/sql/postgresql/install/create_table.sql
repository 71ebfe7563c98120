-- Creates a table. If the table exists, it must have the columns and the primary key of `definition`.
-- Only this migration uses the function, and drops it at the end.
CREATE FUNCTION @schema@.pyramid_create_table(table_name text, definition text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    schema CONSTANT text := '@schema@';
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
