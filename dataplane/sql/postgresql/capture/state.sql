-- Reads the state of a capture. The catalog defines a capture, so a dump carries it, and a test that empties all
-- tables keeps it. Its progress is in pyramid_outbox_streams. See docs/decisions/0074-table-capture.md.

CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_hash(content text) RETURNS text STABLE LANGUAGE sql AS $$
    SELECT left(encode(sha256(convert_to(content, 'UTF8')), 'hex'), 16)
$$;

-- Returns the name of a capture's trigger function and of its row trigger. Its other objects add a suffix.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_name(stream_name text) RETURNS text STABLE LANGUAGE sql AS $$
    SELECT 'pyramid_captured_' || @schema@.pyramid_outbox_capture_hash(stream_name)
$$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_is_captured(stream_name text) RETURNS boolean STABLE LANGUAGE sql AS $$
    SELECT to_regprocedure('@schema@.' || @schema@.pyramid_outbox_capture_name(stream_name) || '()') IS NOT NULL
$$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_owner() RETURNS regrole STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN (SELECT relowner FROM pg_class WHERE oid = '@schema@.pyramid_outbox'::regclass);
END $$;

-- Returns one of a capture's generated functions. A function that another role has created does not count.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_function(stream_name text, suffix text) RETURNS oid STABLE LANGUAGE plpgsql AS $$
DECLARE
    wanted_name CONSTANT name := @schema@.pyramid_outbox_capture_name(stream_name) || suffix;
    owner CONSTANT oid := @schema@.pyramid_outbox_owner();
BEGIN
    RETURN (SELECT oid FROM pg_proc WHERE proname = wanted_name AND pronamespace = '@schema@'::regnamespace AND proowner = owner);
END $$;

CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_source(stream_name text) RETURNS regclass STABLE LANGUAGE plpgsql AS $$
DECLARE
    key_function CONSTANT oid := @schema@.pyramid_outbox_capture_function(stream_name, '_key');
BEGIN
    RETURN (SELECT typrelid FROM pg_proc JOIN pg_type ON pg_type.oid = proargtypes[0] WHERE pg_proc.oid = key_function);
END $$;

-- Returns the numbers of the columns that the function _key or _value reads, in their order there.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_fields(stream_name text, suffix text) RETURNS smallint[] STABLE LANGUAGE plpgsql AS $$
DECLARE
    function CONSTANT oid := @schema@.pyramid_outbox_capture_function(stream_name, suffix);
BEGIN
    RETURN ARRAY(SELECT (regexp_matches(prosqlbody::text, 'fieldnum ([0-9]+)', 'g'))[1] FROM pg_proc WHERE oid = function);
END $$;

-- Returns the expression of the function _key or _value, with today's names of the columns. In a query, it reads the
-- table with the alias pyramid_row. Unlike a call, it builds no whole row, which would fetch large unlisted columns.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_expression(stream_name text, suffix text) RETURNS text STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN substr(pg_get_function_sqlbody(@schema@.pyramid_outbox_capture_function(stream_name, suffix)), length('RETURN ') + 1);
END $$;

-- Returns a table and all of its partitions. Unlike pg_partition_tree, it locks none of them.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_members(source regclass) RETURNS regclass[] STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN ARRAY(
        WITH RECURSIVE tree (member) AS (SELECT source::oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = member)
        SELECT member FROM tree ORDER BY member
    );
END $$;

-- Returns the types of some columns, and the types that their domains and arrays consist of.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_types(source regclass, numbers smallint[]) RETURNS oid[] STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN ARRAY(
        WITH RECURSIVE used (type) AS (
            SELECT atttypid FROM pg_attribute WHERE attrelid = source AND attnum = ANY (numbers)
            UNION
            SELECT greatest(typbasetype, typelem) FROM used JOIN pg_type ON oid = type WHERE greatest(typbasetype, typelem) <> 0
        )
        SELECT type FROM used
    );
END $$;

