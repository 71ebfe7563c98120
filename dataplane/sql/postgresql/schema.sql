-- The functions have the name of their schema in their text, which ALTER SCHEMA does not change. If
-- another installation then gets the old name, for example from a dump, the renamed schema is its
-- twin: the twin's functions would use the other installation's tables.

-- Returns the twins of this schema, or NULL if it has none. IMMUTABLE makes the planner call the function,
-- and renaming any schema discards all plans. So the result stays valid, and costs a call nothing.
CREATE OR REPLACE FUNCTION @schema@.pyramid_schema_twins() RETURNS name[] IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN (
        SELECT array_agg(nspname) FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
        WHERE proname = 'pyramid_schema_twins' AND pronamespace <> '@schema@'::regnamespace
            AND strpos(prosrc, chr(39) || '@schema@.pyramid_') > 0  -- As in '@schema@.pyramid_schema_twins'.
    );
END $$;

-- Fails if the running call has reached a twin. `path` is the caller's search_path. The call stack is not
-- enough to decide that, because it has the names from the time at which this session first called each
-- function. So the statement and the path count too.
CREATE OR REPLACE FUNCTION @schema@.pyramid_schema_refuse_twin(path name[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    first_on_path CONSTANT name := (
        SELECT nspname FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
        WHERE proname = 'pyramid_schema_twins' AND nspname = ANY (path) ORDER BY array_position(path, nspname) LIMIT 1
    );
    stack text;
    twin name;
BEGIN
    GET DIAGNOSTICS stack = PG_CONTEXT;
    FOREACH twin IN ARRAY coalesce(@schema@.pyramid_schema_twins(), '{}') LOOP
        -- The pattern matches the twin's name before a function's name, with or without quotes.
        IF twin = first_on_path OR concat_ws(' ', stack, current_query()) COLLATE "C" ~ (
            '(^|[^0-9A-Za-z_])'
            || regexp_replace(replace(twin, '"', '""'), '[ -/:-@[-`{-~]', repeat(chr(92), 3) || '&', 'g')
            || '"*[.]"*pyramid_'
        ) THEN
            RAISE object_not_in_prerequisite_state USING MESSAGE =
                'Pyramid''s schema @schema@ was renamed to ' || quote_ident(twin)
                || '; apply `pyramid sql postgresql` again, but first run SET search_path = ' || quote_ident(twin);
        END IF;
    END LOOP;
END $$;
