-- What pyramid_replay, pyramid_rename and pyramid_start do. Each takes a `target`, which is SUBSCRIPTION or
-- SUBSCRIPTION:STREAM.

-- Waits for all open pushes, and holds later ones back until the caller's transaction ends. Returns the
-- prefix that selects the target's rows, if '#' is appended to their names.
CREATE OR REPLACE FUNCTION @schema@.pyramid_edit_lock(caller text, target text, needs_position boolean) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    prefix CONSTANT text := target || CASE WHEN strpos(target, ':') = 0 THEN ':' ELSE '#' END;
BEGIN
    IF (target COLLATE "C" ~ '^[^:]+(:[^#]+)*$') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE =
            caller || ': expected SUBSCRIPTION or SUBSCRIPTION:STREAM without a shard, but got ' || quote_nullable(target);
    END IF;
    -- An older snapshot would miss what the open pushes commit.
    IF current_setting('transaction_isolation') NOT IN ('read committed', 'read uncommitted') THEN
        RAISE invalid_transaction_state USING MESSAGE = caller || ': call this function after BEGIN ISOLATION LEVEL READ COMMITTED';
    END IF;
    LOCK TABLE @schema@.pyramid_positions;
    IF needs_position AND NOT EXISTS (
        SELECT FROM @schema@.pyramid_positions WHERE starts_with(name || '#', prefix) AND position ~ '^[0-9]+:'
    ) THEN
        RAISE undefined_object USING MESSAGE = caller || ': ' || target || ' has no position, so nothing has changed. ' || coalesce(
            'There are positions of ' || (SELECT string_agg(known, ', ') FROM (
                SELECT DISTINCT regexp_replace(name, '#([0-9]+/[0-9]+|start)$', '') AS known FROM @schema@.pyramid_positions
                WHERE position ~ '^[0-9]+:' ORDER BY 1 LIMIT 10
            ) AS listed), 'This database has no positions');
    END IF;
    RETURN prefix;
END $$;

-- Deletes the positions, for which pyramid_keep_start leaves a row. Returns the statement that empties
-- `tables`. It is one statement, so that their foreign keys need no order.
CREATE OR REPLACE FUNCTION @schema@.pyramid_edit_replay(target text, tables regclass[]) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    prefix CONSTANT text := @schema@.pyramid_edit_lock('pyramid_replay', target, true);
BEGIN
    IF tables IS NULL OR array_position(tables, NULL) IS NOT NULL OR '@schema@.pyramid_positions'::regclass = ANY (tables) THEN
        RAISE invalid_parameter_value USING MESSAGE = 'pyramid_replay: each argument after the first must be one of your own tables';
    END IF;
    DELETE FROM @schema@.pyramid_positions WHERE starts_with(name || '#', prefix) AND position ~ '^[0-9]+:';
    -- Revision 1 has stored no start.
    UPDATE @schema@.pyramid_positions SET start = 'unknown'
    WHERE starts_with(name || '#', prefix) AND position ~ '^[0-9]+:' AND start IS NULL;
    RETURN concat('WITH ' || (
        SELECT string_agg('emptied_' || number || ' AS (DELETE FROM ' || emptied::text || ' WHERE true)', ', ')
        FROM unnest(tables) WITH ORDINALITY AS listed (emptied, number)
    ), ' SELECT');
END $$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_edit_rename(old_target text, new_target text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    new_prefix CONSTANT text := @schema@.pyramid_edit_lock('pyramid_rename', new_target, false);
    old_prefix CONSTANT text := @schema@.pyramid_edit_lock('pyramid_rename', old_target, true);
    -- The names after the target: of each row, and of each stream.
    endings CONSTANT text[] := ARRAY(
        SELECT substr(name, length(old_target) + 1) FROM @schema@.pyramid_positions
        WHERE starts_with(name || '#', old_prefix) AND position ~ '^[0-9]+:'
    );
    streams CONSTANT text[] := ARRAY(SELECT DISTINCT split_part(ending, '#', 1) FROM unnest(endings) AS ending);
BEGIN
    IF old_target = new_target OR right(old_prefix, 1) <> right(new_prefix, 1) THEN
        RAISE invalid_parameter_value USING MESSAGE = 'pyramid_rename: the names must differ, and both or neither must have a stream';
    END IF;
    DELETE FROM @schema@.pyramid_positions WHERE starts_with(name || '#', new_prefix) AND position IN ('renamed', 'new')
        AND split_part(substr(name, length(new_target) + 1), '#', 1) = ANY (streams);
    IF EXISTS (
        SELECT FROM @schema@.pyramid_positions
        WHERE starts_with(name || '#', new_prefix) AND split_part(substr(name, length(new_target) + 1), '#', 1) = ANY (streams)
    ) THEN
        RAISE unique_violation USING MESSAGE =
            'pyramid_rename: ' || new_target || ' already has a position, so nothing has changed. If it has applied records '
            || 'a second time, remove the subscription with the old name, and replay the one with the new name';
    END IF;

    UPDATE @schema@.pyramid_positions SET name = new_target || ending,
        former_names = CASE WHEN split_part(ending, '#', 2) IN ('', 'start') THEN
            array_remove(former_names || (old_target || split_part(ending, '#', 1)), new_target || split_part(ending, '#', 1)) END
    FROM unnest(endings) AS ending WHERE name = old_target || ending;
    -- These rows make the pushes of a Pod fail that still has the old name.
    INSERT INTO @schema@.pyramid_positions (name, position)
    SELECT old_target || regexp_replace(ending, '#start$', ''), 'renamed' FROM unnest(endings) AS ending ON CONFLICT DO NOTHING;
END $$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_edit_start(target text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    prefix CONSTANT text := @schema@.pyramid_edit_lock('pyramid_start', target, false);
BEGIN
    IF EXISTS (SELECT FROM @schema@.pyramid_positions WHERE name = target) THEN
        RAISE unique_violation USING MESSAGE =
            'pyramid_start: ' || target || ' has already started, or was renamed. To apply its records again, use pyramid_replay';
    END IF;
    UPDATE @schema@.pyramid_positions SET position = 'new', start = NULL WHERE starts_with(name, prefix) AND start = 'unknown';
    INSERT INTO @schema@.pyramid_positions (name, position)
    VALUES (regexp_replace(prefix, '#$', '') || '#start', 'new') ON CONFLICT DO NOTHING;
END $$;