-- Returns the columns of a table's primary key. `operator` followed by `=)` or `>)` is an operator of the key's index,
-- which can be in the schema of an extension.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_key(source regclass)
RETURNS TABLE (place bigint, number smallint, column_name text, column_type text, operator text) STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY
    SELECT listed.place, attnum, quote_ident(attname) COLLATE "default", coalesce((
        -- A domain could refuse the NULL that stands for the start of the table.
        SELECT format_type(domain.typbasetype, domain.typtypmod) FROM pg_type AS domain JOIN pg_type AS base ON base.oid = domain.typbasetype
        WHERE domain.oid = ANY (@schema@.pyramid_outbox_capture_types(source, ARRAY[attnum])) AND base.typtype <> 'd' LIMIT 1
    ), format_type(atttypid, atttypmod)), ' OPERATOR(' || (
        SELECT oprnamespace::regnamespace::text FROM pg_opclass JOIN pg_amop ON amopfamily = opcfamily JOIN pg_operator ON pg_operator.oid = amopopr
        WHERE pg_opclass.oid = indclass[listed.place - 1] AND amoplefttype = opcintype AND amoprighttype = opcintype AND amopstrategy = 3
    ) || '.'
    FROM pg_constraint JOIN pg_index ON indexrelid = conindid, unnest(conkey) WITH ORDINALITY AS listed (number, place), pg_attribute
    WHERE conrelid = source AND contype = 'p' AND attrelid = source AND attnum = listed.number ORDER BY listed.place;
END $$;

-- Returns why triggers cannot follow a table, and the remedy. Returns NULL if they can.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_obstacle(source regclass, members regclass[]) RETURNS text STABLE LANGUAGE plpgsql AS $$
DECLARE
    owner CONSTANT regrole := @schema@.pyramid_outbox_owner();
    sees_all_rows CONSTANT boolean := (SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE oid = owner);
BEGIN
    RETURN (SELECT obstacle FROM (
        SELECT oid, CASE
            WHEN relkind NOT IN ('r', 'p') OR relnamespace = '@schema@'::regnamespace AND relname ~ '@names@' THEN
                oid::regclass || ' is not a table of the application. Capture the tables that it reads'
            WHEN oid = source AND relispartition THEN source || ' is a partition. Capture the partitioned table'
            WHEN oid <> source AND NOT relispartition THEN
                oid::regclass || ' inherits from ' || source || ', so a key can exist twice. Use partitions, or pyramid_publish'
            WHEN oid = source AND NOT EXISTS (
                SELECT FROM pg_constraint JOIN pg_index ON indexrelid = conindid
                WHERE conrelid = source AND contype = 'p' AND indimmediate AND NOT indisexclusion
            ) THEN source || ' needs a primary key without DEFERRABLE or WITHOUT OVERLAPS. Add one'
            WHEN relpersistence <> 'p' THEN oid::regclass || ' is unlogged or temporary, so it can lose its rows without a trace. Make it a logged table'
            WHEN NOT pg_has_role(owner, relowner, 'USAGE') THEN
                oid::regclass || ' does not belong to the owner of Pyramid''s tables. To let that role read it, run GRANT '
                || relowner::regrole || ' TO ' || owner
            WHEN relrowsecurity AND relforcerowsecurity AND NOT sees_all_rows THEN
                'row-level security hides rows of ' || oid::regclass || ' from ' || owner || '. Give that role BYPASSRLS, or run ALTER TABLE '
                || oid::regclass || ' NO FORCE ROW LEVEL SECURITY'
            WHEN EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = pg_class.oid) THEN
                'logical replication writes ' || oid::regclass || '. Capture the table at its origin, or end the subscription'
        END AS obstacle FROM pg_class WHERE oid = ANY (members)
    ) AS judged WHERE obstacle IS NOT NULL ORDER BY oid <> source LIMIT 1);
END $$;

-- Returns the state of a stream's capture, which is NULL without one:
--   broken        changes are not captured, for the reason in `problem`
--   needs repair  changes are captured, but earlier ones may be missing or lost. The backfill waits.
--   stuck         the backfill has reached a row that no record can hold, which `problem` names
--   paused, backfilling, live
-- `leaves` are the tables that hold the rows. `unguarded` are new partitions, which have inherited the row trigger
-- but lack the one for TRUNCATE. `labels` are the ids and values of the captured enums, which can be renamed without a trigger.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_state(
    stream_name text, OUT source regclass, OUT state text, OUT problem text, OUT backfilled_rows bigint, OUT estimated_rows bigint,
    OUT leaves regclass[], OUT unguarded regclass[], OUT labels text[], OUT triggers oid[]
) STABLE LANGUAGE plpgsql AS $$
DECLARE
    row_trigger CONSTANT name := @schema@.pyramid_outbox_capture_name(stream_name);
    truncate_trigger CONSTANT name := row_trigger || '_truncate';
    chain @schema@.pyramid_outbox_streams;
    members regclass[];
    fields smallint[];
    types oid[];
    is_enabled boolean;
BEGIN
    SELECT * INTO chain FROM @schema@.pyramid_outbox_streams WHERE stream = stream_name;
    IF NOT @schema@.pyramid_outbox_is_captured(stream_name) THEN
        RETURN;
    END IF;
    backfilled_rows := coalesce(chain.backfilled_rows, 0);
    source := @schema@.pyramid_outbox_capture_source(stream_name);
    members := @schema@.pyramid_outbox_capture_members(source);
    SELECT coalesce(array_agg(oid ORDER BY oid) FILTER (WHERE relkind = 'r'), '{}'), coalesce(sum(greatest(reltuples, 0)::bigint) FILTER (WHERE relkind = 'r'), 0),
        array_agg(oid) FILTER (WHERE for_truncate IS NULL), every(for_rows IS NOT DISTINCT FROM 'A' AND coalesce(for_truncate, 'A') = 'A')
    INTO leaves, estimated_rows, unguarded, is_enabled FROM (
        SELECT oid, relkind, reltuples,
            (SELECT tgenabled FROM pg_trigger WHERE tgrelid = pg_class.oid AND tgname = row_trigger) AS for_rows,
            (SELECT tgenabled FROM pg_trigger WHERE tgrelid = pg_class.oid AND tgname = truncate_trigger) AS for_truncate
        FROM pg_class WHERE oid = ANY (members)
    ) AS member;

    IF num_nulls(
        source, @schema@.pyramid_outbox_capture_function(stream_name, ''), @schema@.pyramid_outbox_capture_function(stream_name, '_value'),
        @schema@.pyramid_outbox_capture_function(stream_name, '_find'), @schema@.pyramid_outbox_capture_function(stream_name, '_table')
    ) > 0 THEN
        problem := 'the table or a captured column was dropped. Call pyramid_capture with the columns that are left, or pyramid_uncapture';
    ELSE
        problem := coalesce(@schema@.pyramid_outbox_capture_obstacle(source, members), CASE
            WHEN @schema@.pyramid_outbox_capture_fields(stream_name, '_key') <> (SELECT conkey FROM pg_constraint WHERE conrelid = source AND contype = 'p')
                THEN 'the primary key of ' || source || ' has changed. Call pyramid_capture again'
            -- ENABLE TRIGGER does not restore ALWAYS, so this also finds a trigger that was disabled for a moment.
            WHEN NOT is_enabled THEN 'a trigger of ' || source || ' was disabled or dropped. Call pyramid_capture again'
        END);
    END IF;
    IF problem IS NOT NULL THEN
        state := 'broken';
        RETURN;
    END IF;

    fields := @schema@.pyramid_outbox_capture_fields(stream_name, '_value');
    types := @schema@.pyramid_outbox_capture_types(source, fields);
    labels := ARRAY(SELECT oid || ':' || enumlabel FROM pg_enum WHERE enumtypid = ANY (types) ORDER BY oid);
    triggers := source::oid || ARRAY(SELECT oid FROM pg_trigger WHERE tgrelid = ANY (members) AND tgname = row_trigger ORDER BY tgrelid <> source, oid)
        || (SELECT oid FROM pg_constraint WHERE conrelid = source AND contype = 'p')
        -- A trigger that is disabled and enabled again has a new version, and a generated column's new expression a new id.
        || ARRAY(SELECT xmin::text::oid FROM pg_trigger WHERE tgrelid = ANY (members) AND tgname = row_trigger ORDER BY oid)
        || ARRAY(
            SELECT pg_attrdef.oid FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
            WHERE adrelid = source AND attgenerated = 's' AND attnum = ANY (fields) ORDER BY 1
        );
    problem := CASE
        -- A dump creates the triggers last, and gives the table a new id. pg_upgrade changes only the ids of triggers.
        WHEN chain.capture_triggers[1] <> triggers[1] THEN 'the table was loaded from a dump, and may have been written before its triggers'
        -- A partition that is attached again gets a new trigger, and a primary key that is added again a new id.
        WHEN NOT chain.capture_tables <@ leaves OR chain.capture_triggers[2] = triggers[2] AND NOT chain.capture_triggers <@ triggers
            THEN 'a partition was dropped or detached, the primary key was dropped, a trigger was disabled, or a column''s expression has changed'
        WHEN NOT chain.capture_labels <@ labels THEN 'a value of an enum was renamed'
        -- A table keeps its first file until it is truncated or rewritten.
        WHEN EXISTS (SELECT FROM pg_class WHERE oid = ANY (unguarded) AND relfilenode NOT IN (0, oid)) THEN 'a new partition may have been truncated'
        WHEN chain.diverged_at IS NOT NULL THEN 'the database has lost commits, was restored or may have erased persons, or some changes were not captured or not sent'
    END;
    IF problem IS NOT NULL THEN
        state := 'needs repair';
    ELSIF chain.backfilled_tables = cardinality(leaves) AND (chain.capture_labels, chain.capture_triggers) = (labels, triggers) AND unguarded IS NULL THEN
        state := 'live';
    ELSIF (SELECT backfill_share = 0 FROM @schema@.pyramid_outbox_settings WHERE is_only_row) THEN
        state := 'paused';
    ELSE
        problem := chain.backfill_problem;
        state := CASE WHEN problem IS NULL THEN 'backfilling' ELSE 'stuck' END;
    END IF;
END $$;

-- Returns all captures. The first argument of a trigger is its stream.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_list()
RETURNS TABLE (stream text, source regclass, state text, problem text, backfilled_rows bigint, estimated_rows bigint) STABLE LANGUAGE sql AS $$
    SELECT name, source, state, problem, backfilled_rows, estimated_rows FROM (
        SELECT stream FROM @schema@.pyramid_outbox_streams
        UNION
        SELECT convert_from(substr(tgargs, 1, position(decode('00', 'hex') IN tgargs) - 1), getdatabaseencoding())
        FROM pg_trigger WHERE tgname ~ '^pyramid_captured_' AND tgnargs > 0
    ) AS known (name), @schema@.pyramid_outbox_capture_state(name) WHERE state IS NOT NULL ORDER BY name
$$;

-- Makes a backfill start again at the first row.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_rewind(stream_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    UPDATE @schema@.pyramid_outbox_streams SET backfilled_tables = 0, backfill_key = NULL, backfilled_rows = 0, backfill_problem = NULL
    WHERE stream = stream_name AND capture_tables IS NOT NULL;
END $$;

-- Returns whether this outbox has formed a batch for a stream, or has a row that waits for one.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_has_published(stream_name text) RETURNS boolean STABLE LANGUAGE sql AS $$
    SELECT EXISTS (SELECT FROM @schema@.pyramid_outbox_last_batch(stream_name) WHERE number > 0)
        OR EXISTS (SELECT FROM @schema@.pyramid_outbox_waiting(stream_name, 0::bigint, 1))
$$;

-- Records that a stream may differ from its table until a repair. If nothing was published yet, a backfill is enough.
CREATE OR REPLACE FUNCTION @schema@.pyramid_outbox_capture_diverge(stream_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF @schema@.pyramid_outbox_has_published(stream_name) THEN
        INSERT INTO @schema@.pyramid_outbox_streams (stream, diverged_at) VALUES (stream_name, clock_timestamp())
        ON CONFLICT (stream) DO UPDATE SET diverged_at = excluded.diverged_at;
    ELSE
        PERFORM @schema@.pyramid_outbox_capture_rewind(stream_name);
        UPDATE @schema@.pyramid_outbox_streams SET capture_tables = NULL, capture_labels = NULL, capture_triggers = NULL
        WHERE stream = stream_name AND capture_tables IS NOT NULL;
    END IF;
END $$;
