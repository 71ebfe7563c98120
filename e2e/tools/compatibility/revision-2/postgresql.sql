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
    own_revision CONSTANT integer := 2;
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
WITH installed AS (SELECT proowner AS owner FROM pg_proc WHERE oid = to_regprocedure($1 || '.pyramid_revision()'))
SELECT encode(sha256(convert_to(
replace(concat($3, string_agg(part, ' ' ORDER BY part COLLATE "C")), chr(13), ''), 'UTF8'
)), 'hex') FROM (
SELECT concat(proname, oidvectortypes(proargtypes), prosrc, proconfig, prosecdef, provolatile, proowner = owner)
FROM pg_proc, installed WHERE pronamespace = $1::regnamespace AND proname ~ $2
UNION ALL
SELECT concat(
relname, relkind, relowner = owner,
ARRAY(
SELECT concat_ws(' ', attname, atttypid, atttypmod, attcollation, attnotnull, atthasdef, attidentity) FROM pg_attribute
WHERE attrelid = pg_class.oid AND relkind IN ('r', 'v') AND attnum > 0 AND NOT attisdropped ORDER BY attname
),
ARRAY(SELECT concat(tgname, tgenabled) FROM pg_trigger WHERE tgrelid = pg_class.oid AND tgname ~ $2 ORDER BY tgname),
(SELECT seqcache FROM pg_sequence WHERE seqrelid = pg_class.oid)
)
FROM pg_class, installed WHERE relnamespace = $1::regnamespace AND relname ~ $2
) AS object (part)
    $digest$;

    -- @@ stands for the schema. Every function names Pyramid's objects with it, so that no search_path can redirect it.
    installation CONSTANT text := replace(replace($installation$ DO $statements$
DECLARE
    old_objects CONSTANT oid[] := ARRAY(
        SELECT oid FROM pg_proc WHERE pronamespace = '@@'::regnamespace AND proname ~ '@names@'
        UNION ALL
        SELECT oid FROM pg_class WHERE relnamespace = '@@'::regnamespace AND relname ~ '@names@'
    );
    -- Above READ COMMITTED, an overlapping migration can leave two visible versions of the function.
    old_owner CONSTANT oid := (
        SELECT proowner FROM pg_proc WHERE oid = to_regprocedure('@@.pyramid_outbox_poll(text[], text[], boolean)') LIMIT 1
    );
    is_from_revision_1 CONSTANT boolean := EXISTS (
        SELECT FROM pg_proc WHERE oid = to_regprocedure('@@.pyramid_revision()') AND prosrc = 'SELECT 1'
    );
BEGIN

CREATE FUNCTION @@.pyramid_create_table(table_name text, definition text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
schema CONSTANT text := '@@';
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

CREATE OR REPLACE FUNCTION @@.pyramid_schema_twins() RETURNS name[] IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN (
SELECT array_agg(nspname) FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
WHERE proname = 'pyramid_schema_twins' AND pronamespace <> '@@'::regnamespace
AND strpos(prosrc, chr(39) || '@@.pyramid_') > 0
);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_schema_refuse_twin(path name[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
first_on_path CONSTANT name := (
SELECT nspname FROM pg_proc JOIN pg_namespace ON pg_namespace.oid = pronamespace
WHERE proname = 'pyramid_schema_twins' AND nspname = ANY (path) ORDER BY array_position(path, nspname) LIMIT 1
);
stack text;
twin name;
BEGIN
GET DIAGNOSTICS stack = PG_CONTEXT;
FOREACH twin IN ARRAY coalesce(@@.pyramid_schema_twins(), '{}') LOOP
IF twin = first_on_path OR concat_ws(' ', stack, current_query()) COLLATE "C" ~ (
'(^|[^0-9A-Za-z_])'
|| regexp_replace(replace(twin, '"', '""'), '[ -/:-@[-`{-~]', repeat(chr(92), 3) || '&', 'g')
|| '"*[.]"*pyramid_'
) THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed to ' || quote_ident(twin)
|| '; apply `pyramid sql postgresql` again, but first run SET search_path = ' || quote_ident(twin);
END IF;
END LOOP;
END $$;

DECLARE
attempts_max CONSTANT integer := 12;
lock_timeout CONSTANT text := current_setting('lock_timeout');
BEGIN
FOR attempt IN 1..attempts_max LOOP
EXIT WHEN to_regclass('@@.pyramid_positions') IS NULL OR 3 = (
SELECT count(*) FROM pg_attribute
WHERE attrelid = to_regclass('@@.pyramid_positions') AND attname IN ('handler', 'start', 'former_names')
);
BEGIN
PERFORM set_config('lock_timeout', (attempt * 500)::text, true);
ALTER TABLE @@.pyramid_positions
ADD IF NOT EXISTS handler text, ADD IF NOT EXISTS start text, ADD IF NOT EXISTS former_names text[];
PERFORM set_config('lock_timeout', lock_timeout, true);
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
IF attempt = attempts_max THEN
RAISE lock_not_available USING MESSAGE =
'Pyramid''s SQL was not upgraded, because a dump or a long transaction is using pyramid_positions. '
|| 'Nothing has changed. Apply this file again when that has ended, or pause a slow subscription first';
END IF;
PERFORM pg_sleep(1);
END;
END LOOP;
END;
PERFORM @@.pyramid_create_table('pyramid_positions', $table$(
name text COLLATE "C" PRIMARY KEY,
position text NOT NULL,
handler text,
start text,
former_names text[]
)$table$);

CREATE OR REPLACE FUNCTION @@.pyramid_push_begin(ticket text) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
needed_revision CONSTANT integer := CASE WHEN ticket COLLATE "C" ~ '^[0-9]{1,9}[.]' THEN split_part(ticket, '.', 1) END;
push jsonb;
is_test boolean;
matched boolean := false;
positions jsonb;
result record;
started record;
ignored text;
outcome text := 'outdated';
BEGIN
IF needed_revision IS NULL THEN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_begin needs the ticket of the push, which is the HTTP header Pyramid-Ticket or the gRPC field ticket';
END IF;
IF needed_revision <= 2 THEN
push := convert_from(decode(split_part(ticket, '.', 2), 'base64'), 'UTF8');
END IF;
is_test := coalesce((push ->> 'is_test')::boolean, false);
IF NOT is_test THEN
IF current_setting('pyramid.outcome', true) <> '' THEN
PERFORM @@.pyramid_end_shared_session();
END IF;
IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
RAISE active_sql_transaction USING MESSAGE =
'call pyramid_begin before the first write of its transaction. In a test, use pyramid_test_ticket()';
END IF;
END IF;
IF current_setting('transaction_read_only')::boolean THEN
RAISE read_only_sql_transaction USING MESSAGE = 'pyramid_begin needs a transaction that can write';
END IF;
IF push IS NOT NULL THEN
ignored := @@.pyramid_limit_transaction((push ->> 'timeout_ms')::bigint);
IF push -> 'positions' = jsonb_build_object(concat(push ->> 'next'), jsonb_build_array(push -> 'cursor')) THEN
positions := jsonb_build_object((push ->> 'prefix') || (push ->> 'cursor'), push -> 'next');
ELSE
SELECT jsonb_object_agg((push ->> 'prefix') || suffix, key) INTO positions
FROM jsonb_each(push -> 'positions'), jsonb_array_elements_text(value) AS suffix;
END IF;
IF push ->> 'base' IS NOT NULL AND push -> 'checks' IS NULL THEN
result := @@.pyramid_store_positions((push ->> 'prefix') || (push ->> 'cursor'), push ->> 'base', positions);
matched := result.matched;
outcome := CASE WHEN matched THEN 'accepted ' || (push ->> 'next') ELSE concat_ws(' ', 'stored', result.stored) END;
ELSE
started := @@.pyramid_push_start(push, positions);
matched := started.matched;
outcome := started.outcome;
END IF;
END IF;
ignored := set_config('pyramid.outcome', concat_ws(' #', outcome, push ->> 'nonce'), true)
|| set_config('pyramid.matched_push', CASE WHEN matched THEN push::text ELSE '' END, true)
|| set_config('pyramid.begun_at', timestamptz_send(statement_timestamp())::text, true)
|| set_config('pyramid.begun_in', '@@', true)
|| set_config('pyramid.accepted_offset', '', true)
|| set_config('pyramid.must_not_write', CASE WHEN matched OR is_test THEN 'off' ELSE 'on' END, true);
IF current_setting('pyramid.must_not_write') = 'on' THEN
PERFORM set_config('transaction_read_only', 'on', true);
END IF;
RETURN matched;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_push_finish(before_offset bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
push CONSTANT jsonb := nullif(current_setting('pyramid.matched_push', true), '');
next_offset CONSTANT numeric := split_part(push ->> 'next', ':', 3);
base_offset CONSTANT numeric := CASE WHEN (push ->> 'is_test')::boolean THEN '0' ELSE split_part(push ->> 'base', ':', 3) END;
accepted_offset CONSTANT text := coalesce(before_offset, next_offset);
new_position text;
ignored text;
BEGIN
IF coalesce(current_setting('pyramid.begun_at', true), '') IN ('', timestamptz_send(statement_timestamp())::text) THEN
RAISE no_active_sql_transaction USING MESSAGE =
'pyramid_finish needs an earlier pyramid_begin in the same transaction (sent separately, not as a batch). '
|| 'Turn autocommit off. After a rollback or a commit, fail the push instead of continuing. '
|| 'To ignore an error, use a savepoint';
END IF;
IF current_setting('pyramid.must_not_write') = 'on' THEN
IF pg_current_xact_id_if_assigned() IS NOT NULL AND NOT current_setting('transaction_read_only')::boolean THEN
RAISE read_only_sql_transaction USING MESSAGE = 'this transaction has written after pyramid_begin returned false';
END IF;
PERFORM set_config('transaction_read_only', 'on', true);
END IF;
IF push IS NOT NULL AND current_setting('pyramid.accepted_offset') NOT IN ('', accepted_offset) THEN
RAISE invalid_transaction_state USING MESSAGE =
'pyramid_finish was already called with another offset. Call it once, and return that result';
END IF;
IF before_offset <> next_offset THEN
IF before_offset NOT BETWEEN coalesce(base_offset, next_offset) AND next_offset THEN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_finish needs the offset of the first record that was not applied, but ' || before_offset
|| ' is outside of this push';
END IF;
new_position := regexp_replace(push ->> 'next', '[0-9]+$', before_offset::text);
UPDATE @@.pyramid_positions SET position = new_position
WHERE name = (push ->> 'prefix') || (push ->> 'cursor') AND coalesce(current_setting('pyramid.begun_in', true), '') IN ('', '@@');
IF NOT FOUND THEN
RAISE invalid_transaction_state USING MESSAGE =
'the schema @@ lacks the position that pyramid_begin has stored. If the search_path can change, call pyramid_begin '
|| 'and pyramid_finish with the name of their schema';
END IF;
PERFORM set_config('pyramid.outcome', concat_ws(' #', 'accepted ' || new_position, push ->> 'nonce'), true);
END IF;
ignored := set_config('pyramid.is_unfinished', 'off', true) || set_config('pyramid.accepted_offset', coalesce(accepted_offset, ''), true);
IF current_setting('pyramid.last_rows', true) <> '' THEN
PERFORM @@.pyramid_outbox_end_cause();
END IF;
RETURN concat_ws(' ', 'pyramid', '2', current_setting('pyramid.outcome'));
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_push_start(push jsonb, positions jsonb, OUT matched boolean, OUT outcome text)
SET enable_seqscan = off SET jit = off
LANGUAGE plpgsql AS $$
DECLARE
cursor CONSTANT text := (push ->> 'prefix') || (push ->> 'cursor');
base CONSTANT text := push ->> 'base';
proposed CONSTANT text := push ->> 'next';
checks CONSTANT jsonb := push -> 'checks';
own_handler CONSTANT text := checks ->> 'handler';
own_subscription CONSTANT text := split_part(cursor, ':', 1);
own_stream_id CONSTANT text := split_part(proposed, ':', 1);
first_offset CONSTANT numeric := checks ->> 'first_offset';
sources CONSTANT jsonb := coalesce(checks -> 'sources', '{}');
proposed_offset CONSTANT numeric := split_part(proposed, ':', 3);
replayed record;
start_stream_id text;
start_offset numeric;
chosen text := proposed;
stored text;
BEGIN
IF checks -> 'pause_ms' IS NOT NULL THEN
PERFORM pg_sleep(least((checks ->> 'pause_ms')::numeric, 1000) / 1000);
END IF;
IF base IS NULL AND NOT EXISTS (SELECT FROM @@.pyramid_positions WHERE name = cursor) THEN
SELECT position, split_part(position, ':', 1) AS stream_id, start = 'unknown' AS needs_start,
coalesce(nullif(start, 'unknown'), CASE WHEN first_offset IS NOT NULL THEN substring(position FROM '^[0-9]+:[0-9]+:') || '0' END) AS start
INTO replayed FROM @@.pyramid_positions WHERE name = cursor || '#start' FOR UPDATE;
IF FOUND THEN
IF replayed.position = 'renamed' THEN
matched := false;
outcome := 'stored renamed';
RETURN;
END IF;
IF replayed.needs_start AND checks IS NOT NULL AND first_offset IS NULL AND proposed_offset > 0
AND (replayed.stream_id <> own_stream_id OR proposed_offset >= split_part(replayed.position, ':', 3)::numeric) THEN
matched := false;
outcome := concat_ws(' ', 'elsewhere', own_stream_id, cursor || '#start');
RETURN;
END IF;
start_stream_id := split_part(replayed.start, ':', 1);
start_offset := split_part(replayed.start, ':', 3);
IF start_offset < (sources ->> start_stream_id)::numeric + (CASE WHEN first_offset IS NULL THEN proposed_offset ELSE 0 END) THEN
chosen := replayed.start;
ELSIF checks IS NOT NULL AND first_offset IS NULL AND start_stream_id = own_stream_id AND start_offset > 0
AND split_part(replayed.start, ':', 2) <> split_part(proposed, ':', 2) THEN
chosen := replayed.start;
ELSIF checks IS NOT NULL AND first_offset IS NULL AND proposed_offset > 0 AND replayed.stream_id = own_stream_id
AND start_stream_id <> own_stream_id AND sources -> start_stream_id IS NULL THEN
chosen := replayed.start;
ELSIF replayed.stream_id = own_stream_id OR sources -> replayed.stream_id IS NOT NULL THEN
chosen := regexp_replace(proposed, '[0-9]+$', least(
coalesce(first_offset, proposed_offset),
CASE WHEN start_stream_id = own_stream_id THEN start_offset WHEN first_offset IS NOT NULL THEN 0 END
)::text);
END IF;
UPDATE @@.pyramid_positions SET name = cursor, position = chosen, start = chosen, handler = coalesce(own_handler, handler)
WHERE name = cursor || '#start';
matched := true;
outcome := CASE WHEN chosen = proposed THEN 'accepted ' ELSE 'stored ' END || chosen;
RETURN;
END IF;
IF own_handler IS NOT NULL THEN
SELECT concat_ws(' ', 'elsewhere', other_stream_id, regexp_replace(name, '#([0-9]+/[0-9]+|start)$', '')) INTO outcome
FROM (
SELECT name, nullif(start, 'unknown') AS start, split_part(name, ':', 1) AS subscription,
split_part(position, ':', 1) AS other_stream_id,
substring(position FROM ':([0-9]{1,15})$')::numeric AS other_offset,
coalesce(handler = own_handler, bool_or(handler = own_handler) OVER (PARTITION BY split_part(name, ':', 1))) AS has_own_handler
FROM @@.pyramid_positions
) AS other
WHERE (other_stream_id = own_stream_id OR sources -> other_stream_id IS NOT NULL OR sources -> split_part(start, ':', 1) IS NOT NULL)
AND (right(name, 6) <> '#start' OR (sources ->> coalesce(split_part(start, ':', 1), other_stream_id))::numeric
> coalesce(split_part(start, ':', 3)::numeric, CASE WHEN first_offset IS NOT NULL THEN 0 END))
AND CASE WHEN subscription = own_subscription THEN other_stream_id <> own_stream_id
ELSE has_own_handler AND (checks -> 'siblings' @> to_jsonb(subscription)) IS NOT TRUE AND NOT EXISTS (
SELECT FROM @@.pyramid_positions AS own WHERE own.name = own_subscription || ':#start' AND own.position = 'new'
) END
AND NOT EXISTS (SELECT FROM @@.pyramid_positions AS own WHERE own.name = cursor)
ORDER BY other_stream_id <> own_stream_id, subscription <> own_subscription, other_offset DESC NULLS LAST, name LIMIT 1;
IF FOUND THEN
matched := false;
RETURN;
END IF;
END IF;
END IF;
SELECT result.matched, result.stored INTO matched, stored FROM @@.pyramid_store_positions(cursor, base, positions) AS result;
outcome := CASE WHEN matched THEN 'accepted ' || proposed ELSE concat_ws(' ', 'stored', stored) END;
IF matched AND base IS NULL THEN
UPDATE @@.pyramid_positions SET handler = own_handler, start = proposed WHERE name = cursor;
ELSIF matched AND base <> proposed THEN
UPDATE @@.pyramid_positions SET handler = own_handler WHERE name = cursor AND handler IS DISTINCT FROM own_handler;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_keep_start() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
IF EXISTS (SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = TG_RELID AND mode = 'AccessExclusiveLock') THEN
EXECUTE 'INSERT INTO ' || TG_RELID::regclass || $insert$ (name, position, handler, start, former_names)
SELECT regexp_replace(name, '#([0-9]+/[0-9]+|start)$', '') || '#start',
(array_agg(position ORDER BY length(split_part(position, ':', 3))))[1], max(handler), max(start), max(former_names)
FROM deleted WHERE position ~ '^[0-9]+:' GROUP BY 1
ON CONFLICT (name) DO NOTHING $insert$;
END IF;
RETURN NULL;
END $$;
IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@@.pyramid_positions'::regclass AND tgname = 'pyramid_keep_start') THEN
CREATE TRIGGER pyramid_keep_start AFTER DELETE ON @@.pyramid_positions REFERENCING OLD TABLE AS deleted
FOR EACH STATEMENT EXECUTE FUNCTION @@.pyramid_keep_start();
END IF;
IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@@.pyramid_positions'::regclass AND tgname = 'pyramid_keep_start' AND tgenabled <> 'O') THEN
ALTER TABLE @@.pyramid_positions ENABLE TRIGGER pyramid_keep_start;
END IF;

CREATE OR REPLACE FUNCTION @@.pyramid_edit_lock(caller text, target text, needs_position boolean) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
prefix CONSTANT text := target || CASE WHEN strpos(target, ':') = 0 THEN ':' ELSE '#' END;
BEGIN
IF (target COLLATE "C" ~ '^[^:]+(:[^#]+)*$') IS NOT TRUE THEN
RAISE invalid_parameter_value USING MESSAGE =
caller || ': expected SUBSCRIPTION or SUBSCRIPTION:STREAM without a shard, but got ' || quote_nullable(target);
END IF;
IF current_setting('transaction_isolation') NOT IN ('read committed', 'read uncommitted') THEN
RAISE invalid_transaction_state USING MESSAGE = caller || ': call this function after BEGIN ISOLATION LEVEL READ COMMITTED';
END IF;
LOCK TABLE @@.pyramid_positions;
IF needs_position AND NOT EXISTS (
SELECT FROM @@.pyramid_positions WHERE starts_with(name || '#', prefix) AND position ~ '^[0-9]+:'
) THEN
RAISE undefined_object USING MESSAGE = caller || ': ' || target || ' has no position, so nothing has changed. ' || coalesce(
'There are positions of ' || (SELECT string_agg(known, ', ') FROM (
SELECT DISTINCT regexp_replace(name, '#([0-9]+/[0-9]+|start)$', '') AS known FROM @@.pyramid_positions
WHERE position ~ '^[0-9]+:' ORDER BY 1 LIMIT 10
) AS listed), 'This database has no positions');
END IF;
RETURN prefix;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_edit_replay(target text, tables regclass[]) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
prefix CONSTANT text := @@.pyramid_edit_lock('pyramid_replay', target, true);
BEGIN
IF tables IS NULL OR array_position(tables, NULL) IS NOT NULL OR '@@.pyramid_positions'::regclass = ANY (tables) THEN
RAISE invalid_parameter_value USING MESSAGE = 'pyramid_replay: each argument after the first must be one of your own tables';
END IF;
DELETE FROM @@.pyramid_positions WHERE starts_with(name || '#', prefix) AND position ~ '^[0-9]+:';
UPDATE @@.pyramid_positions SET start = 'unknown'
WHERE starts_with(name || '#', prefix) AND position ~ '^[0-9]+:' AND start IS NULL;
RETURN concat('WITH ' || (
SELECT string_agg('emptied_' || number || ' AS (DELETE FROM ' || emptied::text || ' WHERE true)', ', ')
FROM unnest(tables) WITH ORDINALITY AS listed (emptied, number)
), ' SELECT');
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_edit_rename(old_target text, new_target text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
new_prefix CONSTANT text := @@.pyramid_edit_lock('pyramid_rename', new_target, false);
old_prefix CONSTANT text := @@.pyramid_edit_lock('pyramid_rename', old_target, true);
endings CONSTANT text[] := ARRAY(
SELECT substr(name, length(old_target) + 1) FROM @@.pyramid_positions
WHERE starts_with(name || '#', old_prefix) AND position ~ '^[0-9]+:'
);
streams CONSTANT text[] := ARRAY(SELECT DISTINCT split_part(ending, '#', 1) FROM unnest(endings) AS ending);
BEGIN
IF old_target = new_target OR right(old_prefix, 1) <> right(new_prefix, 1) THEN
RAISE invalid_parameter_value USING MESSAGE = 'pyramid_rename: the names must differ, and both or neither must have a stream';
END IF;
DELETE FROM @@.pyramid_positions WHERE starts_with(name || '#', new_prefix) AND position IN ('renamed', 'new')
AND split_part(substr(name, length(new_target) + 1), '#', 1) = ANY (streams);
IF EXISTS (
SELECT FROM @@.pyramid_positions
WHERE starts_with(name || '#', new_prefix) AND split_part(substr(name, length(new_target) + 1), '#', 1) = ANY (streams)
) THEN
RAISE unique_violation USING MESSAGE =
'pyramid_rename: ' || new_target || ' already has a position, so nothing has changed. If it has applied records '
|| 'a second time, remove the subscription with the old name, and replay the one with the new name';
END IF;
UPDATE @@.pyramid_positions SET name = new_target || ending,
former_names = CASE WHEN split_part(ending, '#', 2) IN ('', 'start') THEN
array_remove(former_names || (old_target || split_part(ending, '#', 1)), new_target || split_part(ending, '#', 1)) END
FROM unnest(endings) AS ending WHERE name = old_target || ending;
INSERT INTO @@.pyramid_positions (name, position)
SELECT old_target || regexp_replace(ending, '#start$', ''), 'renamed' FROM unnest(endings) AS ending ON CONFLICT DO NOTHING;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_edit_start(target text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
prefix CONSTANT text := @@.pyramid_edit_lock('pyramid_start', target, false);
BEGIN
IF EXISTS (SELECT FROM @@.pyramid_positions WHERE name = target) THEN
RAISE unique_violation USING MESSAGE =
'pyramid_start: ' || target || ' has already started, or was renamed. To apply its records again, use pyramid_replay';
END IF;
UPDATE @@.pyramid_positions SET position = 'new', start = NULL WHERE starts_with(name, prefix) AND start = 'unknown';
INSERT INTO @@.pyramid_positions (name, position)
VALUES (regexp_replace(prefix, '#$', '') || '#start', 'new') ON CONFLICT DO NOTHING;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_end_shared_session() RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
reason CONSTANT text := 'two pushes share one transaction. Give each push its own connection and transaction. '
|| 'In a test, use pyramid_test_ticket()';
BEGIN
PERFORM FROM @@.pyramid_positions LIMIT 0;
RAISE WARNING USING MESSAGE = 'pyramid_begin ends this session, because ' || reason;
BEGIN
PERFORM pg_sleep(1);
EXCEPTION WHEN query_canceled THEN
NULL;
END;
PERFORM set_config('role', 'none', true);
PERFORM pg_terminate_backend(pg_backend_pid());
RAISE active_sql_transaction USING MESSAGE = reason;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_limit_transaction(timeout_ms bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
timeout CONSTANT interval := timeout_ms * interval '1 millisecond';
deadline_seconds CONSTANT bigint := ceil(extract(epoch FROM clock_timestamp() + timeout));
setting text;
existing interval;
ignored text;
BEGIN
IF timeout_ms IS NULL OR timeout_ms <= 0 THEN
RAISE invalid_parameter_value USING MESSAGE = 'the ticket has no timeout. Pass it to pyramid_begin unchanged';
END IF;
FOREACH setting IN ARRAY ARRAY[
'lock_timeout', 'statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout'
] LOOP
existing := current_setting(setting, true);
IF existing = interval '0' OR existing > timeout THEN
IF setting = 'transaction_timeout' THEN
ignored := set_config(setting, '0', true);
END IF;
ignored := set_config(setting, timeout_ms::text, true);
END IF;
END LOOP;
ignored := pg_advisory_xact_lock_shared((x'50595241'::bigint << 32) + deadline_seconds);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_expire(lock_key bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
expired integer;
BEGIN
SELECT pid INTO expired FROM pg_locks
WHERE locktype = 'advisory' AND objsubid = 1 AND granted
AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
GROUP BY pid
HAVING bool_or((classid::bigint << 32) + objid::bigint = lock_key)
AND bool_or(mode = 'ShareLock' AND classid::bigint = x'50595241'::bigint
AND to_timestamp(objid::bigint) < clock_timestamp());
IF pg_terminate_backend(expired) THEN
RAISE LOG USING MESSAGE = 'pyramid ended process ' || expired || ', whose push had timed out';
END IF;
EXCEPTION WHEN insufficient_privilege THEN
NULL;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_may_wait(lock_key bigint) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
young_age_max CONSTANT interval := '2 seconds';
long_waiters_max CONSTANT integer := 4;
BEGIN
IF current_setting('pyramid.has_wait_slot', true) = 'on' THEN
RETURN true;
END IF;
PERFORM pg_stat_clear_snapshot();
IF EXISTS (
SELECT FROM pg_locks, pg_stat_get_activity(pg_locks.pid) AS holder
WHERE locktype = 'advisory' AND objsubid = 1 AND (classid::bigint << 32) + objid::bigint = lock_key
AND holder.xact_start > clock_timestamp() - young_age_max
) THEN
RETURN true;
END IF;
FOR slot IN 1..long_waiters_max LOOP
IF pg_try_advisory_xact_lock(hashtextextended('pyramid wait slot', slot)) THEN
PERFORM set_config('pyramid.has_wait_slot', 'on', true);
RETURN true;
END IF;
END LOOP;
RETURN false;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_store_positions(
cursor text, base text, positions jsonb, OUT matched boolean, OUT stored text
)
SET enable_seqscan = off SET jit = off
LANGUAGE plpgsql AS $$
DECLARE
wait_until CONSTANT timestamptz := clock_timestamp() + current_setting('lock_timeout')::interval;
new_position CONSTANT text := positions ->> cursor;
lock_key CONSTANT bigint := hashtextextended(cursor, '@@.pyramid_positions'::regclass::bigint);
may_wait boolean := true;
pause_seconds float8 := 0.001;
ignored text;
BEGIN
IF new_position IS NULL THEN
RAISE invalid_parameter_value USING MESSAGE = 'the ticket has no position. Pass it to pyramid_begin unchanged';
END IF;
IF NOT EXISTS (
SELECT FROM pg_trigger
WHERE tgrelid = '@@.pyramid_positions'::regclass AND tgname = 'pyramid_guard' AND tgenabled <> 'D'
) THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'the trigger of pyramid_positions is missing or disabled. Apply the migration of `pyramid sql` again';
END IF;
LOOP
SELECT position INTO stored FROM @@.pyramid_positions WHERE name = cursor;
matched := stored IS NOT DISTINCT FROM base;
IF NOT matched OR positions = jsonb_build_object(cursor, stored) THEN
RETURN;
END IF;
EXIT WHEN pg_try_advisory_xact_lock(lock_key);
IF NOT may_wait OR clock_timestamp() >= wait_until THEN
RAISE lock_not_available USING MESSAGE = 'another push holds the position of ' || cursor;
END IF;
IF pause_seconds < 0.01 THEN
pause_seconds := 2 * pause_seconds;
ELSE
PERFORM @@.pyramid_expire(lock_key);
may_wait := @@.pyramid_may_wait(lock_key);
pause_seconds := 0.05;
END IF;
PERFORM pg_sleep(pause_seconds);
END LOOP;
ignored := set_config('pyramid.is_unfinished', 'on', true) || set_config('pyramid.requeued_at', '', true);
IF base IS NULL THEN
INSERT INTO @@.pyramid_positions (name, position) VALUES (cursor, new_position) ON CONFLICT DO NOTHING;
ELSE
UPDATE @@.pyramid_positions SET position = new_position WHERE name = cursor AND position = base;
END IF;
matched := FOUND;
IF matched AND positions - cursor <> '{}' THEN
INSERT INTO @@.pyramid_positions (name, position)
SELECT key, value FROM jsonb_each_text(positions - cursor)
ON CONFLICT (name) DO UPDATE SET position = excluded.position;
ELSIF NOT matched THEN
SELECT position INTO stored FROM @@.pyramid_positions WHERE name = cursor;
END IF;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_guard() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
statement_start CONSTANT text := timestamptz_send(statement_timestamp());
requeued_row text;
BEGIN
IF current_setting('pyramid.is_unfinished') = 'off' THEN
RETURN NULL;
END IF;
IF current_setting('pyramid.requeued_at') <> statement_start THEN
PERFORM set_config('pyramid.is_unfinished', 'on', true);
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
IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@@.pyramid_positions'::regclass AND tgname = 'pyramid_guard') THEN
CREATE CONSTRAINT TRIGGER pyramid_guard AFTER INSERT OR UPDATE ON @@.pyramid_positions
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (current_setting('pyramid.is_unfinished', true) = 'on') EXECUTE FUNCTION @@.pyramid_guard();
END IF;
IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@@.pyramid_positions'::regclass AND tgname = 'pyramid_guard' AND tgenabled <> 'A') THEN
ALTER TABLE @@.pyramid_positions ENABLE ALWAYS TRIGGER pyramid_guard;
END IF;

DECLARE
attempts_max CONSTANT integer := 30;
lock_timeout CONSTANT text := current_setting('lock_timeout');
outdated regprocedure;
BEGIN
FOR attempt IN 1..attempts_max LOOP
EXIT WHEN to_regclass('@@.pyramid_outbox') IS NULL OR to_regprocedure('@@.pyramid_outbox_enqueue()') IS NULL
AND (SELECT count(*) = 3 FROM pg_attribute WHERE (attrelid, attname) IN (
(to_regclass('@@.pyramid_outbox'), 'cause'), (to_regclass('@@.pyramid_outbox_settings'), 'is_new_copy'),
(to_regclass('@@.pyramid_outbox_streams'), 'erasures')
));
BEGIN
PERFORM set_config('lock_timeout', '300', true);
ALTER VIEW IF EXISTS @@.pyramid_outbox_unarchived RESET (check_option);
ALTER TABLE @@.pyramid_outbox ADD IF NOT EXISTS xact_id xid8, ADD IF NOT EXISTS xact_start timestamptz, ADD IF NOT EXISTS cause text;
ALTER TABLE IF EXISTS @@.pyramid_outbox_settings ADD IF NOT EXISTS identity_origin text NOT NULL DEFAULT 'revision 1',
ADD IF NOT EXISTS system_id bigint, ADD IF NOT EXISTS copy_id integer NOT NULL DEFAULT 0,
ADD IF NOT EXISTS is_new_copy boolean NOT NULL DEFAULT false;
ALTER TABLE IF EXISTS @@.pyramid_outbox_streams ADD IF NOT EXISTS erasures jsonb;
ALTER TABLE IF EXISTS @@.pyramid_outbox_settings
ADD IF NOT EXISTS backfill_share real NOT NULL DEFAULT 0.5 CHECK (backfill_share = 0 OR backfill_share BETWEEN 0.01::real AND 1);
ALTER TABLE IF EXISTS @@.pyramid_outbox_streams ADD IF NOT EXISTS capture_tables regclass[], ADD IF NOT EXISTS capture_labels text[],
ADD IF NOT EXISTS capture_triggers oid[], ADD IF NOT EXISTS backfilled_tables integer NOT NULL DEFAULT 0, ADD IF NOT EXISTS backfill_key bytea,
ADD IF NOT EXISTS backfilled_rows bigint NOT NULL DEFAULT 0, ADD IF NOT EXISTS backfill_problem text, ADD IF NOT EXISTS diverged_at timestamptz;
ALTER TABLE IF EXISTS @@.pyramid_outbox_batches ADD IF NOT EXISTS is_backfill boolean NOT NULL DEFAULT false;
DROP TRIGGER IF EXISTS pyramid_outbox_order ON @@.pyramid_outbox_queue;
DROP TRIGGER IF EXISTS pyramid_outbox_enqueue ON @@.pyramid_outbox;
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
FOR outdated IN
SELECT oid FROM pg_proc WHERE pronamespace = '@@'::regnamespace
AND proname ~ '^pyramid_outbox_(enqueue|rows|fields|records|poll)$' AND (proargnames && '{cause,erasures}') IS NOT TRUE
LOOP
EXECUTE 'DROP FUNCTION ' || outdated;
END LOOP;
END;

PERFORM @@.pyramid_create_table('pyramid_outbox', $table$(
stream text COLLATE "C" NOT NULL,
key bytea NOT NULL DEFAULT '',
value bytea NOT NULL,
headers jsonb CHECK (jsonb_typeof(headers) = 'object'),
mark uuid PRIMARY KEY DEFAULT set_config('pyramid.new_mark', (
lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(gen_random_uuid()::text, 16)
)::uuid::text, true)::uuid,
created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
is_tracked boolean NOT NULL DEFAULT false,
id bigint GENERATED BY DEFAULT AS IDENTITY,
xact_id xid8,
xact_start timestamptz,
cause text
)$table$);
PERFORM @@.pyramid_create_table('pyramid_outbox_queue', $table$(
mark uuid PRIMARY KEY,
id bigint NOT NULL,
stream text COLLATE "C" NOT NULL
)$table$);
PERFORM @@.pyramid_create_table('pyramid_outbox_batches', $table$(
stream text COLLATE "C",
number bigint,
name text NOT NULL,
record_count integer NOT NULL,
sent_at timestamptz NOT NULL DEFAULT now(),
archived_at timestamptz,
number_bound bigint NOT NULL DEFAULT 0,
id_bound bigint NOT NULL DEFAULT 0,
last_id bigint NOT NULL DEFAULT 0,
settling_id bigint NOT NULL DEFAULT 0,
settling_xid xid8 NOT NULL DEFAULT '0',
marks uuid[] NOT NULL,
is_backfill boolean NOT NULL DEFAULT false,
PRIMARY KEY (stream, number)
)$table$);
PERFORM @@.pyramid_create_table('pyramid_outbox_streams', $table$(
stream text COLLATE "C" PRIMARY KEY,
sender text,
claimed_at timestamptz,
database_id uuid,
target text,
replaced_cluster_id text,
start_number bigint NOT NULL DEFAULT 0,
has_had_cursor boolean NOT NULL DEFAULT false,
server text,
server_since bigint NOT NULL DEFAULT 0,
epoch numeric,
inherited_number_max bigint,
other_server text CHECK (other_server IN ('older', 'newer')),
erasures jsonb,
capture_tables regclass[],
capture_labels text[],
capture_triggers oid[],
backfilled_tables integer NOT NULL DEFAULT 0,
backfill_key bytea,
backfilled_rows bigint NOT NULL DEFAULT 0,
backfill_problem text,
diverged_at timestamptz
)$table$);
PERFORM @@.pyramid_create_table('pyramid_outbox_lost', $table$(
stream text COLLATE "C",
mark uuid,
record_offset bigint NOT NULL,
found_at timestamptz NOT NULL DEFAULT now(),
PRIMARY KEY (stream, mark)
)$table$);
PERFORM @@.pyramid_create_table('pyramid_outbox_settings', $table$(
retention interval NOT NULL DEFAULT '1 day' CHECK (retention BETWEEN interval '0' AND interval '100 years'),
database_id uuid,
is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
identity_origin text NOT NULL DEFAULT 'revision 1',
system_id bigint,
copy_id integer NOT NULL DEFAULT 0,
is_new_copy boolean NOT NULL DEFAULT false,
backfill_share real NOT NULL DEFAULT 0.5 CHECK (backfill_share = 0 OR backfill_share BETWEEN 0.01::real AND 1)
)$table$);
IF (SELECT seqcache FROM pg_sequence WHERE seqrelid = '@@.pyramid_outbox_id_seq'::regclass) > 1 THEN
ALTER SEQUENCE @@.pyramid_outbox_id_seq CACHE 1;
END IF;
IF to_regclass('@@.pyramid_outbox_untracked') IS NULL THEN
CREATE INDEX pyramid_outbox_untracked ON @@.pyramid_outbox (stream, id) WHERE NOT is_tracked;
END IF;
IF to_regclass('@@.pyramid_outbox_queue_order') IS NULL THEN
CREATE INDEX pyramid_outbox_queue_order ON @@.pyramid_outbox_queue (stream, id);
END IF;
CREATE OR REPLACE VIEW @@.pyramid_outbox_unarchived AS
SELECT stream, mark, batch, clock_timestamp() - created_at AS age
FROM @@.pyramid_outbox JOIN (
SELECT mark, NULL::bigint AS batch FROM @@.pyramid_outbox_queue
UNION ALL
SELECT mark, NULL FROM @@.pyramid_outbox WHERE NOT is_tracked AND id < 1::bigint << 62
UNION ALL
SELECT mark, NULL FROM @@.pyramid_outbox AS own
WHERE pg_current_xact_id_if_assigned() IS NOT NULL AND is_tracked AND xact_id = pg_current_xact_id_if_assigned() AND xact_start = now()
AND NOT EXISTS (SELECT FROM @@.pyramid_outbox_queue WHERE mark = own.mark)
UNION ALL
SELECT unnest(marks), number FROM @@.pyramid_outbox_batches WHERE archived_at IS NULL
) AS unarchived USING (mark);

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_first_id(reason text) RETURNS bigint IMMUTABLE LANGUAGE sql AS $$
SELECT (63::bigint + array_position('{copy,doubtful,erased,repeat,unsure}'::text[], reason)) << 56
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_reason(id bigint) RETURNS text IMMUTABLE LANGUAGE sql AS $$
SELECT ('{copy,doubtful,erased,repeat,unsure}'::text[])[(id >> 56) - 63]
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_put_aside(stream_name text, marks uuid[], reason text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
first_id CONSTANT bigint := @@.pyramid_outbox_first_id(reason);
last_id CONSTANT bigint := greatest(first_id + (date_part('epoch', clock_timestamp()) * 1000000)::bigint, (
SELECT max(id) FROM @@.pyramid_outbox
WHERE stream = stream_name AND NOT is_tracked AND id >= first_id AND id < first_id + (1::bigint << 56)
));
BEGIN
UPDATE @@.pyramid_outbox SET is_tracked = false, id = last_id + array_position(marks, mark)
WHERE mark = ANY (marks) AND stream IS NOT DISTINCT FROM stream_name;
DELETE FROM @@.pyramid_outbox_queue WHERE mark = ANY (marks) AND stream IS NOT DISTINCT FROM stream_name;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_withhold(
stream_name text, batch_name text, repeats uuid[], first_left uuid, is_unsure boolean
) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
batch @@.pyramid_outbox_batches;
batch_number bigint;
left_place integer;
kept uuid[];
BEGIN
PERFORM @@.pyramid_outbox_check(), @@.pyramid_outbox_lock(stream_name);
batch_number := @@.pyramid_outbox_number(stream_name, batch_name);
SELECT * INTO batch FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = batch_number AND archived_at IS NULL;
IF NOT FOUND THEN
RETURN;
END IF;
PERFORM @@.pyramid_outbox_cut(stream_name, batch_number);
PERFORM @@.pyramid_outbox_put_aside(stream_name, repeats, 'repeat');
left_place := coalesce(array_position(batch.marks, first_left), batch.record_count + 1);
IF is_unsure THEN
PERFORM @@.pyramid_outbox_put_aside(stream_name, batch.marks[left_place :], 'unsure');
ELSIF left_place <= batch.record_count THEN
PERFORM @@.pyramid_outbox_put_first(stream_name, batch.marks[left_place :]);
END IF;
kept := ARRAY(
SELECT mark FROM unnest(batch.marks[1 : left_place - 1]) WITH ORDINALITY AS listed (mark, place)
WHERE mark <> ALL (repeats) ORDER BY place
);
IF cardinality(kept) > 0 THEN
UPDATE @@.pyramid_outbox_batches
SET name = left(name, -12) || right(gen_random_uuid()::text, 12), marks = kept, record_count = cardinality(kept)
WHERE stream = stream_name AND number = batch_number;
ELSE
DELETE FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = batch_number;
UPDATE @@.pyramid_outbox_batches
SET number_bound = batch.number_bound, id_bound = batch.id_bound, last_id = batch.last_id,
settling_id = batch.settling_id, settling_xid = batch.settling_xid
WHERE stream = stream_name AND number = batch_number - 1;
END IF;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_cause() RETURNS text SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
causes CONSTANT jsonb := coalesce(nullif(current_setting('pyramid.causes', true), ''), '{}');
cause text := causes ->> '@@';
push jsonb;
cursor text;
is_broadcast boolean;
origin text;
former text[];
BEGIN
IF cause IS NULL THEN
push := current_setting('pyramid.matched_push');
IF push -> 'cause' IS NULL THEN
RETURN NULL;
END IF;
cursor := (push ->> 'prefix') || (push ->> 'cursor');
is_broadcast := push -> 'cause' -> 'is_broadcast' IS NOT NULL OR current_setting('pyramid.begun_in') <> '@@';
SELECT identity_origin INTO origin FROM @@.pyramid_outbox_settings WHERE is_only_row AND database_id IS NOT NULL;
SELECT former_names INTO former FROM @@.pyramid_positions WHERE name = split_part(cursor, '#', 1);
IF former IS NOT NULL THEN
SELECT former INTO former FROM @@.pyramid_positions WHERE name = cursor AND @@.pyramid_outbox_xact_status(xmin) = 'in progress';
END IF;
cause := (push -> 'cause') || jsonb_strip_nulls(jsonb_build_object(
'push', right(gen_random_uuid()::text, 8), 'cursor', cursor, 'position', push -> 'next',
'former_names', former,
'is_broadcast', nullif(is_broadcast, false), 'is_one_of_several', nullif(is_broadcast AND origin = 'revision 1', false),
'is_detached', nullif(origin = 'detach', false)
));
END IF;
PERFORM set_config('pyramid.causes', (causes || jsonb_build_object('@@', cause))::text, true),
set_config('pyramid.cause', '@@ ' || cause, true);
RETURN cause;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_count_new(stream_name text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
cause text := current_setting('pyramid.cause', true);
counts jsonb := coalesce(nullif(current_setting('pyramid.unqueued', true), ''), '{}');
counter CONSTANT text := '@@#' || stream_name;
ignored text;
BEGIN
cause := CASE WHEN starts_with(cause, '@@ {') THEN right(cause, -length('@@ ')) ELSE @@.pyramid_outbox_cause() END;
IF cause IS NOT NULL THEN
ignored := set_config('pyramid.unqueued', jsonb_set(counts, ARRAY[counter], to_jsonb(coalesce((counts -> counter)::bigint, 0) + 1))::text, true);
END IF;
RETURN cause;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_count_queued(stream_name text, row_id tid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
counts CONSTANT jsonb := nullif(current_setting('pyramid.unqueued', true), '');
counter CONSTANT text := '@@#' || stream_name;
left_count CONSTANT bigint := (counts -> counter)::bigint - 1;
ignored text;
last_rows jsonb;
BEGIN
IF left_count >= 0 THEN
ignored := set_config('pyramid.unqueued', jsonb_set(counts, ARRAY[counter], to_jsonb(left_count))::text, true);
END IF;
IF left_count = 0 THEN
last_rows := coalesce(nullif(current_setting('pyramid.last_rows', true), ''), '{}');
last_rows := set_config('pyramid.last_rows', (last_rows || jsonb_build_object(counter, row_id))::text, true);
IF current_setting('pyramid.accepted_offset', true) <> '' THEN
PERFORM @@.pyramid_outbox_end_cause();
END IF;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_end_cause() RETURNS void SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
row_id tid;
BEGIN
FOR row_id IN SELECT value FROM jsonb_each_text(current_setting('pyramid.last_rows')::jsonb) WHERE starts_with(key, '@@#') LOOP
UPDATE @@.pyramid_outbox
SET cause = cause::jsonb || jsonb_build_object('accepted', current_setting('pyramid.accepted_offset')::bigint)
WHERE ctid = row_id AND xact_id = pg_current_xact_id() AND xact_start = now();
END LOOP;
PERFORM set_config('pyramid.last_rows', '', true);
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_spell(key anyelement) RETURNS text
SET TimeZone = 'UTC' SET DateStyle = 'ISO, MDY' SET IntervalStyle = 'postgres' SET extra_float_digits = 1
SET bytea_output = 'hex' SET lc_monetary = 'C' SET quote_all_identifiers = off
LANGUAGE plpgsql AS $$
BEGIN
RETURN key::text;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_refuse_hex(argument text, content text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
IF left(content, 2) COLLATE "C" = chr(92) || 'x' AND mod(length(content), 2) = 0 AND substr(content, 3) COLLATE "C" !~ '[^0-9A-Fa-f]' THEN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_publish: the ' || argument || ' is text that looks like the hexadecimal form of bytes. To publish the bytes, '
|| 'cast the parameter with ::bytea. To publish this text, pass convert_to(the text, ''UTF8'')';
END IF;
RETURN content;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_check_record(stream text, key_bytes bytea, value bytea, headers jsonb)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
stream_bytes_max CONSTANT integer := 512;
key_bytes_max CONSTANT integer := 2048;
content_bytes_max CONSTANT integer := 1000000;
headers_max CONSTANT integer := 253;
header_names_bytes_max CONSTANT integer := 32000;
stream_bytes CONSTANT bytea := convert_to(stream, 'UTF8');
content_bytes bigint := length(value);
header_totals record;
problem text;
BEGIN
IF jsonb_typeof(headers) = 'object' THEN
SELECT count(*) AS count,
coalesce(sum(length(convert_to(name, 'UTF8'))), 0) AS names_bytes,
coalesce(sum(length(convert_to(content #>> '{}', 'UTF8'))), 0) AS values_bytes,
bool_or(jsonb_typeof(content) <> 'string') AS has_other_type,
bool_or(name IN ('', 'outbox-time-ms', 'outbox-mark', 'outbox-batch') OR starts_with(name, 'pyramid.')) AS has_reserved_name
INTO header_totals FROM jsonb_each(headers) AS header (name, content);
content_bytes := content_bytes + header_totals.names_bytes + header_totals.values_bytes;
problem := CASE
WHEN header_totals.has_other_type THEN 'headers must be a JSON object of strings'
WHEN header_totals.has_reserved_name THEN
'a header name is empty or reserved, as outbox-time-ms, outbox-mark, outbox-batch and pyramid.* are'
WHEN header_totals.count > headers_max OR header_totals.names_bytes > header_names_bytes_max THEN
concat('a record may have ', headers_max, ' headers, with ', header_names_bytes_max, ' bytes of names')
END;
ELSIF headers IS NOT NULL THEN
problem := 'headers must be a JSON object of strings';
END IF;
problem := CASE
WHEN coalesce(length(stream_bytes), 0) NOT BETWEEN 1 AND stream_bytes_max
OR encode(stream_bytes, 'hex') COLLATE "C" ~ '^(..)*([01].|23|7f|c2[89].)' THEN
concat('the stream must have 1 to ', stream_bytes_max, ' bytes, and no # or control character')
WHEN stream COLLATE "C" ~ '^ | $|[*,]' THEN 'no pusher can send a stream with *, a comma or a space at either end'
WHEN value IS NULL THEN 'the value must not be NULL. Pass an empty one instead'
WHEN length(key_bytes) > key_bytes_max THEN
concat('the key has ', length(key_bytes), ' bytes, but the limit is ', key_bytes_max, '. Use a hash of it')
WHEN content_bytes > content_bytes_max THEN
concat('the value and the headers have ', content_bytes, ' bytes, but the limit is ', content_bytes_max,
'. Store the content elsewhere, and publish a reference')
ELSE problem
END;
IF problem IS NOT NULL THEN
RAISE invalid_parameter_value USING MESSAGE = 'pyramid_publish: ' || problem;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_xact_status(short_id xid) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
recent_id CONSTANT bigint := pg_snapshot_xmax(pg_current_snapshot())::text;
BEGIN
RETURN pg_xact_status((recent_id + (short_id::text::bigint - recent_id)::bit(32)::integer)::text::xid8);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_will_queue() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN @@.pyramid_outbox_has_indexes() AND (
SELECT CASE WHEN xmax = 0 THEN true ELSE @@.pyramid_outbox_xact_status(xmax) IS DISTINCT FROM 'committed' END
FROM pg_trigger WHERE tgrelid = '@@.pyramid_outbox'::regclass AND tgname = 'pyramid_outbox_order'
AND tgenabled IN ('A', CASE current_setting('session_replication_role') WHEN 'replica' THEN 'R' ELSE 'O' END::"char")
LIMIT 1
) IS TRUE;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_insert_untracked(stream text, key bytea, value bytea, headers jsonb)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF NOT @@.pyramid_outbox_has_indexes() THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'pyramid_publish: the outbox is incomplete. Retry when the dump is loaded, or apply `pyramid sql` again';
ELSIF (SELECT seqcache FROM pg_sequence WHERE seqrelid = '@@.pyramid_outbox_id_seq'::regclass) > 1 THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'pyramid_publish: without the trigger, a cache would reorder records. Run ALTER SEQUENCE @@.pyramid_outbox_id_seq CACHE 1';
END IF;
INSERT INTO @@.pyramid_outbox (stream, key, value, headers, xact_id, xact_start)
VALUES (stream, key, value, headers, pg_current_xact_id(), now());
IF has_table_privilege('@@.pyramid_outbox_settings', 'UPDATE') THEN
PERFORM @@.pyramid_outbox_draw_first_identity();
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_insert(stream text, key text, key_type regtype, value bytea, headers jsonb)
RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE
key_bytes CONSTANT bytea := coalesce(CASE WHEN key_type = 'bytea'::regtype THEN key::bytea ELSE convert_to(key, 'UTF8') END, '');
row_cause text;
BEGIN
IF (
length(value) <= 500000 AND length(key_bytes) <= 1000
AND (key_type = 'bytea'::regtype OR starts_with(key COLLATE "C", chr(92)) IS NOT TRUE)
AND octet_length(stream) BETWEEN 1 AND 500 AND stream COLLATE "C" !~ '[^-./0-9A-Z_a-z]'
) IS NOT TRUE THEN
PERFORM @@.pyramid_outbox_refuse_hex('key'::text, key) FROM pg_type WHERE oid = key_type AND typcategory = 'S';
PERFORM @@.pyramid_outbox_check_record(stream, key_bytes, value, headers);
ELSIF headers IS NOT NULL THEN
IF (length(convert_to(headers::text, 'UTF8')) <= 2000 AND NOT jsonb_path_match(headers, 'strict $.*.type() != "string" || $.keyvalue().key == ""
|| $.keyvalue().key starts with "outbox-" || $.keyvalue().key starts with "pyramid."', silent => true)
) IS NOT TRUE THEN
PERFORM @@.pyramid_outbox_check_record(stream, key_bytes, value, headers);
END IF;
END IF;
IF to_regclass('@@.pyramid_captured_lastval') IS NOT NULL THEN
IF @@.pyramid_outbox_is_captured(stream) THEN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_publish: the stream ' || stream || ' is only for the rows of a captured table. Publish to another stream, or change the table';
END IF;
END IF;
IF current_setting('pyramid.matched_push', true) <> '' THEN
row_cause := @@.pyramid_outbox_count_new(stream);
END IF;
INSERT INTO @@.pyramid_outbox (stream, key, value, headers, is_tracked, id, xact_id, xact_start, cause)
SELECT stream, key_bytes, value, headers, true, 0, pg_current_xact_id(), now(), row_cause
WHERE @@.pyramid_outbox_will_queue();
IF NOT FOUND THEN
PERFORM @@.pyramid_outbox_insert_untracked(stream, key_bytes, value, headers);
END IF;
RETURN current_setting('pyramid.new_mark')::uuid;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_draw_id() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
sequence CONSTANT regclass := '@@.pyramid_outbox_id_seq';
new_id bigint := nextval(sequence);
BEGIN
IF new_id < 1000000000000000 THEN
PERFORM FROM @@.pyramid_outbox_settings WHERE is_only_row FOR UPDATE;
PERFORM setval(sequence, (date_part('epoch', clock_timestamp()) * 1000000)::bigint)
FROM @@.pyramid_outbox_id_seq WHERE last_value < 1000000000000000;
new_id := nextval(sequence);
END IF;
FOR cached IN 2..(pg_sequence_parameters(sequence)).cache_size LOOP
new_id := nextval(sequence);
END LOOP;
RETURN new_id;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_track(row_id tid) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
UPDATE @@.pyramid_outbox SET is_tracked = true WHERE ctid = row_id;
RETURN FOUND;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_order() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
ignored text;
saved_lastval bigint;
BEGIN
IF TG_RELID <> '@@.pyramid_outbox'::regclass THEN
RAISE insufficient_privilege USING MESSAGE =
'pyramid_outbox_order is only for @@.pyramid_outbox. If that schema was renamed, apply `pyramid sql postgresql` again';
END IF;
IF (NEW.is_tracked AND NEW.xact_id = pg_current_xact_id() AND NEW.xact_start = now()) IS NOT TRUE THEN
IF NEW.is_tracked OR NEW.created_at < now() THEN
RETURN NULL;
ELSIF NOT @@.pyramid_outbox_track(NEW.ctid) THEN
RETURN NULL;
END IF;
ELSIF NEW.cause IS NOT NULL OR NEW.id = 1 OR current_setting('pyramid.has_changed_new_row', true) = 'on' THEN
IF NEW.cause IS NOT NULL THEN
ignored := @@.pyramid_outbox_count_queued(NEW.stream, NEW.ctid);
ELSIF NEW.id = 1 THEN
saved_lastval := @@.pyramid_outbox_save_lastval();
END IF;
IF current_setting('pyramid.has_changed_new_row', true) = 'on' THEN
SELECT stream INTO NEW.stream FROM @@.pyramid_outbox WHERE mark = NEW.mark AND is_tracked;
IF NOT FOUND THEN
RETURN NULL;
END IF;
END IF;
END IF;
INSERT INTO @@.pyramid_outbox_queue (mark, id, stream)
SELECT NEW.mark, @@.pyramid_outbox_draw_id(), NEW.stream FROM @@.pyramid_outbox_settings WHERE database_id IS NOT NULL;
IF NOT FOUND THEN
PERFORM @@.pyramid_outbox_draw_first_identity();
INSERT INTO @@.pyramid_outbox_queue (mark, id, stream) VALUES (NEW.mark, @@.pyramid_outbox_draw_id(), NEW.stream);
END IF;
IF saved_lastval IS NOT NULL THEN
saved_lastval := @@.pyramid_outbox_restore_lastval(saved_lastval);
END IF;
RETURN NULL;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_check_move(old_name text, new_name text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
captured CONSTANT text := CASE
WHEN @@.pyramid_outbox_is_captured(old_name) THEN old_name WHEN @@.pyramid_outbox_is_captured(new_name) THEN new_name END;
BEGIN
IF captured IS NOT NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'no row can move from or to ' || captured || ', which is the stream of a captured table. '
|| 'To move a capture, call pyramid_uncapture, pyramid_outbox_rename and pyramid_capture in one transaction';
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_dequeue() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
queued_id bigint;
BEGIN
IF current_setting('session_replication_role') = 'replica' THEN
IF current_setting('transaction_read_only')::boolean OR EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid()) THEN
RETURN NEW;
END IF;
END IF;
IF TG_RELID IS DISTINCT FROM to_regclass('@@.pyramid_outbox') THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed to ' || quote_ident(TG_TABLE_SCHEMA)
|| '; apply `pyramid sql postgresql` again, but first run SET search_path = ' || quote_ident(TG_TABLE_SCHEMA);
ELSIF TG_OP = 'UPDATE' THEN
PERFORM @@.pyramid_outbox_check_move(OLD.stream, NEW.stream);
END IF;
DELETE FROM @@.pyramid_outbox_queue WHERE mark = OLD.mark RETURNING id INTO queued_id;
IF NOT FOUND AND OLD.xact_id = pg_current_xact_id() AND OLD.xact_start = now() THEN
PERFORM set_config('pyramid.has_changed_new_row', 'on', true);
ELSIF TG_OP = 'DELETE' THEN
RETURN NULL;
ELSIF FOUND THEN
NEW.is_tracked := false;
NEW.id := queued_id;
NEW.cause := NULL;
ELSIF OLD.is_tracked AND NOT NEW.is_tracked THEN
NEW.id := (date_part('epoch', OLD.created_at) * 1000000)::bigint - (1::bigint << 62);
ELSIF NEW.is_tracked AND EXISTS (SELECT FROM @@.pyramid_outbox_batches WHERE stream = OLD.stream) THEN
RAISE integrity_constraint_violation USING MESSAGE =
'this row belongs to a batch of ' || OLD.stream || '. To send it to another stream, also set is_tracked = false. '
|| 'To rename the stream, call pyramid_outbox_rename';
END IF;
RETURN NEW;
END $$;
DECLARE
existing CONSTANT name[] := ARRAY(SELECT tgname FROM pg_trigger WHERE tgrelid = '@@.pyramid_outbox'::regclass);
disabled name;
BEGIN
IF 'pyramid_outbox_order' <> ALL (existing) THEN
CREATE CONSTRAINT TRIGGER pyramid_outbox_order AFTER INSERT ON @@.pyramid_outbox
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (current_setting('pyramid.new_mark', true) <> '') EXECUTE FUNCTION @@.pyramid_outbox_order();
END IF;
IF 'pyramid_outbox_move' <> ALL (existing) THEN
CREATE TRIGGER pyramid_outbox_move BEFORE UPDATE OF stream ON @@.pyramid_outbox FOR EACH ROW
WHEN (NEW.stream <> OLD.stream) EXECUTE FUNCTION @@.pyramid_outbox_dequeue();
END IF;
IF 'pyramid_outbox_delete' <> ALL (existing) THEN
CREATE TRIGGER pyramid_outbox_delete AFTER DELETE ON @@.pyramid_outbox FOR EACH ROW
WHEN (current_setting('pyramid.is_expiring', true) IS DISTINCT FROM 'on') EXECUTE FUNCTION @@.pyramid_outbox_dequeue();
END IF;
FOR disabled IN
SELECT tgname FROM pg_trigger
WHERE tgrelid = '@@.pyramid_outbox'::regclass AND starts_with(tgname::text, 'pyramid_outbox_') AND tgenabled <> 'A'
LOOP
EXECUTE 'ALTER TABLE @@.pyramid_outbox ENABLE ALWAYS TRIGGER ' || quote_ident(disabled);
END LOOP;
END;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_pages() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
RETURN pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox'::regclass)
+ pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox_pkey'::regclass)
+ pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox_untracked'::regclass)
+ pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox_queue'::regclass)
+ pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox_queue_pkey'::regclass)
+ pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox_queue_order'::regclass)
+ pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox_batches'::regclass)
+ pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox_batches_pkey'::regclass)
+ pg_stat_get_xact_blocks_fetched('@@.pyramid_outbox_lost_pkey'::regclass);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_meter() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
RETURN concat_ws(
' ', '2',
greatest(0, 1e6 * date_part('epoch', clock_timestamp() - statement_timestamp())
- coalesce(nullif(current_setting('pyramid.slept_us', true), '')::float8, 0))::bigint,
CASE WHEN current_setting('track_counts')::boolean
THEN greatest(0, @@.pyramid_outbox_pages() - nullif(current_setting('pyramid.first_page', true), '')::bigint) END
);
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_has_indexes() RETURNS boolean STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN num_nulls(
to_regclass('@@.pyramid_outbox_pkey'), to_regclass('@@.pyramid_outbox_untracked'),
to_regclass('@@.pyramid_outbox_queue_pkey'), to_regclass('@@.pyramid_outbox_queue_order'),
to_regclass('@@.pyramid_outbox_batches_pkey'), to_regclass('@@.pyramid_outbox_streams_pkey'),
to_regclass('@@.pyramid_outbox_lost_pkey'), to_regclass('@@.pyramid_outbox_settings_pkey')
) = 0;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_check_indexes() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF NOT @@.pyramid_outbox_has_indexes() THEN
RAISE object_not_in_prerequisite_state USING MESSAGE = 'the outbox is incomplete, because an index is missing';
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_draw_identity() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_check_indexes();
INSERT INTO @@.pyramid_outbox_settings AS settings (database_id, identity_origin) VALUES (gen_random_uuid(), 'empty outbox')
ON CONFLICT (is_only_row) DO UPDATE SET database_id = excluded.database_id, identity_origin = excluded.identity_origin,
copy_id = 0, is_new_copy = false
WHERE settings.database_id IS NULL;
IF FOUND THEN
DELETE FROM @@.pyramid_outbox_streams WHERE true;
DELETE FROM @@.pyramid_outbox_batches WHERE true;
DELETE FROM @@.pyramid_outbox_lost WHERE true;
RAISE LOG USING MESSAGE = 'the empty outbox of Pyramid in the schema @@ has got a new identity';
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_draw_first_identity() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_draw_identity()
WHERE NOT EXISTS (SELECT FROM @@.pyramid_outbox_settings WHERE is_only_row AND database_id IS NOT NULL)
AND NOT EXISTS (
SELECT FROM @@.pyramid_outbox WHERE NOT coalesce(xact_id = pg_current_xact_id() AND xact_start = now(), created_at >= now())
);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_refuse_identity(known_id uuid) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
RAISE SQLSTATE 'PY001' USING MESSAGE = concat(
'the outbox has rows, but not their identity, and a new identity would send the rows again; ',
'if this database is a copy, run SELECT @@.pyramid_outbox_detach(); ',
CASE WHEN known_id IS NULL THEN 'otherwise restore all tables of the outbox from one backup, or, if no row was ever sent, run '
ELSE 'otherwise run ' END,
'INSERT INTO @@.pyramid_outbox_settings (database_id) VALUES (', coalesce(quote_literal(known_id), 'gen_random_uuid()'),
') ON CONFLICT (is_only_row) DO UPDATE SET database_id = excluded.database_id'
);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_check() RETURNS @@.pyramid_outbox_settings
STABLE LANGUAGE plpgsql AS $$
DECLARE
settings @@.pyramid_outbox_settings;
ignored text;
BEGIN
IF coalesce(current_setting('pyramid.first_page', true), '') = '' THEN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
IF current_setting('transaction_read_only')::boolean THEN
RAISE read_only_sql_transaction USING MESSAGE = 'the outbox needs a primary, but this server is read-only';
ELSIF NOT @@.pyramid_outbox_has_indexes() THEN
PERFORM @@.pyramid_outbox_check_indexes();
END IF;
ignored := set_config('pyramid.first_page', @@.pyramid_outbox_pages()::text, true);
END IF;
SELECT * INTO settings FROM @@.pyramid_outbox_settings WHERE is_only_row;
IF settings.database_id IS NULL THEN
PERFORM @@.pyramid_outbox_refuse_identity(
(SELECT database_id FROM @@.pyramid_outbox_streams WHERE database_id IS NOT NULL LIMIT 1)
) WHERE EXISTS (SELECT FROM @@.pyramid_outbox);
END IF;
RETURN settings;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_server() RETURNS text STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN concat(
(SELECT oid FROM pg_database WHERE datname = current_database()), '/', '@@.pyramid_outbox_streams'::regclass::oid,
' ', (date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint
);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_system_id() RETURNS bigint STABLE LANGUAGE plpgsql AS $$
BEGIN
IF has_function_privilege('pg_control_system()', 'EXECUTE') THEN
RETURN (pg_control_system()).system_identifier;
END IF;
RETURN NULL;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_find_copy() RETURNS integer STABLE LANGUAGE plpgsql AS $$
DECLARE
this_server CONSTANT text := @@.pyramid_outbox_server();
is_same boolean;
BEGIN
IF EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE server = this_server) THEN
RETURN NULL;
END IF;
SELECT bool_or(
split_part(server, ' ', 1) = split_part(this_server, ' ', 1)
OR split_part(server, '/', 1) = split_part(this_server, '/', 1) AND split_part(server, ' ', 2) = split_part(this_server, ' ', 2)
) INTO is_same FROM @@.pyramid_outbox_streams;
IF NOT is_same OR is_same AND (SELECT system_id FROM @@.pyramid_outbox_settings WHERE is_only_row) <> @@.pyramid_outbox_system_id() THEN
RETURN (hashtext(this_server) & 2147483647) | 1;
END IF;
RETURN NULL;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_adopt(stream_name text, allowed_id integer) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_check(), @@.pyramid_outbox_lock(stream_name);
UPDATE @@.pyramid_outbox_settings SET is_new_copy = false WHERE is_only_row AND is_new_copy AND copy_id = allowed_id;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_lock(stream_name text) RETURNS @@.pyramid_outbox_streams
LANGUAGE plpgsql AS $$
DECLARE
this_server CONSTANT text := @@.pyramid_outbox_server();
chain @@.pyramid_outbox_streams;
new_copy_id integer;
ignored text;
BEGIN
IF current_setting('transaction_isolation') <> 'read committed' THEN
RAISE invalid_transaction_state USING MESSAGE = 'the outbox needs the isolation level read committed';
END IF;
ignored := set_config('client_min_messages', 'warning', true)
|| set_config('synchronous_commit', CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, true);
LOOP
SELECT * INTO chain FROM @@.pyramid_outbox_streams WHERE stream = stream_name FOR UPDATE;
EXIT WHEN FOUND;
INSERT INTO @@.pyramid_outbox_streams (stream) VALUES (stream_name) ON CONFLICT DO NOTHING;
END LOOP;
IF chain.server IS DISTINCT FROM this_server THEN
new_copy_id := @@.pyramid_outbox_find_copy();
UPDATE @@.pyramid_outbox_settings
SET system_id = @@.pyramid_outbox_system_id(), copy_id = coalesce(new_copy_id, copy_id), is_new_copy = is_new_copy OR new_copy_id IS NOT NULL
WHERE is_only_row AND (new_copy_id IS NOT NULL OR system_id IS DISTINCT FROM @@.pyramid_outbox_system_id());
UPDATE @@.pyramid_outbox_streams
SET server = this_server, inherited_number_max = NULL, server_since = (
SELECT coalesce(min(server_since) FILTER (WHERE server = this_server), greatest(
max(server_since) + 1 + floor(random() * 100)::bigint,
(least(63, coalesce(max(server_since) >> 42, 0) + (new_copy_id IS NOT NULL)::integer) << 42)
+ (1000 * date_part('epoch', CASE WHEN bool_or(split_part(server, ' ', 1) = split_part(this_server, ' ', 1))
THEN pg_postmaster_start_time() ELSE clock_timestamp() END))::bigint
)) FROM @@.pyramid_outbox_streams
)
WHERE stream = stream_name RETURNING * INTO chain;
END IF;
RETURN chain;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_number(stream_name text, batch_name text) RETURNS bigint
STABLE LANGUAGE plpgsql AS $$
DECLARE
prefix bigint := CASE WHEN batch_name COLLATE "C" ~ '^[0-9]{1,18}[:]' THEN split_part(batch_name, ':', 1) END;
BEGIN
IF batch_name = '' THEN
SELECT start_number INTO prefix FROM @@.pyramid_outbox_streams WHERE stream = stream_name;
END IF;
RETURN (SELECT number FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = prefix AND batch_name IN (name, ''));
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_last_batch(stream_name text) RETURNS SETOF @@.pyramid_outbox_batches
STABLE LANGUAGE sql AS $$
SELECT * FROM @@.pyramid_outbox_batches WHERE stream = stream_name ORDER BY number DESC LIMIT 1
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_start_chain(stream_name text, identity uuid) RETURNS void LANGUAGE sql AS $$
INSERT INTO @@.pyramid_outbox_batches (stream, number, name, record_count, marks, archived_at)
VALUES (stream_name, 0, '0:' || left(encode(sha256(convert_to(identity || ' ' || stream_name, 'UTF8')), 'hex'), 32)::uuid, 0, '{}', now())
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_next_name(number bigint, name text, server_since bigint) RETURNS text LANGUAGE sql AS $$
SELECT (number + 1) || ':' || (left(split_part(name, ':', 2), 8) || lpad(to_hex(server_since), 12, '0') || right(gen_random_uuid()::text, 12))::uuid
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_last_archived(stream_name text) RETURNS bigint STABLE LANGUAGE plpgsql AS $$
DECLARE
low bigint;
high bigint;
middle bigint;
BEGIN
SELECT number_bound, number INTO low, high FROM @@.pyramid_outbox_last_batch(stream_name);
WHILE low < high LOOP
middle := (low + high + 1) / 2;
IF EXISTS (SELECT FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = middle AND archived_at IS NULL) THEN
high := middle - 1;
ELSE
low := middle;
END IF;
END LOOP;
RETURN low;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_waiting(stream_name text, id_bound bigint, count_max integer)
RETURNS TABLE (id bigint, mark uuid) STABLE LANGUAGE sql AS $$
(SELECT id, mark FROM @@.pyramid_outbox_queue WHERE stream = stream_name AND id >= id_bound ORDER BY id LIMIT count_max)
UNION ALL
(SELECT id, mark FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id < 1::bigint << 62 ORDER BY id LIMIT count_max)
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_is_stopped(stream_name text) RETURNS boolean STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN EXISTS (SELECT FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id >= @@.pyramid_outbox_first_id('unsure'));
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_is_settled(xid xid8) RETURNS boolean STABLE LANGUAGE sql AS $$
SELECT xid < pg_snapshot_xmin(pg_current_snapshot()) OR xid >= pg_snapshot_xmax(pg_current_snapshot())
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_drawn_id() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
RETURN coalesce(
nullif(current_setting('pyramid.drawn_id', true), ''),
set_config('pyramid.drawn_id', coalesce(pg_sequence_last_value('@@.pyramid_outbox_id_seq'), 0)::text, true)
)::bigint;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_raised_bound(id_bound bigint, first_id bigint, settling_id bigint, is_settled boolean)
RETURNS bigint IMMUTABLE LANGUAGE sql AS $$
SELECT greatest(id_bound, least(first_id, CASE WHEN is_settled THEN settling_id + 1 ELSE id_bound END))
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_rows(stream_name text, marks uuid[])
RETURNS TABLE (place bigint, mark uuid, key bytea, value bytea, headers jsonb, created_at timestamptz, cause text, bytes bigint)
STABLE LANGUAGE sql AS $$
SELECT listed.place, listed.mark, key, value, headers, created_at, cause, bytes
FROM unnest(marks) WITH ORDINALITY AS listed (mark, place), LATERAL (
SELECT *, length(key)::bigint + length(value) + coalesce(octet_length(cause), 0) + CASE WHEN headers IS NULL THEN 0 ELSE (
SELECT coalesce(sum(length(convert_to(concat(h.key, h.value), 'UTF8')) + 12), 0) FROM jsonb_each_text(headers) AS h
) END AS bytes
FROM @@.pyramid_outbox WHERE mark = listed.mark LIMIT 1
) AS outbox
WHERE stream = stream_name
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_take(stream_name text, marks uuid[]) RETURNS uuid[] LANGUAGE plpgsql AS $$
DECLARE
taken uuid[];
BEGIN
WITH queued AS (
DELETE FROM @@.pyramid_outbox_queue WHERE mark = ANY (marks) AND stream IS NOT DISTINCT FROM stream_name RETURNING mark
)
SELECT array_agg(mark) INTO taken FROM queued;
IF cardinality(taken) = cardinality(marks) THEN
RETURN marks;
END IF;
WITH untracked AS (
UPDATE @@.pyramid_outbox SET is_tracked = true
WHERE mark = ANY (marks) AND stream IS NOT DISTINCT FROM stream_name AND is_tracked IS NOT TRUE RETURNING mark
)
SELECT taken || array_agg(mark) INTO taken FROM untracked;
RETURN ARRAY(
SELECT mark FROM unnest(marks) WITH ORDINALITY AS listed (mark, place) WHERE mark = ANY (taken) ORDER BY place
);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_put_first(stream_name text, marks uuid[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
first_id CONSTANT bigint := least(0, (SELECT min(id) FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked));
listed record;
BEGIN
FOR listed IN SELECT place, mark FROM @@.pyramid_outbox_rows(stream_name, marks) LOOP
UPDATE @@.pyramid_outbox SET is_tracked = false, id = first_id - cardinality(marks) - 1 + listed.place WHERE mark = listed.mark;
DELETE FROM @@.pyramid_outbox_queue WHERE mark = listed.mark;
END LOOP;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_cut(stream_name text, base bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
removed_marks uuid[];
BEGIN
IF EXISTS (SELECT FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number > base AND is_backfill AND marks = '{}') THEN
PERFORM @@.pyramid_outbox_capture_rewind(stream_name);
UPDATE @@.pyramid_outbox_streams SET diverged_at = clock_timestamp() WHERE stream = stream_name AND erasures IS NOT NULL;
END IF;
WITH removed AS (DELETE FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number > base RETURNING number, marks)
SELECT array_agg(mark ORDER BY number, place) INTO removed_marks FROM removed, unnest(marks) WITH ORDINALITY AS listed (mark, place);
IF removed_marks IS NOT NULL THEN
PERFORM @@.pyramid_outbox_put_first(stream_name, removed_marks);
DELETE FROM @@.pyramid_outbox_lost WHERE stream = stream_name AND mark = ANY (removed_marks);
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_discard(stream_name text, batch_name text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
base bigint;
BEGIN
PERFORM @@.pyramid_outbox_check(), @@.pyramid_outbox_lock(stream_name);
base := @@.pyramid_outbox_number(stream_name, batch_name) - 1;
IF EXISTS (SELECT FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = base) THEN
PERFORM @@.pyramid_outbox_cut(stream_name, base);
END IF;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_is_erasing(erasures jsonb, newest text, new_target text, target_epoch numeric)
RETURNS boolean STABLE LANGUAGE sql AS $$
SELECT newest <> '' AND (erasures -> 'check' IS NOT NULL OR split_part(newest, ':', 1) <> '0' AND (
erasures ->> 'target' = new_target AND erasures ->> 'checked' = newest
AND (erasures ->> 'swept' = newest OR erasures ->> 'epoch' = target_epoch::text)
) IS NOT TRUE)
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_describe_erasures(
stream_name text, caller_id uuid, new_target text, cursor_value text,
OUT erasures jsonb, OUT is_own boolean, OUT sent_number bigint, OUT oldest_name text, OUT last_id bigint,
OUT first_lost_offset bigint, OUT stray_names jsonb, OUT has_doubts boolean
) STABLE LANGUAGE plpgsql AS $$
DECLARE
settings CONSTANT @@.pyramid_outbox_settings := @@.pyramid_outbox_check();
chain @@.pyramid_outbox_streams;
last @@.pyramid_outbox_batches;
strays CONSTANT text[] := ARRAY(
SELECT listed.name FROM unnest(@@.pyramid_outbox_other_streams(ARRAY[stream_name], 1000)) AS listed (name)
WHERE NOT EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE stream = listed.name AND num_nonnulls(sender, target) > 0)
AND NOT EXISTS (SELECT FROM @@.pyramid_outbox_batches WHERE stream = listed.name AND number > 0)
);
BEGIN
SELECT * INTO chain FROM @@.pyramid_outbox_streams WHERE stream = stream_name;
SELECT * INTO last FROM @@.pyramid_outbox_last_batch(stream_name);
erasures := chain.erasures;
is_own := settings.database_id = caller_id AND NOT settings.is_new_copy AND @@.pyramid_outbox_find_copy() IS NULL
AND NOT EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE other_server = 'older');
IF last.number IS NULL THEN
sent_number := CASE WHEN cursor_value = '' THEN 0 END;
ELSIF (chain.target = new_target OR chain.target IS NULL AND last.number = 0) AND (cursor_value <> '' OR NOT chain.has_had_cursor) THEN
sent_number := @@.pyramid_outbox_number(stream_name, cursor_value);
END IF;
SELECT name INTO oldest_name FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number >= last.number_bound ORDER BY number LIMIT 1;
last_id := greatest(
(SELECT last_value FROM @@.pyramid_outbox_id_seq),
(SELECT max(id) FROM @@.pyramid_outbox_queue WHERE stream = stream_name AND id >= coalesce(last.id_bound, 0)),
(SELECT max(id) FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id < 1::bigint << 62)
);
SELECT min(record_offset) INTO first_lost_offset FROM @@.pyramid_outbox_lost WHERE stream = stream_name;
stray_names := to_jsonb(strays);
has_doubts := EXISTS (
SELECT FROM unnest(strays || stream_name) AS listed (name), LATERAL (
SELECT FROM @@.pyramid_outbox WHERE stream = listed.name AND NOT is_tracked
AND id >= @@.pyramid_outbox_first_id('erased')
AND id < @@.pyramid_outbox_first_id('repeat') LIMIT 1
) AS withheld
) OR (erasures ->> 'has_ranges')::boolean AND EXISTS (
SELECT FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62
);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_note_erasures(stream_name text, expected jsonb, changes jsonb, OUT is_done boolean)
LANGUAGE plpgsql AS $$
DECLARE
stored jsonb;
BEGIN
PERFORM @@.pyramid_outbox_check();
stored := coalesce((@@.pyramid_outbox_lock(stream_name)).erasures, '{}');
is_done := NOT EXISTS (SELECT FROM jsonb_each(expected) WHERE value <> coalesce(stored -> key, 'null'));
IF is_done AND changes <> '{}' THEN
UPDATE @@.pyramid_outbox_streams SET erasures = jsonb_strip_nulls(stored || changes),
diverged_at = CASE WHEN changes #> '{check,is_witnessed}' = 'false' AND backfilled_tables < cardinality(capture_tables)
THEN clock_timestamp() ELSE diverged_at END
WHERE stream = stream_name;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_list_keys(stream_name text, part text, low bigint, high bigint)
RETURNS TABLE (place bigint, row_mark uuid, reason text, key_hex text, event_headers jsonb) STABLE LANGUAGE plpgsql AS $$
DECLARE
places bigint[] := '{}';
listed_marks uuid[] := '{}';
batch record;
BEGIN
PERFORM @@.pyramid_outbox_check();
IF part = 'queued' THEN
SELECT array_agg(id), array_agg(mark) INTO places, listed_marks FROM (
SELECT id, mark FROM @@.pyramid_outbox_queue WHERE stream = stream_name AND id > low AND id < high
ORDER BY id DESC FETCH FIRST 400 ROWS WITH TIES
) AS page;
ELSIF part = 'untracked' THEN
SELECT array_agg(id), array_agg(mark) INTO places, listed_marks FROM (
SELECT id, mark FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id > low AND id < high
ORDER BY id DESC FETCH FIRST 400 ROWS WITH TIES
) AS page;
ELSE
FOR batch IN
SELECT number, marks FROM @@.pyramid_outbox_batches
WHERE stream = stream_name AND number BETWEEN low / 1024 AND high / 1024 ORDER BY number DESC
LOOP
SELECT places || array_agg(at), listed_marks || array_agg(mark) INTO places, listed_marks FROM (
SELECT batch.number * 1024 + index AS at, mark FROM unnest(batch.marks) WITH ORDINALITY AS listed (mark, index)
WHERE batch.number * 1024 + index BETWEEN low + 1 AND high - 1 ORDER BY index DESC LIMIT 400 - cardinality(places)
) AS page;
EXIT WHEN cardinality(places) >= 400;
END LOOP;
END IF;
RETURN QUERY
SELECT listed.at, listed.mark, CASE WHEN part = 'untracked' AND listed.at >= 1::bigint << 62 THEN @@.pyramid_outbox_reason(listed.at) END,
encode(substr(key, 1, 2049), 'hex'), CASE WHEN length(value) = 0 THEN to_jsonb(ARRAY(SELECT jsonb_object_keys(headers))) END
FROM unnest(places, listed_marks) AS listed (at, mark)
LEFT JOIN LATERAL (SELECT * FROM @@.pyramid_outbox WHERE mark = listed.mark LIMIT 1) AS outbox ON outbox.stream = stream_name
ORDER BY listed.at DESC;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_locate(stream_name text, batch_number bigint, wanted uuid, OUT place bigint)
STABLE LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_check();
SELECT number * 1024 + CASE WHEN is_backfill AND marks = '{}' THEN 1 ELSE array_position(marks, wanted) END
INTO place FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = batch_number;
IF place IS NULL THEN
SELECT number * 1024 + array_position(marks, wanted) INTO place FROM @@.pyramid_outbox_batches
WHERE stream = stream_name AND wanted = ANY (marks) ORDER BY number DESC LIMIT 1;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_erase_rows(
stream_name text, expected jsonb, row_stream text, deleted uuid[], withheld uuid[], first_cut bigint, OUT is_done boolean
) LANGUAGE plpgsql AS $$
BEGIN
is_done := @@.pyramid_outbox_note_erasures(stream_name, expected, '{}'::jsonb);
IF is_done THEN
DELETE FROM @@.pyramid_outbox WHERE mark = ANY (deleted) AND stream IS NOT DISTINCT FROM row_stream;
IF first_cut IS NOT NULL THEN
PERFORM @@.pyramid_outbox_cut(row_stream, first_cut - 1);
END IF;
UPDATE @@.pyramid_outbox SET is_tracked = false, id = @@.pyramid_outbox_first_id('erased')
+ (least(greatest(date_part('epoch', created_at), 0), 1e10) * 1000000)::bigint
WHERE mark = ANY (withheld) AND stream IS NOT DISTINCT FROM row_stream;
DELETE FROM @@.pyramid_outbox_queue WHERE mark = ANY (withheld) AND stream IS NOT DISTINCT FROM row_stream;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_erase_lost(stream_name text, first_offset bigint, next_offset bigint) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_check();
DELETE FROM @@.pyramid_outbox_lost WHERE stream = stream_name AND record_offset >= first_offset AND record_offset < next_offset
AND NOT EXISTS (SELECT FROM pg_prepared_xacts WHERE database = current_database());
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_form_batch(
base @@.pyramid_outbox_batches, server_since bigint, drawn_id bigint,
OUT batch_name text, OUT row_count bigint, OUT bytes bigint, OUT first_mark uuid, OUT has_more boolean
) LANGUAGE plpgsql AS $$
DECLARE
rows_max CONSTANT integer := 1000;
bytes_max CONSTANT integer := 524288;
next @@.pyramid_outbox_batches := base;
is_settled CONSTANT boolean := @@.pyramid_outbox_is_settled(base.settling_xid);
first_id bigint;
top_id bigint;
has_lost boolean;
has_moved boolean := false;
waiting uuid[];
candidate record;
chosen uuid[] := '{}';
sent uuid[];
strays uuid[];
BEGIN
IF drawn_id < greatest(base.last_id, base.settling_id) THEN
IF (SELECT last_value FROM @@.pyramid_outbox_id_seq) < greatest(base.last_id, base.settling_id) THEN
next.id_bound := 0;
next.settling_id := 0;
END IF;
END IF;
LOOP
SELECT array_agg(mark), min(id), max(id), EXISTS (SELECT FROM @@.pyramid_outbox_lost WHERE stream = base.stream)
INTO waiting, first_id, top_id, has_lost FROM (
SELECT DISTINCT id, mark FROM @@.pyramid_outbox_waiting(base.stream, next.id_bound, rows_max) ORDER BY id, mark LIMIT rows_max
) AS oldest;
EXIT WHEN waiting IS NULL OR cardinality(waiting) < rows_max AND top_id <= pg_sequence_last_value('@@.pyramid_outbox_id_seq');
top_id := (SELECT last_value FROM @@.pyramid_outbox_id_seq);
EXIT WHEN NOT EXISTS (
SELECT FROM @@.pyramid_outbox_waiting(base.stream, top_id + 1, 1) AS w
WHERE w.id > (SELECT last_value FROM @@.pyramid_outbox_id_seq)
) OR has_moved;
PERFORM @@.pyramid_outbox_put_first(base.stream, ARRAY(
SELECT w.mark FROM @@.pyramid_outbox_waiting(base.stream, 0::bigint, NULL::integer) AS w
WHERE w.id NOT BETWEEN 0 AND (SELECT last_value FROM @@.pyramid_outbox_id_seq) ORDER BY w.id
));
has_moved := true;
END LOOP;
next.id_bound := @@.pyramid_outbox_raised_bound(next.id_bound, first_id, next.settling_id, is_settled);
IF is_settled THEN
next.settling_id := drawn_id;
next.settling_xid := pg_current_xact_id();
END IF;
IF has_lost THEN
sent := ARRAY(
SELECT listed.mark FROM unnest(waiting) AS listed (mark)
WHERE (SELECT true FROM @@.pyramid_outbox_lost WHERE stream = base.stream AND mark = listed.mark)
);
DELETE FROM @@.pyramid_outbox_lost WHERE stream = base.stream AND mark = ANY (sent);
PERFORM @@.pyramid_outbox_take(base.stream, sent);
waiting := ARRAY(SELECT mark FROM unnest(waiting) WITH ORDINALITY AS listed (mark, place) WHERE mark <> ALL (sent) ORDER BY place);
END IF;
bytes := 0;
has_more := coalesce(cardinality(waiting) = rows_max, false);
FOR candidate IN SELECT r.place, r.mark, r.bytes FROM @@.pyramid_outbox_rows(base.stream, waiting) AS r ORDER BY r.place LOOP
IF bytes + candidate.bytes > bytes_max AND cardinality(chosen) > 0 THEN
waiting := waiting[1 : candidate.place - 1];
has_more := true;
EXIT;
END IF;
chosen := array_append(chosen, candidate.mark);
bytes := bytes + candidate.bytes;
END LOOP;
IF cardinality(chosen) < cardinality(waiting) THEN
has_more := true;
strays := ARRAY(SELECT unnest(waiting) EXCEPT SELECT unnest(chosen));
WITH dropped AS (
DELETE FROM @@.pyramid_outbox_queue WHERE mark = ANY (strays) AND stream IS NOT DISTINCT FROM base.stream RETURNING mark, id
)
UPDATE @@.pyramid_outbox AS outbox SET is_tracked = false, id = dropped.id FROM dropped WHERE outbox.mark = dropped.mark;
END IF;
IF cardinality(chosen) > 0 THEN
chosen := @@.pyramid_outbox_take(base.stream, chosen);
END IF;
row_count := cardinality(chosen);
IF row_count > 0 THEN
batch_name := @@.pyramid_outbox_next_name(base.number, base.name, server_since);
first_mark := chosen[1];
INSERT INTO @@.pyramid_outbox_batches
(stream, number, name, record_count, marks, number_bound, id_bound, last_id, settling_id, settling_xid)
VALUES (base.stream, base.number + 1, batch_name, row_count, chosen, base.number_bound, next.id_bound, drawn_id,
next.settling_id, next.settling_xid);
ELSIF base.id_bound <= base.last_id AND is_settled OR drawn_id < greatest(base.last_id, base.settling_id) THEN
UPDATE @@.pyramid_outbox_batches
SET id_bound = next.id_bound, last_id = least(last_id, drawn_id), settling_id = next.settling_id, settling_xid = next.settling_xid
WHERE stream = base.stream AND number = base.number;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_next_batch(
stream_name text, caller_id uuid, new_target text, target_epoch numeric, cursor_value text,
OUT outcome text, OUT base_name text, OUT batch_name text, OUT row_count bigint, OUT bytes bigint, OUT first_mark uuid,
OUT has_more boolean, OUT oldest_number bigint, OUT last_number bigint, OUT other_stream text
) LANGUAGE plpgsql AS $$
DECLARE
bytes_max CONSTANT integer := 524288;
drawn_id CONSTANT bigint := @@.pyramid_outbox_drawn_id();
cluster_id CONSTANT text := split_part(new_target, '/', 1);
cursor_uuid CONSTANT text := CASE WHEN cursor_value COLLATE "C" ~ '^[0-9]{1,18}[:][0-9a-f]{8}(-[0-9a-f]{4}){3}'
THEN replace(split_part(cursor_value, ':', 2), '-', '') END;
cursor_server CONSTANT bigint := ('x' || substr(cursor_uuid, 9, 12))::bit(48)::bigint;
chain @@.pyramid_outbox_streams;
last @@.pyramid_outbox_batches;
successor @@.pyramid_outbox_batches;
base bigint;
formed record;
BEGIN
IF (@@.pyramid_outbox_check()).database_id IS DISTINCT FROM caller_id THEN
outcome := 'other_identity';
RETURN;
END IF;
chain := @@.pyramid_outbox_lock(stream_name);
IF chain.database_id <> caller_id THEN
PERFORM @@.pyramid_outbox_refuse_identity(chain.database_id);
END IF;
IF EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE other_server = 'older') THEN
outcome := 'older_server';
RETURN;
END IF;
SELECT * INTO last FROM @@.pyramid_outbox_last_batch(stream_name);
IF NOT FOUND THEN
IF cursor_value = '' AND NOT EXISTS (SELECT FROM @@.pyramid_outbox_waiting(stream_name, 0::bigint, 1)) THEN
outcome := 'nothing';
RETURN;
END IF;
SELECT stream INTO other_stream FROM @@.pyramid_outbox_streams
WHERE cursor_value <> '' AND @@.pyramid_outbox_number(stream, cursor_value) IS NOT NULL LIMIT 1;
IF FOUND THEN
outcome := 'other_stream';
RETURN;
END IF;
PERFORM @@.pyramid_outbox_start_chain(stream_name, caller_id);
SELECT * INTO last FROM @@.pyramid_outbox_last_batch(stream_name);
END IF;
IF chain.target IS DISTINCT FROM new_target THEN
IF EXISTS (
SELECT FROM @@.pyramid_outbox_streams
WHERE split_part(target, '/', 1) = cluster_id AND replaced_cluster_id = split_part(chain.target, '/', 1)
) THEN
PERFORM @@.pyramid_outbox_set_target(stream_name, new_target);
chain := @@.pyramid_outbox_lock(stream_name);
ELSIF chain.target IS NOT NULL OR last.number > 0
OR NOT (SELECT bool_or(split_part(target, '/', 1) = cluster_id) FROM @@.pyramid_outbox_streams)
THEN
outcome := 'other_target';
RETURN;
END IF;
END IF;
IF cursor_value = last.name THEN
base := last.number;
base_name := last.name;
ELSE
base := @@.pyramid_outbox_number(stream_name, cursor_value);
SELECT name INTO base_name FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = base;
END IF;
IF base IS NULL THEN
outcome := 'unknown_cursor';
last_number := last.number;
SELECT min(number) INTO oldest_number FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number >= last.number_bound;
IF chain.epoch = target_epoch AND cursor_server <> chain.server_since AND left(cursor_uuid, 8) = left(split_part(last.name, ':', 2), 8)
AND (CASE WHEN cursor_uuid IS NOT NULL THEN split_part(cursor_value, ':', 1) END)::bigint > greatest(chain.inherited_number_max, oldest_number)
AND chain.inherited_number_max IS NOT NULL
THEN
UPDATE @@.pyramid_outbox_streams SET other_server = CASE WHEN cursor_server < server_since THEN 'older' ELSE 'newer' END
WHERE stream = stream_name RETURNING CASE WHEN other_server = 'older' THEN 'older_server' ELSE outcome END INTO outcome;
END IF;
RETURN;
END IF;
IF cursor_value = '' AND chain.has_had_cursor THEN
outcome := 'vanished';
RETURN;
ELSIF cursor_server = chain.server_since THEN
IF (chain.epoch, chain.inherited_number_max) IS DISTINCT FROM (target_epoch, 0::bigint) OR NOT chain.has_had_cursor THEN
UPDATE @@.pyramid_outbox_streams SET has_had_cursor = true, epoch = target_epoch, inherited_number_max = 0
WHERE stream = stream_name;
END IF;
ELSIF cursor_value <> '' AND NOT chain.has_had_cursor THEN
UPDATE @@.pyramid_outbox_streams SET has_had_cursor = true WHERE stream = stream_name;
END IF;
IF @@.pyramid_outbox_is_erasing(chain.erasures, current_setting('pyramid.newest_erasure', true), new_target, target_epoch) THEN
outcome := 'erasing';
RETURN;
END IF;
IF base = last.number THEN
IF @@.pyramid_outbox_is_stopped(stream_name) THEN
outcome := 'stopped';
RETURN;
END IF;
formed := @@.pyramid_outbox_form_batch(last, chain.server_since, drawn_id);
batch_name := formed.batch_name;
row_count := formed.row_count;
bytes := formed.bytes;
first_mark := formed.first_mark;
outcome := CASE WHEN batch_name IS NULL THEN 'nothing' ELSE 'batch' END;
has_more := formed.has_more OR cursor_server IS DISTINCT FROM chain.server_since;
IF batch_name IS NOT NULL AND chain.target IS NULL THEN
UPDATE @@.pyramid_outbox_streams SET database_id = caller_id, target = new_target WHERE stream = stream_name;
END IF;
RETURN;
END IF;
SELECT * INTO successor FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = base + 1;
SELECT count(*), sum(r.bytes) INTO row_count, bytes FROM @@.pyramid_outbox_rows(stream_name, successor.marks) AS r;
batch_name := successor.name;
first_mark := successor.marks[1];
has_more := true;
IF row_count = successor.record_count AND (row_count = 1 OR bytes <= bytes_max) THEN
outcome := 'batch';
IF successor.archived_at IS NOT NULL THEN
UPDATE @@.pyramid_outbox_batches SET archived_at = NULL WHERE stream = stream_name AND number > base;
END IF;
UPDATE @@.pyramid_outbox_batches SET sent_at = now()
WHERE stream = stream_name AND number = base + 1 AND sent_at < now() - interval '1 minute';
ELSE
outcome := 'changed';
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_fields(stream_name text, marks uuid[])
RETURNS TABLE (place bigint, mark uuid, time_ms bigint, key bytea, value bytea, header_names text[], header_values text[], cause text, bytes bigint)
STABLE LANGUAGE sql AS $$
SELECT place, mark, CASE WHEN isfinite(created_at) THEN (date_part('epoch', created_at) * 1000)::bigint ELSE 0 END, key, value,
CASE WHEN headers IS NOT NULL THEN ARRAY(SELECT h.key FROM jsonb_each_text(headers) AS h) END,
CASE WHEN headers IS NOT NULL THEN ARRAY(SELECT coalesce(h.value, '') FROM jsonb_each_text(headers) AS h) END, cause, bytes
FROM @@.pyramid_outbox_rows(stream_name, marks)
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_records(stream_name text, batch_name text, bytes_max bigint)
RETURNS TABLE (mark text, time_ms bigint, key bytea, value bytea, header_names text[], header_values text[], cause text)
STABLE LANGUAGE plpgsql AS $$
DECLARE
batch_number CONSTANT bigint := @@.pyramid_outbox_number(stream_name, batch_name);
batch_marks CONSTANT uuid[] := (SELECT marks FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = batch_number);
ignored CONSTANT text := set_config('pyramid.first_page', @@.pyramid_outbox_pages()::text, true);
BEGIN
IF strpos(version(), 'darwin') = 0 THEN
PERFORM set_config('tcp_user_timeout', '10s', true);
END IF;
RETURN QUERY
SELECT outbox.mark::text, outbox.time_ms, outbox.key, outbox.value, outbox.header_names, outbox.header_values, outbox.cause
FROM (SELECT *, sum(bytes) OVER () AS total_bytes FROM @@.pyramid_outbox_fields(stream_name, batch_marks)) AS outbox
WHERE outbox.total_bytes <= bytes_max ORDER BY outbox.place;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_wait(streams text[], cursors text[], may_wait boolean[], wait_ms integer, step_ms integer)
RETURNS integer[] LANGUAGE plpgsql AS $$
DECLARE
ready integer[];
snapshot text;
deadline timestamptz;
asleep_at timestamptz;
slept interval := '0';
ignored text;
BEGIN
LOOP
IF pg_current_snapshot()::text IS DISTINCT FROM snapshot THEN
snapshot := pg_current_snapshot()::text;
ready := ARRAY(
SELECT place FROM unnest(streams) WITH ORDINALITY AS listed (name, place)
LEFT JOIN LATERAL @@.pyramid_outbox_last_batch(listed.name) AS last ON true
WHERE NOT may_wait[place] OR cursors[place] NOT IN (last.name, '')
OR EXISTS (SELECT FROM @@.pyramid_outbox_waiting(listed.name, coalesce(last.id_bound, 0), 1))
ORDER BY place
);
EXIT WHEN cardinality(ready) > 0;
END IF;
IF deadline IS NULL THEN
deadline := statement_timestamp() + least(
wait_ms * interval '1 millisecond',
nullif(current_setting('statement_timeout')::interval, '0') / 2,
nullif(current_setting('transaction_timeout', true)::interval, '0') / 2
);
END IF;
asleep_at := clock_timestamp();
EXIT WHEN asleep_at >= deadline;
ignored := pg_sleep(least(step_ms / 1000::float8, date_part('epoch', deadline - asleep_at)));
slept := slept + (clock_timestamp() - asleep_at);
END LOOP;
ignored := set_config('pyramid.slept_us', (1e6 * date_part('epoch', slept))::bigint::text, true);
RETURN ready;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_next_batches(
streams text[], caller_ids text[], targets text[], epochs text[], cursors text[], newest_erasures text[], may_wait boolean[],
wait_ms integer, step_ms integer
) RETURNS TABLE (
place integer, outcome text, base_name text, batch_name text, row_count bigint, bytes bigint, first_mark uuid, has_more boolean,
oldest_number bigint, last_number bigint, other_stream text, records text
) LANGUAGE plpgsql AS $$
DECLARE
room_bytes bigint := 32768;
settings CONSTANT record := @@.pyramid_outbox_check();
ready integer;
next record;
batch_marks uuid[];
ignored text;
BEGIN
FOREACH ready IN ARRAY @@.pyramid_outbox_wait(streams, cursors, may_wait, wait_ms, step_ms) LOOP
EXIT WHEN room_bytes < 0;
ignored := set_config('pyramid.newest_erasure', newest_erasures[ready], true);
next := @@.pyramid_outbox_next_batch(streams[ready], caller_ids[ready]::uuid, targets[ready], epochs[ready]::numeric, cursors[ready]);
IF next.has_more THEN
IF (SELECT is_new_copy FROM @@.pyramid_outbox_settings WHERE is_only_row) THEN
next.outcome := 'other_identity';
END IF;
END IF;
room_bytes := room_bytes - 128 - CASE WHEN next.outcome = 'batch' THEN next.bytes + 32 * next.row_count ELSE 0 END;
batch_marks := NULL;
IF next.outcome = 'batch' AND room_bytes >= 0 THEN
SELECT marks INTO batch_marks FROM @@.pyramid_outbox_batches
WHERE stream = streams[ready] AND number = split_part(next.batch_name, ':', 1)::bigint;
END IF;
RETURN QUERY
SELECT ready, next.outcome, next.base_name, next.batch_name, next.row_count, next.bytes, next.first_mark, next.has_more,
next.oldest_number, next.last_number, next.other_stream,
string_agg(concat_ws(' ', mark, time_ms, coalesce(encode(convert_to(cause, 'UTF8'), 'hex'), ''), encode(key, 'hex'), encode(value, 'hex'),
CASE WHEN header_names IS NOT NULL THEN (
SELECT string_agg(encode(convert_to(name, 'UTF8'), 'hex') || ' ' || encode(convert_to(content, 'UTF8'), 'hex'), ' ')
FROM unnest(header_names, header_values) AS header (name, content)
) END), chr(10) ORDER BY fields.place)
FROM @@.pyramid_outbox_fields(streams[ready], batch_marks) AS fields;
END LOOP;
has_more := room_bytes < 0;
RETURN NEXT;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_store_batches(
stream_name text, caller_id uuid, new_target text, target_epoch numeric, cursor_value text, batches jsonb,
OUT known_count integer, OUT lost_count integer
) LANGUAGE plpgsql AS $$
DECLARE
drawn_id CONSTANT bigint := @@.pyramid_outbox_drawn_id();
last @@.pyramid_outbox_batches;
batch record;
base bigint;
added_count integer;
BEGIN
PERFORM @@.pyramid_outbox_check(), @@.pyramid_outbox_lock(stream_name);
known_count := 0;
lost_count := 0;
FOR batch IN SELECT * FROM jsonb_to_recordset(batches) AS batch (name text, base text, marks uuid[], first_offset bigint) LOOP
base := @@.pyramid_outbox_number(stream_name, batch.base);
CONTINUE WHEN base IS NULL;
known_count := known_count + 1;
CONTINUE WHEN @@.pyramid_outbox_number(stream_name, batch.name) IS NOT NULL;
PERFORM @@.pyramid_outbox_cut(stream_name, base);
INSERT INTO @@.pyramid_outbox_batches
(stream, number, name, record_count, marks, number_bound, id_bound, last_id, settling_id, settling_xid)
SELECT stream, number + 1, batch.name, cardinality(batch.marks), batch.marks, number_bound, id_bound,
greatest(last_id, id_bound), settling_id, settling_xid
FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = base;
CONTINUE WHEN cardinality(@@.pyramid_outbox_take(stream_name, batch.marks)) = cardinality(batch.marks);
UPDATE @@.pyramid_outbox AS outbox SET stream = stream_name
WHERE mark = ANY (batch.marks) AND stream <> stream_name
AND (is_tracked IS FALSE OR (SELECT true FROM @@.pyramid_outbox_queue WHERE mark = outbox.mark));
IF FOUND THEN
PERFORM @@.pyramid_outbox_take(stream_name, batch.marks);
END IF;
INSERT INTO @@.pyramid_outbox_lost (stream, mark, record_offset)
SELECT stream_name, listed.mark, batch.first_offset + place - 1 FROM unnest(batch.marks) WITH ORDINALITY AS listed (mark, place)
WHERE (SELECT true FROM @@.pyramid_outbox WHERE mark = listed.mark AND is_tracked IS TRUE) IS NULL
OR (SELECT true FROM @@.pyramid_outbox_queue WHERE mark = listed.mark)
ON CONFLICT DO NOTHING;
GET DIAGNOSTICS added_count = ROW_COUNT;
lost_count := lost_count + added_count;
END LOOP;
UPDATE @@.pyramid_outbox_streams SET diverged_at = clock_timestamp()
WHERE stream = stream_name AND (lost_count > 0 OR batches @> '[{"marks": "{}"}]');
SELECT * INTO last FROM @@.pyramid_outbox_last_batch(stream_name) WHERE @@.pyramid_outbox_is_settled(settling_xid);
IF known_count > 0 AND drawn_id >= greatest(last.last_id, last.settling_id) THEN
UPDATE @@.pyramid_outbox_batches
SET last_id = drawn_id, settling_id = drawn_id, settling_xid = pg_current_xact_id(), id_bound = @@.pyramid_outbox_raised_bound(
id_bound, (SELECT min(id) FROM @@.pyramid_outbox_waiting(stream_name, last.id_bound, 1)), settling_id, true
)
WHERE stream = stream_name AND number = last.number;
END IF;
UPDATE @@.pyramid_outbox_streams
SET database_id = caller_id, target = coalesce(target, new_target), has_had_cursor = true, epoch = target_epoch,
inherited_number_max = split_part(cursor_value, ':', 1)::bigint + 1
WHERE stream = stream_name AND known_count > 0 AND (inherited_number_max IS NULL OR epoch <> target_epoch);
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_expire(stream_name text, archived_name text, OUT row_count bigint, OUT has_more boolean)
LANGUAGE plpgsql AS $$
DECLARE
batches_max CONSTANT integer := 1000;
rows_max CONSTANT integer := 1000;
bound_lag_max CONSTANT integer := 100;
due_before CONSTANT timestamptz := now() - (@@.pyramid_outbox_check()).retention;
last @@.pyramid_outbox_batches;
archived bigint;
noted bigint;
oldest bigint;
expired bigint;
expired_marks uuid[];
has_capture boolean;
goal bigint;
purged_rows bigint := 0;
BEGIN
has_capture := (@@.pyramid_outbox_lock(stream_name)).capture_tables IS NOT NULL;
archived := @@.pyramid_outbox_number(stream_name, archived_name);
goal := archived;
IF archived IS NULL THEN
SELECT 0, false INTO row_count, has_more;
RETURN;
END IF;
SELECT * INTO last FROM @@.pyramid_outbox_last_batch(stream_name);
SELECT number INTO oldest FROM @@.pyramid_outbox_batches
WHERE stream = stream_name AND number >= last.number_bound ORDER BY number LIMIT 1;
noted := least(@@.pyramid_outbox_last_archived(stream_name), archived);
IF has_capture THEN
SELECT * INTO archived, purged_rows FROM @@.pyramid_outbox_purge_backfill(stream_name, noted, goal);
END IF;
UPDATE @@.pyramid_outbox_batches SET archived_at = now()
WHERE stream = stream_name AND number > noted AND number <= least(archived, noted + batches_max);
GET DIAGNOSTICS row_count = ROW_COUNT;
IF EXISTS (
SELECT FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = oldest + 1 AND archived_at > clock_timestamp()
) THEN
UPDATE @@.pyramid_outbox_batches SET archived_at = now() WHERE stream = stream_name AND number > oldest AND archived_at > now();
END IF;
WITH running AS (
SELECT number, archived_at, sum(record_count) OVER (ORDER BY number ROWS UNBOUNDED PRECEDING) AS total_rows
FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number > oldest AND number <= least(archived, oldest + batches_max)
)
SELECT number - 1 INTO expired FROM running WHERE (archived_at <= due_before) IS NOT TRUE OR total_rows > rows_max ORDER BY number LIMIT 1;
expired := coalesce(expired, least(archived, oldest + batches_max));
expired_marks := ARRAY(
SELECT unnest(marks) FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number > oldest AND number <= expired
);
PERFORM set_config('pyramid.is_expiring', 'on', true);
DELETE FROM @@.pyramid_outbox WHERE mark = ANY (expired_marks) AND stream IS NOT DISTINCT FROM stream_name AND is_tracked;
PERFORM set_config('pyramid.is_expiring', '', true);
DELETE FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number >= oldest AND number < expired;
IF expired > last.number_bound + bound_lag_max THEN
UPDATE @@.pyramid_outbox_batches SET number_bound = expired WHERE stream = stream_name AND number = last.number;
END IF;
row_count := row_count + cardinality(expired_marks) + purged_rows;
has_more := goal > least(archived, noted + batches_max) OR EXISTS (
SELECT FROM @@.pyramid_outbox_batches
WHERE stream = stream_name AND number = expired + 1 AND number <= archived AND archived_at <= due_before
);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_expire_streams(streams text[], archived_names text[])
RETURNS TABLE (place integer, row_count bigint, has_more boolean) LANGUAGE plpgsql AS $$
DECLARE
room_rows bigint := 1000;
BEGIN
FOR listed IN 1..cardinality(streams) LOOP
EXIT WHEN room_rows <= 0;
SELECT listed, * INTO place, row_count, has_more FROM @@.pyramid_outbox_expire(streams[listed], archived_names[listed]);
room_rows := room_rows - row_count;
RETURN NEXT;
END LOOP;
RETURN QUERY SELECT NULL::integer, NULL::bigint, room_rows <= 0;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_scan(streams text[]) RETURNS TABLE (stream_name text, row_count integer)
LANGUAGE plpgsql AS $$
DECLARE
found_marks uuid[];
BEGIN
PERFORM @@.pyramid_outbox_check();
FOREACH stream_name IN ARRAY streams LOOP
found_marks := ARRAY(
SELECT mark FROM @@.pyramid_outbox_queue
WHERE stream = stream_name AND id < (
SELECT id_bound FROM @@.pyramid_outbox_last_batch(stream_name)
WHERE greatest(last_id, settling_id) <= (SELECT last_value FROM @@.pyramid_outbox_id_seq)
)
);
row_count := cardinality(found_marks);
IF row_count > 0 THEN
PERFORM @@.pyramid_outbox_lock(stream_name);
UPDATE @@.pyramid_outbox_batches
SET id_bound = least(id_bound, (SELECT min(id) FROM @@.pyramid_outbox_queue WHERE mark = ANY (found_marks)))
WHERE stream = stream_name AND number = (SELECT number FROM @@.pyramid_outbox_last_batch(stream_name));
END IF;
RETURN NEXT;
END LOOP;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_claim(streams text[], new_sender text, old_sender text) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
settings CONSTANT @@.pyramid_outbox_settings := @@.pyramid_outbox_check();
stream_name text;
BEGIN
IF settings.database_id IS NULL THEN
IF settings.is_only_row IS NULL THEN
RETURN;
END IF;
PERFORM @@.pyramid_outbox_draw_identity();
END IF;
FOR stream_name IN SELECT unnest(streams) COLLATE "C" ORDER BY 1 LOOP
PERFORM @@.pyramid_outbox_lock(stream_name);
UPDATE @@.pyramid_outbox_streams SET sender = new_sender, claimed_at = now()
WHERE stream = stream_name AND (old_sender IS NULL OR sender = old_sender);
END LOOP;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_other_streams(own_streams text[], count_max integer) RETURNS text[]
STABLE LANGUAGE plpgsql AS $$
DECLARE
others text[] := '{}';
previous text := '';
next_chain text;
next_name text;
BEGIN
FOREACH next_chain IN ARRAY ARRAY(SELECT stream FROM @@.pyramid_outbox_streams ORDER BY stream) || NULL::text LOOP
LOOP
IF next_chain IS NULL THEN
next_name := least(
(SELECT min(stream) FROM @@.pyramid_outbox_queue WHERE stream > previous),
(SELECT min(stream) FROM @@.pyramid_outbox WHERE stream > previous AND NOT is_tracked)
);
ELSE
next_name := least(
(SELECT min(stream) FROM @@.pyramid_outbox_queue WHERE stream > previous AND stream < next_chain),
(SELECT min(stream) FROM @@.pyramid_outbox WHERE stream > previous AND stream < next_chain AND NOT is_tracked),
next_chain
);
END IF;
IF next_name IS DISTINCT FROM next_chain THEN
count_max := count_max - 1;
END IF;
IF next_name IS NULL OR count_max < 0 THEN
RETURN others;
ELSIF next_name <> ALL (own_streams) THEN
others := others || next_name;
END IF;
previous := next_name;
EXIT WHEN next_name = next_chain;
END LOOP;
END LOOP;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_backlog(
stream_name text, cursor_value text, id_bound bigint, OUT row_count bigint, OUT oldest_age_ms bigint
) STABLE LANGUAGE plpgsql AS $$
DECLARE
counted_rows_max CONSTANT integer := 10000;
sent CONSTANT bigint := coalesce(@@.pyramid_outbox_number(stream_name, cursor_value), @@.pyramid_outbox_last_archived(stream_name));
oldest_marks CONSTANT uuid[] := ARRAY(SELECT mark FROM @@.pyramid_outbox_waiting(stream_name, id_bound, 1))
|| (SELECT marks[1] FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = sent + 1);
BEGIN
IF EXISTS (SELECT FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = sent + counted_rows_max) THEN
row_count := counted_rows_max;
ELSE
SELECT coalesce(sum(record_count), 0) INTO row_count FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number > sent;
END IF;
IF row_count < counted_rows_max THEN
row_count := row_count + (SELECT count(*) FROM @@.pyramid_outbox_waiting(stream_name, id_bound, counted_rows_max));
END IF;
row_count := least(row_count, counted_rows_max);
SELECT greatest(0, 1000 * date_part('epoch', clock_timestamp() - min(created_at))) INTO oldest_age_ms
FROM @@.pyramid_outbox WHERE mark = ANY (oldest_marks);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_poll(streams text[], cursors text[], with_backlog boolean)
RETURNS TABLE (
stream text, database_id uuid, sender text, claimed_at timestamptz, other_server text, target text, last_batch text,
is_at_start boolean, has_waiting boolean, needs_bound boolean, needs_expiry boolean,
capture_state text, capture_problem text, backfilled_rows bigint, estimated_rows bigint,
unsent_rows bigint, oldest_age_ms bigint, lost_rows bigint, withheld_rows bigint, is_stopped boolean, copy_id integer, is_new_copy boolean,
erasures jsonb
) STABLE LANGUAGE plpgsql AS $$
DECLARE
other_streams_max CONSTANT integer := 100;
counted_rows_max CONSTANT integer := 10000;
withheld_rows_max CONSTANT integer := 1000;
settings CONSTANT @@.pyramid_outbox_settings := @@.pyramid_outbox_check();
drawn_id CONSTANT bigint := (SELECT last_value FROM @@.pyramid_outbox_id_seq);
own_count CONSTANT integer := cardinality(streams);
polled record;
BEGIN
IF with_backlog THEN
IF own_count > 0 AND NOT (
has_table_privilege('@@.pyramid_outbox_streams', 'INSERT')
AND has_table_privilege('@@.pyramid_outbox_streams', 'UPDATE')
AND has_table_privilege('@@.pyramid_outbox_batches', 'INSERT')
AND has_table_privilege('@@.pyramid_outbox_queue', 'DELETE')
) THEN
RAISE insufficient_privilege USING MESSAGE = 'permission denied to change the tables of the outbox; '
'as their owner, run SELECT @@.pyramid_grant(' || quote_literal(current_user) || ', ''send'')';
END IF;
streams := streams || @@.pyramid_outbox_other_streams(streams, other_streams_max);
copy_id := @@.pyramid_outbox_find_copy();
is_new_copy := copy_id IS NOT NULL OR settings.is_new_copy;
copy_id := coalesce(copy_id, settings.copy_id, 0);
END IF;
database_id := settings.database_id;
FOR polled IN
SELECT listed.name, listed.place, chain.sender, chain.claimed_at, chain.other_server, chain.target, chain.erasures,
last.name AS last_batch, last.number, last.number_bound, last.archived_at, bound.id AS id_bound,
coalesce(last.number = chain.start_number, true) AS is_at_start,
EXISTS (SELECT FROM @@.pyramid_outbox_waiting(listed.name, bound.id, 1)) AS has_waiting,
last.id_bound <= last.last_id AND last.sent_at NOT BETWEEN now() - interval '1 second' AND now() + interval '1 second'
AND @@.pyramid_outbox_is_settled(last.settling_xid) AS needs_bound,
with_backlog AND (last.archived_at IS NULL AND last.number IS NOT NULL OR (
SELECT b.archived_at NOT BETWEEN now() - settings.retention AND clock_timestamp() FROM @@.pyramid_outbox_batches AS b
WHERE b.stream = listed.name AND b.number >= last.number_bound ORDER BY b.number OFFSET 1 LIMIT 1
)) AS needs_expiry,
CASE WHEN with_backlog THEN (
SELECT count(*) FROM (SELECT FROM @@.pyramid_outbox_lost AS l WHERE l.stream = listed.name LIMIT counted_rows_max) AS lost
) END AS lost_rows
FROM unnest(streams) WITH ORDINALITY AS listed (name, place)
LEFT JOIN LATERAL (SELECT * FROM @@.pyramid_outbox_streams AS s WHERE s.stream = listed.name LIMIT 1) AS chain ON true
LEFT JOIN LATERAL @@.pyramid_outbox_last_batch(listed.name) AS last ON true,
LATERAL (SELECT CASE WHEN drawn_id >= greatest(last.last_id, last.settling_id) THEN last.id_bound ELSE 0 END AS id) AS bound
ORDER BY listed.place
LOOP
stream := polled.name;
sender := polled.sender;
claimed_at := polled.claimed_at;
other_server := polled.other_server;
target := polled.target;
erasures := polled.erasures;
last_batch := polled.last_batch;
is_at_start := polled.is_at_start;
has_waiting := polled.has_waiting;
needs_bound := polled.needs_bound;
needs_expiry := polled.needs_expiry;
lost_rows := polled.lost_rows;
IF with_backlog THEN
SELECT count(*), max(id) >= @@.pyramid_outbox_first_id('unsure') INTO withheld_rows, is_stopped FROM (
SELECT id FROM @@.pyramid_outbox AS o WHERE o.stream = polled.name AND NOT is_tracked AND id >= 1::bigint << 62
ORDER BY id DESC LIMIT withheld_rows_max
) AS withheld;
capture_state := NULL;
IF @@.pyramid_outbox_is_captured(stream) THEN
SELECT c.state, c.problem, c.backfilled_rows, c.estimated_rows INTO capture_state, capture_problem, backfilled_rows, estimated_rows
FROM @@.pyramid_outbox_capture_state(stream) AS c;
END IF;
unsent_rows := 0;
oldest_age_ms := 0;
IF has_waiting OR NOT coalesce(cursors[polled.place] = last_batch, polled.archived_at IS NOT NULL OR last_batch IS NULL) THEN
SELECT * INTO unsent_rows, oldest_age_ms FROM @@.pyramid_outbox_backlog(stream, cursors[polled.place], polled.id_bound);
END IF;
END IF;
IF polled.place <= own_count OR has_waiting OR unsent_rows > 0 OR lost_rows > 0 OR withheld_rows > 0 THEN
RETURN NEXT;
END IF;
END LOOP;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_progress(
stream_name text, cursor_value text, goal_name text, OUT database_id uuid, OUT first_waiting_id bigint, OUT last_waiting_id bigint,
OUT last_batch text, OUT last_number bigint, OUT cursor_number bigint, OUT goal_number bigint, OUT capture_state text
) STABLE LANGUAGE plpgsql AS $$
DECLARE
bound bigint;
BEGIN
database_id := (@@.pyramid_outbox_check()).database_id;
SELECT name, number, CASE WHEN (SELECT last_value FROM @@.pyramid_outbox_id_seq) >= greatest(last_id, settling_id) THEN id_bound END
INTO last_batch, last_number, bound FROM @@.pyramid_outbox_last_batch(stream_name);
bound := coalesce(bound, 0);
SELECT min(id) INTO first_waiting_id FROM @@.pyramid_outbox_waiting(stream_name, bound, 1);
IF first_waiting_id IS NOT NULL THEN
last_waiting_id := greatest(
(SELECT max(id) FROM @@.pyramid_outbox_queue WHERE stream = stream_name AND id >= bound),
(SELECT max(id) FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id < 1::bigint << 62)
);
END IF;
cursor_number := @@.pyramid_outbox_number(stream_name, cursor_value);
goal_number := @@.pyramid_outbox_number(stream_name, goal_name);
IF @@.pyramid_outbox_is_captured(stream_name) THEN
capture_state := (@@.pyramid_outbox_capture_state(stream_name)).state;
END IF;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_set_target(stream_name text, new_target text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
settings CONSTANT @@.pyramid_outbox_settings := @@.pyramid_outbox_check();
BEGIN
IF NOT EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE stream = stream_name AND new_target ~ '^[0-9a-f]+/[0-9]+$') THEN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_outbox_allow needs a stream of this outbox, and its target. Copy the call from the pusher''s log';
END IF;
IF (@@.pyramid_outbox_lock(stream_name)).target IS DISTINCT FROM new_target THEN
PERFORM @@.pyramid_outbox_capture_rewind(stream_name);
END IF;
UPDATE @@.pyramid_outbox_streams
SET database_id = coalesce(database_id, settings.database_id), target = new_target, has_had_cursor = false,
replaced_cluster_id = nullif(split_part(target, '/', 1), split_part(new_target, '/', 1)),
start_number = coalesce(@@.pyramid_outbox_last_archived(stream_name), 0)
WHERE stream = stream_name AND target IS DISTINCT FROM new_target;
UPDATE @@.pyramid_outbox_streams SET other_server = NULL, inherited_number_max = NULL
WHERE EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE other_server IS NOT NULL);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_reassign(old_name text, new_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_check(), @@.pyramid_outbox_check_record(new_name, '', '', NULL);
PERFORM @@.pyramid_outbox_lock(name) FROM unnest(ARRAY[least(old_name, new_name COLLATE "C"), greatest(old_name, new_name COLLATE "C")]) AS name;
PERFORM @@.pyramid_outbox_check_move(old_name, new_name);
IF EXISTS (SELECT FROM @@.pyramid_outbox_batches WHERE stream = new_name) THEN
IF EXISTS (SELECT FROM @@.pyramid_outbox_batches WHERE stream = old_name) THEN
RAISE invalid_parameter_value USING MESSAGE = 'pyramid_outbox_rename: this outbox has already sent to ' || new_name;
END IF;
END IF;
UPDATE @@.pyramid_outbox_batches SET stream = new_name WHERE stream = old_name;
UPDATE @@.pyramid_outbox SET stream = new_name WHERE stream = old_name;
UPDATE @@.pyramid_outbox_streams SET diverged_at = clock_timestamp()
WHERE stream = new_name AND EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE stream = old_name AND diverged_at IS NOT NULL);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_start_afresh() RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
row_count bigint;
BEGIN
PERFORM @@.pyramid_outbox_check_indexes();
LOCK TABLE @@.pyramid_outbox;
SELECT count(*) INTO row_count FROM @@.pyramid_outbox_unarchived;
IF row_count > 0 AND (
SELECT bool_or(server = @@.pyramid_outbox_server() AND inherited_number_max = 0) AND every(other_server IS DISTINCT FROM 'older')
FROM @@.pyramid_outbox_streams
) THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'this database has been sending, so it may be the original, and ' || row_count || ' of its rows are not archived. '
|| 'If it is the copy, first run DELETE FROM @@.pyramid_outbox WHERE true';
END IF;
UPDATE @@.pyramid_outbox AS outbox SET is_tracked = false, id = @@.pyramid_outbox_first_id('copy') + kept.place FROM (
SELECT mark, row_number() OVER (ORDER BY stage, major, minor) AS place FROM (
SELECT mark, 1 AS stage, id AS major, 0 AS minor FROM @@.pyramid_outbox WHERE NOT is_tracked AND id >= 1::bigint << 62
UNION ALL
SELECT mark, 2, number, place FROM @@.pyramid_outbox_batches, unnest(marks) WITH ORDINALITY AS listed (mark, place) WHERE archived_at IS NULL
UNION ALL
SELECT mark, 3, id, 0 FROM @@.pyramid_outbox WHERE NOT is_tracked AND id < 1::bigint << 62
UNION ALL
SELECT mark, 3, id, 0 FROM @@.pyramid_outbox_queue
) AS unarchived
) AS kept WHERE outbox.mark = kept.mark;
GET DIAGNOSTICS row_count = ROW_COUNT;
IF row_count = 0 THEN
TRUNCATE @@.pyramid_outbox;
END IF;
TRUNCATE @@.pyramid_outbox_queue;
PERFORM set_config('pyramid.is_expiring', 'on', true);
DELETE FROM @@.pyramid_outbox WHERE is_tracked;
PERFORM set_config('pyramid.is_expiring', '', true);
UPDATE @@.pyramid_outbox_settings SET database_id = NULL WHERE is_only_row;
PERFORM @@.pyramid_outbox_draw_identity();
UPDATE @@.pyramid_outbox_settings SET identity_origin = 'detach' WHERE is_only_row;
RETURN row_count;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_delete_withheld(reason text) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
row_count bigint;
BEGIN
IF (reason IN ('copy', 'doubtful', 'erased', 'repeat')) IS NOT TRUE THEN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_outbox_drop_withheld: the reason must be ''copy'', ''doubtful'', ''erased'' or ''repeat''. Other rows need `pyramid outbox review`';
END IF;
PERFORM @@.pyramid_outbox_capture_diverge(stream) FROM (
SELECT DISTINCT stream FROM @@.pyramid_outbox WHERE NOT is_tracked AND id >= 1::bigint << 62 AND @@.pyramid_outbox_reason(id) = reason
) AS withheld WHERE reason <> 'copy' AND @@.pyramid_outbox_is_captured(stream);
DELETE FROM @@.pyramid_outbox WHERE NOT is_tracked AND id >= 1::bigint << 62 AND @@.pyramid_outbox_reason(id) = reason;
GET DIAGNOSTICS row_count = ROW_COUNT;
RETURN row_count;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_describe(names text[], wanted_target text, batch_names text[])
RETURNS TABLE (
stream_name text, database_id uuid, target text, has_had_cursor boolean, oldest_name text, archived_name text, last_name text,
known_name text, last_withheld_id bigint
) STABLE LANGUAGE plpgsql AS $$
DECLARE
last @@.pyramid_outbox_batches;
archived bigint;
BEGIN
database_id := (@@.pyramid_outbox_check()).database_id;
SELECT stream, chain.target, chain.has_had_cursor INTO stream_name, target, has_had_cursor FROM @@.pyramid_outbox_streams AS chain
WHERE chain.target = wanted_target OR stream = ANY (names) ORDER BY chain.target IS DISTINCT FROM wanted_target, array_position(names, stream);
IF NOT FOUND THEN
SELECT stream INTO stream_name FROM @@.pyramid_outbox WHERE stream = ANY (names) AND NOT is_tracked LIMIT 1;
END IF;
SELECT * INTO last FROM @@.pyramid_outbox_last_batch(stream_name);
last_name := last.name;
archived := @@.pyramid_outbox_last_archived(stream_name);
SELECT name INTO oldest_name FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number >= last.number_bound ORDER BY number LIMIT 1;
SELECT name INTO archived_name FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = archived;
SELECT name INTO known_name FROM unnest(batch_names) WITH ORDINALITY AS listed (name, place)
WHERE @@.pyramid_outbox_number(stream_name, name) IS NOT NULL ORDER BY place DESC LIMIT 1;
SELECT max(id) INTO last_withheld_id FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62;
RETURN NEXT;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_list_withheld(stream_name text, below_id bigint)
RETURNS TABLE (
row_id bigint, row_mark uuid, reason text, row_cause text, time_ms bigint, key_hash text, value_hash text, row_headers jsonb,
key_hex text, event_headers jsonb
)
STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN QUERY
SELECT id, mark, @@.pyramid_outbox_reason(id), cause,
CASE WHEN isfinite(created_at) THEN (date_part('epoch', created_at) * 1000)::bigint ELSE 0 END,
encode(sha256(key), 'hex'), encode(sha256(value), 'hex'), headers,
encode(substr(key, 1, 2049), 'hex'), CASE WHEN length(value) = 0 THEN to_jsonb(ARRAY(SELECT jsonb_object_keys(headers))) END
FROM @@.pyramid_outbox WHERE stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62 AND id < below_id
ORDER BY id DESC LIMIT 1000;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_withhold_waiting(stream_name text, reason text) RETURNS integer LANGUAGE plpgsql AS $$
DECLARE
server_since CONSTANT bigint := (@@.pyramid_outbox_lock(stream_name)).server_since;
since CONSTANT timestamptz := to_timestamp((server_since & ((1::bigint << 42) - 1)) / 1000.0);
marks uuid[];
BEGIN
marks := ARRAY(SELECT mark FROM (
(SELECT mark, id FROM @@.pyramid_outbox_queue WHERE stream = stream_name ORDER BY id LIMIT 1000)
UNION ALL
(SELECT mark, id FROM @@.pyramid_outbox
WHERE stream = stream_name AND NOT is_tracked AND id > -(9::bigint << 59) AND id < 1::bigint << 62 ORDER BY id LIMIT 1000)
) AS waiting ORDER BY id, mark LIMIT 1000);
IF reason = 'doubtful' THEN
marks := ARRAY(
SELECT mark FROM @@.pyramid_outbox WHERE mark = ANY (marks) AND (id < 0 OR created_at < since) ORDER BY array_position(marks, mark)
);
ELSIF NOT @@.pyramid_outbox_is_stopped(stream_name) THEN
RETURN 0;
END IF;
PERFORM @@.pyramid_outbox_put_aside(stream_name, marks, reason);
RETURN cardinality(marks);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_settle(stream_name text, marks uuid[], action text, note jsonb) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
row_count bigint;
BEGIN
IF action = 'drop' THEN
PERFORM set_config('pyramid.is_expiring', 'on', true);
DELETE FROM @@.pyramid_outbox WHERE mark = ANY (marks) AND (stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62) IS TRUE;
ELSE
UPDATE @@.pyramid_outbox
SET id = CASE WHEN action = 'note' THEN id ELSE id - (1::bigint << 62) - (5::bigint << 60) END,
cause = CASE
WHEN action = 'note' THEN (cause::jsonb || jsonb_build_object('note', note))::text
WHEN action <> 'return' THEN (cause::jsonb || jsonb_build_object('released', @@.pyramid_outbox_reason(id)))::text
ELSE cause END
WHERE mark = ANY (marks) AND (stream = stream_name AND NOT is_tracked AND id >= 1::bigint << 62) IS TRUE
AND (action = 'revive' OR @@.pyramid_outbox_reason(id) <> 'erased');
END IF;
GET DIAGNOSTICS row_count = ROW_COUNT;
PERFORM set_config('pyramid.is_expiring', '', true);
PERFORM @@.pyramid_outbox_capture_diverge(stream_name)
WHERE row_count > 0 AND action <> 'note' AND @@.pyramid_outbox_is_captured(stream_name);
RETURN row_count;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_find_marks(marks uuid[]) RETURNS TABLE (row_mark uuid) STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN QUERY SELECT mark FROM @@.pyramid_outbox WHERE mark = ANY (marks);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_hold(stream_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_check(), @@.pyramid_outbox_lock(stream_name);
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_hash(content text) RETURNS text STABLE LANGUAGE sql AS $$
SELECT left(encode(sha256(convert_to(content, 'UTF8')), 'hex'), 16)
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_name(stream_name text) RETURNS text STABLE LANGUAGE sql AS $$
SELECT 'pyramid_captured_' || @@.pyramid_outbox_capture_hash(stream_name)
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_is_captured(stream_name text) RETURNS boolean STABLE LANGUAGE sql AS $$
SELECT to_regprocedure('@@.' || @@.pyramid_outbox_capture_name(stream_name) || '()') IS NOT NULL
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_owner() RETURNS regrole STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN (SELECT relowner FROM pg_class WHERE oid = '@@.pyramid_outbox'::regclass);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_function(stream_name text, suffix text) RETURNS oid STABLE LANGUAGE plpgsql AS $$
DECLARE
wanted_name CONSTANT name := @@.pyramid_outbox_capture_name(stream_name) || suffix;
owner CONSTANT oid := @@.pyramid_outbox_owner();
BEGIN
RETURN (SELECT oid FROM pg_proc WHERE proname = wanted_name AND pronamespace = '@@'::regnamespace AND proowner = owner);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_source(stream_name text) RETURNS regclass STABLE LANGUAGE plpgsql AS $$
DECLARE
key_function CONSTANT oid := @@.pyramid_outbox_capture_function(stream_name, '_key');
BEGIN
RETURN (SELECT typrelid FROM pg_proc JOIN pg_type ON pg_type.oid = proargtypes[0] WHERE pg_proc.oid = key_function);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_fields(stream_name text, suffix text) RETURNS smallint[] STABLE LANGUAGE plpgsql AS $$
DECLARE
function CONSTANT oid := @@.pyramid_outbox_capture_function(stream_name, suffix);
BEGIN
RETURN ARRAY(SELECT (regexp_matches(prosqlbody::text, 'fieldnum ([0-9]+)', 'g'))[1] FROM pg_proc WHERE oid = function);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_expression(stream_name text, suffix text) RETURNS text STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN substr(pg_get_function_sqlbody(@@.pyramid_outbox_capture_function(stream_name, suffix)), length('RETURN ') + 1);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_members(source regclass) RETURNS regclass[] STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN ARRAY(
WITH RECURSIVE tree (member) AS (SELECT source::oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = member)
SELECT member FROM tree ORDER BY member
);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_types(source regclass, numbers smallint[]) RETURNS oid[] STABLE LANGUAGE plpgsql AS $$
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
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_key(source regclass)
RETURNS TABLE (place bigint, number smallint, column_name text, column_type text, operator text) STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN QUERY
SELECT listed.place, attnum, quote_ident(attname) COLLATE "default", coalesce((
SELECT format_type(domain.typbasetype, domain.typtypmod) FROM pg_type AS domain JOIN pg_type AS base ON base.oid = domain.typbasetype
WHERE domain.oid = ANY (@@.pyramid_outbox_capture_types(source, ARRAY[attnum])) AND base.typtype <> 'd' LIMIT 1
), format_type(atttypid, atttypmod)), ' OPERATOR(' || (
SELECT oprnamespace::regnamespace::text FROM pg_opclass JOIN pg_amop ON amopfamily = opcfamily JOIN pg_operator ON pg_operator.oid = amopopr
WHERE pg_opclass.oid = indclass[listed.place - 1] AND amoplefttype = opcintype AND amoprighttype = opcintype AND amopstrategy = 3
) || '.'
FROM pg_constraint JOIN pg_index ON indexrelid = conindid, unnest(conkey) WITH ORDINALITY AS listed (number, place), pg_attribute
WHERE conrelid = source AND contype = 'p' AND attrelid = source AND attnum = listed.number ORDER BY listed.place;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_obstacle(source regclass, members regclass[]) RETURNS text STABLE LANGUAGE plpgsql AS $$
DECLARE
owner CONSTANT regrole := @@.pyramid_outbox_owner();
sees_all_rows CONSTANT boolean := (SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE oid = owner);
BEGIN
RETURN (SELECT obstacle FROM (
SELECT oid, CASE
WHEN relkind NOT IN ('r', 'p') OR relnamespace = '@@'::regnamespace AND relname ~ '@names@' THEN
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
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_state(
stream_name text, OUT source regclass, OUT state text, OUT problem text, OUT backfilled_rows bigint, OUT estimated_rows bigint,
OUT leaves regclass[], OUT unguarded regclass[], OUT labels text[], OUT triggers oid[]
) STABLE LANGUAGE plpgsql AS $$
DECLARE
row_trigger CONSTANT name := @@.pyramid_outbox_capture_name(stream_name);
truncate_trigger CONSTANT name := row_trigger || '_truncate';
chain @@.pyramid_outbox_streams;
members regclass[];
fields smallint[];
types oid[];
is_enabled boolean;
BEGIN
SELECT * INTO chain FROM @@.pyramid_outbox_streams WHERE stream = stream_name;
IF NOT @@.pyramid_outbox_is_captured(stream_name) THEN
RETURN;
END IF;
backfilled_rows := coalesce(chain.backfilled_rows, 0);
source := @@.pyramid_outbox_capture_source(stream_name);
members := @@.pyramid_outbox_capture_members(source);
SELECT coalesce(array_agg(oid ORDER BY oid) FILTER (WHERE relkind = 'r'), '{}'), coalesce(sum(greatest(reltuples, 0)::bigint) FILTER (WHERE relkind = 'r'), 0),
array_agg(oid) FILTER (WHERE for_truncate IS NULL), every(for_rows IS NOT DISTINCT FROM 'A' AND coalesce(for_truncate, 'A') = 'A')
INTO leaves, estimated_rows, unguarded, is_enabled FROM (
SELECT oid, relkind, reltuples,
(SELECT tgenabled FROM pg_trigger WHERE tgrelid = pg_class.oid AND tgname = row_trigger) AS for_rows,
(SELECT tgenabled FROM pg_trigger WHERE tgrelid = pg_class.oid AND tgname = truncate_trigger) AS for_truncate
FROM pg_class WHERE oid = ANY (members)
) AS member;
IF num_nulls(
source, @@.pyramid_outbox_capture_function(stream_name, ''), @@.pyramid_outbox_capture_function(stream_name, '_value'),
@@.pyramid_outbox_capture_function(stream_name, '_find'), @@.pyramid_outbox_capture_function(stream_name, '_table')
) > 0 THEN
problem := 'the table or a captured column was dropped. Call pyramid_capture with the columns that are left, or pyramid_uncapture';
ELSE
problem := coalesce(@@.pyramid_outbox_capture_obstacle(source, members), CASE
WHEN @@.pyramid_outbox_capture_fields(stream_name, '_key') <> (SELECT conkey FROM pg_constraint WHERE conrelid = source AND contype = 'p')
THEN 'the primary key of ' || source || ' has changed. Call pyramid_capture again'
WHEN NOT is_enabled THEN 'a trigger of ' || source || ' was disabled or dropped. Call pyramid_capture again'
END);
END IF;
IF problem IS NOT NULL THEN
state := 'broken';
RETURN;
END IF;
fields := @@.pyramid_outbox_capture_fields(stream_name, '_value');
types := @@.pyramid_outbox_capture_types(source, fields);
labels := ARRAY(SELECT oid || ':' || enumlabel FROM pg_enum WHERE enumtypid = ANY (types) ORDER BY oid);
triggers := source::oid || ARRAY(SELECT oid FROM pg_trigger WHERE tgrelid = ANY (members) AND tgname = row_trigger ORDER BY tgrelid <> source, oid)
|| (SELECT oid FROM pg_constraint WHERE conrelid = source AND contype = 'p')
|| ARRAY(SELECT xmin::text::oid FROM pg_trigger WHERE tgrelid = ANY (members) AND tgname = row_trigger ORDER BY oid)
|| ARRAY(
SELECT pg_attrdef.oid FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
WHERE adrelid = source AND attgenerated = 's' AND attnum = ANY (fields) ORDER BY 1
);
problem := CASE
WHEN chain.capture_triggers[1] <> triggers[1] THEN 'the table was loaded from a dump, and may have been written before its triggers'
WHEN NOT chain.capture_tables <@ leaves OR chain.capture_triggers[2] = triggers[2] AND NOT chain.capture_triggers <@ triggers
THEN 'a partition was dropped or detached, the primary key was dropped, a trigger was disabled, or a column''s expression has changed'
WHEN NOT chain.capture_labels <@ labels THEN 'a value of an enum was renamed'
WHEN EXISTS (SELECT FROM pg_class WHERE oid = ANY (unguarded) AND relfilenode NOT IN (0, oid)) THEN 'a new partition may have been truncated'
WHEN chain.diverged_at IS NOT NULL THEN 'the database has lost commits, was restored or may have erased persons, or some changes were not captured or not sent'
END;
IF problem IS NOT NULL THEN
state := 'needs repair';
ELSIF chain.backfilled_tables = cardinality(leaves) AND (chain.capture_labels, chain.capture_triggers) = (labels, triggers) AND unguarded IS NULL THEN
state := 'live';
ELSIF (SELECT backfill_share = 0 FROM @@.pyramid_outbox_settings WHERE is_only_row) THEN
state := 'paused';
ELSE
problem := chain.backfill_problem;
state := CASE WHEN problem IS NULL THEN 'backfilling' ELSE 'stuck' END;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_list()
RETURNS TABLE (stream text, source regclass, state text, problem text, backfilled_rows bigint, estimated_rows bigint) STABLE LANGUAGE sql AS $$
SELECT name, source, state, problem, backfilled_rows, estimated_rows FROM (
SELECT stream FROM @@.pyramid_outbox_streams
UNION
SELECT convert_from(substr(tgargs, 1, position(decode('00', 'hex') IN tgargs) - 1), getdatabaseencoding())
FROM pg_trigger WHERE tgname ~ '^pyramid_captured_' AND tgnargs > 0
) AS known (name), @@.pyramid_outbox_capture_state(name) WHERE state IS NOT NULL ORDER BY name
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_rewind(stream_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
UPDATE @@.pyramid_outbox_streams SET backfilled_tables = 0, backfill_key = NULL, backfilled_rows = 0, backfill_problem = NULL
WHERE stream = stream_name AND capture_tables IS NOT NULL;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_has_published(stream_name text) RETURNS boolean STABLE LANGUAGE sql AS $$
SELECT EXISTS (SELECT FROM @@.pyramid_outbox_last_batch(stream_name) WHERE number > 0)
OR EXISTS (SELECT FROM @@.pyramid_outbox_waiting(stream_name, 0::bigint, 1))
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_diverge(stream_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF @@.pyramid_outbox_has_published(stream_name) THEN
INSERT INTO @@.pyramid_outbox_streams (stream, diverged_at) VALUES (stream_name, clock_timestamp())
ON CONFLICT (stream) DO UPDATE SET diverged_at = excluded.diverged_at;
ELSE
PERFORM @@.pyramid_outbox_capture_rewind(stream_name);
UPDATE @@.pyramid_outbox_streams SET capture_tables = NULL, capture_labels = NULL, capture_triggers = NULL
WHERE stream = stream_name AND capture_tables IS NOT NULL;
END IF;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_convert(content text) RETURNS bytea STABLE LANGUAGE plpgsql AS $$
BEGIN
RETURN convert_to(content, 'UTF8');
EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
RETURN decode('ff', 'hex');
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_bytes(content text) RETURNS bytea STABLE LANGUAGE sql AS $$
SELECT CASE WHEN getdatabaseencoding() = 'UTF8' THEN convert_to(content, 'UTF8') ELSE @@.pyramid_outbox_capture_convert(content) END
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_misfit(key bytea, value bytea) RETURNS text STABLE LANGUAGE sql AS $$
SELECT CASE
WHEN key = decode('ff', 'hex') THEN 'the key of a row has a byte that is no character. Correct that key'
WHEN length(key) NOT BETWEEN 1 AND 2048 THEN
concat('the key of a row has ', length(key), ' bytes, but a record needs 1 to 2048. Change the key that starts with ',
quote_literal(left(convert_from(key, 'UTF8'), 50)))
WHEN value = decode('ff', 'hex') THEN
concat('the row with the key ', quote_literal(convert_from(key, 'UTF8')), ' has a byte that is no character. Correct that text')
WHEN length(value) > 999000 THEN
concat('the row with the key ', quote_literal(convert_from(key, 'UTF8')), ' has ', length(value),
' bytes as JSON, but the limit is 999000. Shorten the row, or call pyramid_capture without the large column')
END
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_save_lastval() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
RETURN lastval();
EXCEPTION WHEN object_not_in_prerequisite_state OR insufficient_privilege THEN
RETURN NULL;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_restore_lastval(saved bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
stand_in CONSTANT regclass := to_regclass('@@.pyramid_captured_lastval');
ignored bigint;
BEGIN
ignored := nextval(stand_in);
ignored := setval(stand_in, saved);
RETURN setval(stand_in, 0, false);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_publish(stream_name text, key_text text, content text, operation text)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
key_bytes CONSTANT bytea := @@.pyramid_outbox_capture_bytes(key_text);
value_bytes CONSTANT bytea := @@.pyramid_outbox_capture_bytes(content);
misfit CONSTANT text := @@.pyramid_outbox_capture_misfit(key_bytes, value_bytes);
own_headers CONSTANT jsonb := CASE WHEN content <> '' THEN jsonb_build_object('capture-op', operation) END;
saved bigint;
BEGIN
IF misfit IS NOT NULL AND content = '' THEN
RETURN false;
ELSIF misfit IS NOT NULL THEN
RAISE program_limit_exceeded USING MESSAGE = 'cannot capture the change for the stream ' || stream_name || ', because ' || misfit;
END IF;
INSERT INTO @@.pyramid_outbox (stream, key, value, headers, is_tracked, id, xact_id, xact_start)
SELECT stream_name, key_bytes, value_bytes, own_headers, true, 1, pg_current_xact_id(), now() WHERE @@.pyramid_outbox_will_queue();
IF NOT FOUND THEN
saved := @@.pyramid_outbox_save_lastval();
PERFORM @@.pyramid_outbox_insert_untracked(stream_name, key_bytes, value_bytes, own_headers);
PERFORM @@.pyramid_outbox_restore_lastval(saved) WHERE saved IS NOT NULL;
END IF;
RETURN true;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_can_read(member regclass) RETURNS boolean STABLE LANGUAGE sql AS $$
SELECT has_table_privilege(member::oid, 'SELECT') AND NOT row_security_active(member::oid)
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_truncate(stream_name text, member regclass, trigger_name name) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
has_published CONSTANT boolean := coalesce(current_setting('pyramid.new_mark', true), '') <> '';
BEGIN
IF (
SELECT count(*) = 2 FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock'
AND relation IN ('@@.pyramid_outbox'::regclass, '@@.pyramid_outbox_queue'::regclass)
) OR NOT @@.pyramid_outbox_capture_can_read(member) THEN
PERFORM @@.pyramid_outbox_capture_diverge(stream_name);
ELSIF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
RAISE feature_not_supported USING MESSAGE =
'cannot capture TRUNCATE of ' || member || ', because this transaction may not see all rows. Use READ COMMITTED, or DELETE';
ELSE
EXECUTE 'SELECT count(@@.pyramid_outbox_capture_publish($1, ' || @@.pyramid_outbox_capture_expression(stream_name, '_key')
|| ', ''''::text, NULL::text)) FROM ' || member || ' AS pyramid_row WHERE tableoid = $2 OR tableoid <> ALL ($3)'
USING stream_name, member::oid, ARRAY(SELECT tgrelid FROM pg_trigger WHERE tgname = trigger_name);
IF NOT has_published AND EXISTS (SELECT FROM pg_trigger WHERE tgrelid = '@@.pyramid_outbox'::regclass AND tgname = 'pyramid_outbox_order') THEN
SET CONSTRAINTS @@.pyramid_outbox_order IMMEDIATE;
SET CONSTRAINTS @@.pyramid_outbox_order DEFERRED;
PERFORM set_config('pyramid.new_mark', '', true);
END IF;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_settings() RETURNS text IMMUTABLE LANGUAGE sql AS $$
SELECT ' SET search_path = pg_catalog, pg_temp SET row_security = off SET enable_seqscan = off SET jit = off SET TimeZone = ''UTC'''
|| ' SET DateStyle = ''ISO, MDY'' SET IntervalStyle = ''iso_8601'' SET extra_float_digits = 1 SET bytea_output = ''hex'' SET lc_monetary = ''C'''
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_generate(capture_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
EXECUTE replace(
'CREATE OR REPLACE FUNCTION @@.@capture@() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql'
|| @@.pyramid_outbox_capture_settings() || $template$ AS $body$
DECLARE
old_key text;
new_key text;
content text;
is_current boolean;
ignored boolean;
BEGIN
IF current_setting('session_replication_role') = 'replica' AND current_query() IS NULL THEN
IF EXISTS (SELECT FROM pg_stat_subscription WHERE pid = pg_backend_pid()) THEN
RETURN NULL;
END IF;
END IF;
IF to_regproc('@@.@capture@_value') IS NULL THEN
IF to_regprocedure('@@.@capture@()') IS NOT NULL THEN
RETURN NULL;
END IF;
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path';
ELSIF TG_RELID <> @@.@capture@_table() AND pg_partition_root(TG_RELID) IS DISTINCT FROM @@.@capture@_table() THEN
IF TG_OP = 'TRUNCATE' OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = TG_RELID AND tgname = TG_NAME AND tgparentid <> 0) THEN
RETURN NULL;
END IF;
RAISE insufficient_privilege USING MESSAGE =
'@capture@ is only for its captured table. If the schema @@ was renamed, apply `pyramid sql postgresql` again';
ELSIF TG_OP = 'TRUNCATE' THEN
PERFORM @@.pyramid_outbox_capture_truncate(TG_ARGV[0], TG_RELID::regclass, TG_NAME);
RETURN NULL;
END IF;
IF TG_OP <> 'INSERT' THEN
old_key := @@.@capture@_key(OLD);
END IF;
IF TG_OP <> 'DELETE' THEN
new_key := @@.@capture@_key(NEW);
content := @@.@capture@_value(NEW);
END IF;
IF old_key = new_key THEN
IF content = @@.@capture@_value(OLD) THEN
RETURN NULL;
END IF;
ELSIF old_key IS NOT NULL THEN
IF NOT @@.pyramid_outbox_capture_can_read(@@.@capture@_table()) THEN
ignored := @@.pyramid_outbox_capture_publish(TG_ARGV[0], old_key, ''::text, NULL::text);
ELSIF NOT EXISTS (SELECT FROM @@.@capture@_find(OLD, old_key)) THEN
ignored := @@.pyramid_outbox_capture_publish(TG_ARGV[0], old_key, ''::text, NULL::text);
END IF;
END IF;
IF new_key IS NOT NULL THEN
IF NEW.xmax <> 0 THEN
IF current_setting('transaction_isolation') = 'serializable' AND @@.pyramid_outbox_capture_can_read(TG_RELID::regclass) THEN
EXECUTE 'SELECT true FROM ONLY ' || TG_RELID::regclass || ' WHERE ctid = $1' INTO is_current USING NEW.ctid;
END IF;
IF is_current IS NULL AND @@.pyramid_outbox_capture_can_read(@@.@capture@_table()) THEN
SELECT current INTO content FROM @@.@capture@_find(NEW, new_key) AS current;
END IF;
END IF;
IF content IS NOT NULL THEN
ignored := @@.pyramid_outbox_capture_publish(TG_ARGV[0], new_key, content, lower(TG_OP COLLATE "C"));
END IF;
END IF;
RETURN NULL;
END $body$ $template$, '@capture@', capture_name);
END $$;
PERFORM @@.pyramid_outbox_capture_generate(proname::text) FROM pg_proc
WHERE pronamespace = '@@'::regnamespace AND proname ~ '^pyramid_captured_[0-9a-f]{16}$' AND proowner = old_owner;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_guard(stream_name text, members regclass[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
capture_name CONSTANT text := @@.pyramid_outbox_capture_name(stream_name);
member regclass;
BEGIN
FOREACH member IN ARRAY coalesce(members, '{}') LOOP
EXECUTE concat(
'CREATE OR REPLACE TRIGGER ', capture_name, '_truncate BEFORE TRUNCATE ON ', member, ' EXECUTE FUNCTION @@.', capture_name,
'(', quote_literal(stream_name), '); ALTER TABLE ONLY ', member, ' ENABLE ALWAYS TRIGGER ', capture_name, '_truncate'
);
END LOOP;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_drop(stream_name text) RETURNS void SET client_min_messages = warning LANGUAGE plpgsql AS $$
DECLARE
function regprocedure;
BEGIN
FOR function IN
SELECT oid FROM pg_proc WHERE pronamespace = '@@'::regnamespace AND starts_with(proname::text, @@.pyramid_outbox_capture_name(stream_name))
LOOP
EXECUTE 'DROP FUNCTION ' || function || ' CASCADE';
END LOOP;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_refusal(source regclass, columns text[]) RETURNS text STABLE LANGUAGE plpgsql AS $$
BEGIN
IF source IS NULL OR columns IS NULL THEN
RETURN 'name the table, and list its columns, as in columns => ''{customer_id,amount}''';
END IF;
RETURN coalesce(@@.pyramid_outbox_capture_obstacle(source, @@.pyramid_outbox_capture_members(source)), (
SELECT source || ' has no column ' || quote_nullable(listed) || '. Spell each name exactly' FROM unnest(columns) AS listed
WHERE NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = source AND attname = listed AND attnum > 0 AND NOT attisdropped) LIMIT 1
), (
SELECT CASE
WHEN attgenerated = 'v' THEN 'the column ' || attname || ' is virtual. List the columns that it is computed from'
WHEN typtype = 'c' THEN 'the column ' || attname || ' has a composite type. Leave it out, or store it as jsonb'
ELSE 'the key column ' || attname || ' is an array or JSON. Give the table another primary key' END
FROM pg_attribute LEFT JOIN @@.pyramid_outbox_capture_key(source) ON number = attnum, pg_type
WHERE attrelid = source AND (attname = ANY (columns) OR number IS NOT NULL)
AND pg_type.oid = ANY (@@.pyramid_outbox_capture_types(source, ARRAY[attnum]))
AND (attgenerated = 'v' OR typtype = 'c' OR number IS NOT NULL AND (
typcategory = 'A' OR EXISTS (SELECT FROM pg_cast WHERE castsource = pg_type.oid AND casttarget = 'json'::regtype)
))
LIMIT 1
));
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_create(source regclass, stream_name text, names text[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
capture_name CONSTANT text := @@.pyramid_outbox_capture_name(stream_name);
create_function CONSTANT text := 'CREATE FUNCTION @@.' || capture_name;
owner CONSTANT regrole := @@.pyramid_outbox_owner();
key text;
has_same_key text;
value text;
function regprocedure;
BEGIN
SELECT CASE WHEN count(*) = 1 THEN 'to_json((pyramid_row).' || min(column_name) || ') #>> ''{}'''
ELSE '''['' || ' || string_agg('to_json((pyramid_row).' || column_name || ')::text', ' || '','' || ' ORDER BY place) || ' || '']''' END,
string_agg('pyramid_row.' || column_name || operator || '=) ($1).' || column_name, ' AND ')
INTO key, has_same_key FROM @@.pyramid_outbox_capture_key(source);
SELECT 'array_to_string(ARRAY[' || string_agg(
quote_literal(CASE place WHEN 1 THEN '{' ELSE ',' END || to_json(name)::text || ':') || ', to_json((pyramid_row).' || quote_ident(name) || ')::text',
', ' ORDER BY place
) || ', ''}''], '''', ''null'')' INTO value FROM unnest(names) WITH ORDINALITY AS listed (name, place);
EXECUTE concat(create_function, '_table() RETURNS regclass IMMUTABLE RETURN ', quote_literal(source::text), '::regclass');
EXECUTE concat(create_function, '_key(pyramid_row ', source, ') RETURNS text STABLE RETURN ', key);
EXECUTE concat(create_function, '_value(pyramid_row ', source, ') RETURNS text STABLE RETURN ', value);
EXECUTE concat(
create_function, '_find(changed_row ', source, ', key_text text) RETURNS SETOF text STABLE BEGIN ATOMIC SELECT ', value, ' FROM ', source,
' AS pyramid_row WHERE ', has_same_key, ' AND (', key, ') = $2 AND age(pyramid_row.xmin) <= 0; END'
);
PERFORM @@.pyramid_outbox_capture_generate(capture_name);
FOR function IN SELECT oid FROM pg_proc WHERE pronamespace = '@@'::regnamespace AND starts_with(proname::text, capture_name) AND proowner <> owner LOOP
EXECUTE 'ALTER FUNCTION ' || function || ' OWNER TO ' || owner;
END LOOP;
IF to_regclass('@@.pyramid_captured_lastval') IS NULL THEN
EXECUTE concat(
'CREATE ', CASE WHEN current_setting('server_version_num')::integer >= 150000 THEN 'UNLOGGED' END,
' SEQUENCE @@.pyramid_captured_lastval MINVALUE -9223372036854775808 START 0 CYCLE;',
'ALTER SEQUENCE @@.pyramid_captured_lastval OWNER TO ', owner, '; GRANT SELECT ON @@.pyramid_captured_lastval TO PUBLIC'
);
END IF;
EXECUTE concat(
'CREATE TRIGGER ', capture_name, ' AFTER INSERT OR UPDATE OR DELETE ON ', source, ' FOR EACH ROW EXECUTE FUNCTION @@.', capture_name,
'(', quote_literal(stream_name), ', ', quote_literal(@@.pyramid_outbox_capture_hash(names::text)), '); ALTER TABLE ', source, ' ENABLE ALWAYS TRIGGER ', capture_name
);
PERFORM @@.pyramid_outbox_capture_guard(stream_name, @@.pyramid_outbox_capture_members(source));
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_check_owner(function_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF NOT pg_has_role(@@.pyramid_outbox_owner(), 'USAGE') THEN
RAISE insufficient_privilege USING MESSAGE =
function_name || ': call this function as ' || @@.pyramid_outbox_owner() || ', which owns Pyramid''s tables';
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_define(source regclass, stream_name text, columns text[]) RETURNS void
SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
DECLARE
is_locked boolean;
refusal text;
names text[];
numbers smallint[];
old record;
BEGIN
IF current_setting('server_version_num')::integer < 140000 THEN
RAISE feature_not_supported USING MESSAGE = 'pyramid_capture needs PostgreSQL 14 or later. Upgrade, or use pyramid_publish';
END IF;
PERFORM @@.pyramid_outbox_capture_check_owner('pyramid_capture'::text), @@.pyramid_outbox_check_record(stream_name, '', '', NULL);
FOREACH is_locked IN ARRAY ARRAY[false, true] LOOP
old := @@.pyramid_outbox_capture_state(stream_name);
refusal := coalesce(@@.pyramid_outbox_capture_refusal(source, columns), CASE
WHEN old.source <> source THEN
'the stream ' || stream_name || ' already has the rows of ' || old.source || '. Choose another stream, or first call pyramid_uncapture'
WHEN old.state IS NULL AND @@.pyramid_outbox_has_published(stream_name) AND NOT EXISTS (
SELECT FROM @@.pyramid_outbox_streams WHERE stream = stream_name AND (diverged_at IS NOT NULL OR capture_tables IS NOT NULL)
) THEN 'the stream ' || stream_name || ' has records from pyramid_publish, which consumers would take for rows. Choose a new stream'
END);
IF refusal IS NOT NULL THEN
RAISE invalid_parameter_value USING MESSAGE = 'pyramid_capture: ' || refusal;
END IF;
SELECT array_agg(attname::text ORDER BY attnum), array_agg(attnum ORDER BY attnum) INTO names, numbers FROM pg_attribute
WHERE attrelid = source AND (attname = ANY (columns) OR attnum IN (SELECT number FROM @@.pyramid_outbox_capture_key(source)));
IF old.state <> 'broken' AND @@.pyramid_outbox_capture_fields(stream_name, '_value') = numbers AND EXISTS (
SELECT FROM pg_trigger WHERE tgrelid = source AND tgname = @@.pyramid_outbox_capture_name(stream_name)
AND strpos(encode(tgargs, 'escape'), @@.pyramid_outbox_capture_hash(names::text)) > 0
) THEN
PERFORM @@.pyramid_outbox_capture_diverge(stream_name) WHERE old.state = 'needs repair' AND old.unguarded IS NOT NULL;
PERFORM @@.pyramid_outbox_capture_guard(stream_name, old.unguarded);
RETURN;
END IF;
EXECUTE 'LOCK TABLE ' || source || CASE WHEN old.state IS NULL THEN ' IN SHARE ROW EXCLUSIVE MODE' ELSE '' END;
END LOOP;
PERFORM @@.pyramid_outbox_capture_diverge(stream_name) WHERE old.state IN ('broken', 'needs repair')
OR EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE stream = stream_name AND erasures IS NOT NULL);
PERFORM @@.pyramid_outbox_capture_drop(stream_name);
PERFORM @@.pyramid_outbox_capture_create(source, stream_name, names);
PERFORM @@.pyramid_outbox_capture_rewind(stream_name);
UPDATE @@.pyramid_outbox_streams SET capture_labels = NULL WHERE stream = stream_name AND capture_labels IS NOT NULL;
EXCEPTION WHEN lock_not_available THEN
RAISE lock_not_available USING MESSAGE =
'pyramid_capture: another transaction is using ' || source || '. Nothing has changed. Call the function again when that has ended';
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_end(stream_name text) RETURNS void
SET search_path = pg_catalog, pg_temp SET lock_timeout = '1s' LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_capture_check_owner('pyramid_uncapture'::text);
IF @@.pyramid_outbox_is_captured(stream_name) IS NOT TRUE THEN
RAISE WARNING USING MESSAGE = 'pyramid_uncapture: the stream ' || quote_nullable(stream_name) || ' has no capture';
RETURN;
END IF;
PERFORM @@.pyramid_outbox_capture_drop(stream_name);
PERFORM @@.pyramid_outbox_capture_diverge(stream_name);
PERFORM @@.pyramid_outbox_capture_rewind(stream_name);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_repeat(stream_name text) RETURNS void
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
IF @@.pyramid_outbox_is_captured(stream_name) IS NOT TRUE THEN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_backfill: the stream ' || quote_nullable(stream_name) || ' has no capture. pyramid_captures() lists them';
END IF;
PERFORM @@.pyramid_outbox_capture_rewind(stream_name);
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_check_sender() RETURNS void STABLE LANGUAGE plpgsql AS $$
DECLARE
caller CONSTANT name := coalesce(nullif(current_setting('role'), 'none'), session_user);
BEGIN
IF NOT (has_table_privilege(caller, '@@.pyramid_outbox', 'SELECT') AND has_table_privilege(caller, '@@.pyramid_outbox_streams', 'UPDATE')) THEN
RAISE insufficient_privilege USING MESSAGE = 'permission denied to read captured tables; '
'as the owner of Pyramid''s tables, run SELECT @@.pyramid_grant(' || quote_literal(caller) || ', ''send'')';
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_query(stream_name text, member regclass, is_lookup boolean) RETURNS text
STABLE LANGUAGE plpgsql AS $$
DECLARE
source CONSTANT regclass := @@.pyramid_outbox_capture_source(stream_name);
key_text CONSTANT text := @@.pyramid_outbox_capture_expression(stream_name, '_key');
to_bytes CONSTANT text := CASE getdatabaseencoding() WHEN 'UTF8' THEN 'convert_to(@text@, ''UTF8'')' ELSE '@@.pyramid_outbox_capture_convert(@text@)' END;
selection CONSTANT text := concat(
'(SELECT ', replace(to_bytes, '@text@', key_text), ', ', replace(to_bytes, '@text@', @@.pyramid_outbox_capture_expression(stream_name, '_value')),
' FROM ', member, ' AS pyramid_row WHERE '
);
part record;
parsed text;
is_equal text := '';
ranges text[] := '{}';
ending text;
BEGIN
FOR part IN SELECT *, count(*) OVER () AS part_count FROM @@.pyramid_outbox_capture_key(source) ORDER BY place LOOP
parsed := CASE part.part_count WHEN 1 THEN '$1' ELSE '($1::json ->> ' || part.place - 1 || ')' END || '::' || part.column_type;
ranges := concat(is_equal, 'pyramid_row.', part.column_name, part.operator, '>) ', parsed) || ranges;
is_equal := concat(is_equal, 'pyramid_row.', part.column_name, part.operator, '=) ', parsed, ' AND ');
ending := concat(coalesce(ending || ', ', ' ORDER BY '), 'pyramid_row.', part.column_name);
END LOOP;
IF is_lookup THEN
RETURN concat(selection, is_equal, '(', key_text, ') = $1)');
END IF;
ending := ending || ' LIMIT 1000)';
RETURN concat(selection, '$1 IS NULL', ending, ' UNION ALL ', selection, array_to_string(ranges, ending || ' UNION ALL ' || selection), ending, ' LIMIT 1000');
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_look_up(query text, key bytea) RETURNS bytea STABLE LANGUAGE plpgsql AS $$
DECLARE
content bytea;
BEGIN
EXECUTE query INTO key, content USING convert_from(key, 'UTF8');
RETURN coalesce(content, '');
EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
RETURN '';
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_read(
stream_name text, member regclass, after_key bytea, wanted bytea[],
OUT waiting uuid[], OUT keys bytea[], OUT contents bytea[], OUT bytes bigint, OUT is_last boolean, OUT misfit text
) STABLE LANGUAGE plpgsql AS $$
DECLARE
rows_max CONSTANT integer := 1000;
bytes_max CONSTANT integer := 524288;
bound CONSTANT bigint := coalesce((SELECT id_bound FROM @@.pyramid_outbox_last_batch(stream_name)), 0);
query CONSTANT text := @@.pyramid_outbox_capture_query(stream_name, member, wanted IS NOT NULL);
key bytea;
content bytea;
BEGIN
waiting := ARRAY(SELECT mark FROM @@.pyramid_outbox_waiting(stream_name, bound, rows_max) ORDER BY id, mark LIMIT rows_max);
keys := '{}';
contents := '{}';
bytes := 0;
is_last := true;
FOR key, content IN EXECUTE CASE WHEN wanted IS NULL THEN query
ELSE 'SELECT key, @@.pyramid_outbox_capture_look_up($2, key) FROM unnest($3) AS key' END
USING convert_from(after_key, 'UTF8'), query, wanted[1 : rows_max]
LOOP
misfit := @@.pyramid_outbox_capture_misfit(key, content);
IF misfit IS NOT NULL OR bytes > 0 AND bytes + length(key) + length(content) > bytes_max THEN
is_last := false;
EXIT;
END IF;
bytes := bytes + length(key) + length(content);
keys := array_append(keys, key);
contents := array_append(contents, content);
END LOOP;
is_last := is_last AND cardinality(keys) < rows_max;
IF cardinality(keys) > 0 THEN
misfit := NULL;
END IF;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_add_batch(stream_name text, new_marks uuid[], is_of_backfill boolean, server_since bigint)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
INSERT INTO @@.pyramid_outbox_batches
(stream, number, name, record_count, marks, is_backfill, number_bound, id_bound, last_id, settling_id, settling_xid)
SELECT stream, number + 1, @@.pyramid_outbox_next_name(number, name, server_since), cardinality(new_marks), new_marks, is_of_backfill,
number_bound, id_bound, greatest(last_id, @@.pyramid_outbox_drawn_id()), settling_id, settling_xid
FROM @@.pyramid_outbox_last_batch(stream_name) WHERE cardinality(new_marks) > 0;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_may_backfill(
stream_name text, caller_id uuid, new_target text, target_epoch numeric, cursor_value text, unsent_max integer
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
unarchived_batches_max CONSTANT integer := 1000;
last_number bigint := (SELECT number FROM @@.pyramid_outbox_last_batch(stream_name));
archived bigint;
BEGIN
IF last_number IS NULL AND cursor_value = '' THEN
PERFORM @@.pyramid_outbox_start_chain(stream_name, caller_id);
last_number := 0;
END IF;
IF (last_number - @@.pyramid_outbox_number(stream_name, cursor_value) <= unsent_max) IS NOT TRUE
OR (SELECT is_new_copy FROM @@.pyramid_outbox_settings WHERE is_only_row) OR @@.pyramid_outbox_is_stopped(stream_name)
OR EXISTS (SELECT FROM @@.pyramid_outbox_streams WHERE stream = stream_name AND erasures -> 'check' IS NOT NULL)
THEN
RETURN false;
END IF;
archived := @@.pyramid_outbox_last_archived(stream_name);
IF last_number - archived > unarchived_batches_max AND EXISTS (
SELECT FROM @@.pyramid_outbox_batches WHERE stream = stream_name AND number = archived + 1 AND sent_at < now() - interval '1 minute'
) THEN
RETURN false;
END IF;
RETURN (@@.pyramid_outbox_next_batch(stream_name, caller_id, new_target, target_epoch, cursor_value)).outcome IN ('nothing', 'batch');
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_backfill(
stream_name text, caller_id uuid, new_target text, target_epoch numeric, cursor_value text, wanted bytea[],
OUT last_number bigint, OUT row_count integer, OUT bytes bigint, OUT share real
) SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
is_backfill CONSTANT boolean := wanted IS NULL;
unsent_max CONSTANT integer := CASE WHEN is_backfill THEN 0 ELSE 20 END;
settings @@.pyramid_outbox_settings;
chain @@.pyramid_outbox_streams;
capture record;
member regclass;
page record;
first_mark text;
marks uuid[];
BEGIN
PERFORM @@.pyramid_outbox_check_sender();
settings := @@.pyramid_outbox_check();
PERFORM @@.pyramid_outbox_drawn_id();
row_count := 0;
bytes := 0;
share := coalesce(settings.backfill_share, 0);
IF (settings.database_id = caller_id) IS NOT TRUE THEN
RETURN;
END IF;
member := @@.pyramid_outbox_capture_source(stream_name);
IF member IS NOT NULL THEN
EXECUTE 'LOCK TABLE ONLY ' || member || ' IN ACCESS SHARE MODE';
END IF;
chain := @@.pyramid_outbox_lock(stream_name);
SELECT * INTO capture FROM @@.pyramid_outbox_capture_state(stream_name);
PERFORM @@.pyramid_outbox_capture_diverge(stream_name) WHERE capture.state IN ('broken', 'needs repair') AND chain.diverged_at IS NULL;
IF (capture.state <> 'broken') IS NOT TRUE THEN
RETURN;
END IF;
IF capture.unguarded IS NOT NULL THEN
BEGIN
EXECUTE 'LOCK TABLE ONLY ' || array_to_string(capture.unguarded, ', ONLY ') || ' IN SHARE ROW EXCLUSIVE MODE'
|| CASE WHEN random() < 0.9 THEN ' NOWAIT' ELSE '' END;
PERFORM @@.pyramid_outbox_capture_guard(stream_name, capture.unguarded);
EXCEPTION WHEN lock_not_available THEN
NULL;
END;
END IF;
IF is_backfill THEN
IF capture.state = 'needs repair' THEN
RETURN;
ELSIF chain.capture_tables IS NULL AND split_part(chain.erasures ->> 'checked', ':', 1) <> '0' THEN
UPDATE @@.pyramid_outbox_streams SET diverged_at = clock_timestamp() WHERE stream = stream_name;
RETURN;
END IF;
IF (chain.capture_tables @> capture.leaves AND (chain.capture_labels, chain.capture_triggers) = (capture.labels, capture.triggers)) IS NOT TRUE THEN
UPDATE @@.pyramid_outbox_streams SET capture_labels = capture.labels, capture_triggers = capture.triggers,
capture_tables = capture_tables || ARRAY(SELECT unnest(capture.leaves) EXCEPT SELECT unnest(capture_tables) ORDER BY 1)
WHERE stream = stream_name RETURNING * INTO chain;
END IF;
member := chain.capture_tables[chain.backfilled_tables + 1];
IF member IS NULL OR share = 0 THEN
RETURN;
END IF;
END IF;
EXECUTE 'LOCK TABLE ' || member || ' IN ACCESS SHARE MODE';
IF NOT @@.pyramid_outbox_may_backfill(stream_name, caller_id, new_target, target_epoch, cursor_value, unsent_max) THEN
RETURN;
END IF;
SELECT * INTO page FROM @@.pyramid_outbox_capture_read(stream_name, member, chain.backfill_key, wanted);
IF page.misfit IS NOT NULL THEN
IF NOT is_backfill THEN
RAISE program_limit_exceeded USING MESSAGE = page.misfit;
END IF;
UPDATE @@.pyramid_outbox_streams SET backfill_problem = page.misfit WHERE stream = stream_name AND backfill_problem IS DISTINCT FROM page.misfit;
RETURN;
ELSIF (
SELECT count(*) < cardinality(page.waiting) OR count(*) = 1000 OR count(*) > 1 AND sum(r.bytes) > 524288
FROM @@.pyramid_outbox_rows(stream_name, page.waiting) AS r
) THEN
RETURN;
END IF;
PERFORM @@.pyramid_outbox_add_batch(stream_name, @@.pyramid_outbox_take(stream_name, page.waiting), false, chain.server_since);
row_count := cardinality(page.keys);
bytes := page.bytes;
first_mark := lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7' || substr(gen_random_uuid()::text, 16, 18);
marks := ARRAY(SELECT (first_mark || right(to_hex(4096 + place), 3))::uuid FROM generate_series(1, row_count) AS place);
INSERT INTO @@.pyramid_outbox (stream, key, value, mark, created_at, is_tracked, id)
SELECT stream_name, unnest(page.keys), unnest(page.contents), unnest(marks), now(), true, 0;
PERFORM @@.pyramid_outbox_add_batch(stream_name, marks, ''::bytea <> ALL (page.contents), chain.server_since);
SELECT number INTO last_number FROM @@.pyramid_outbox_last_batch(stream_name);
UPDATE @@.pyramid_outbox_streams SET database_id = caller_id, target = new_target WHERE stream = stream_name AND target IS NULL AND last_number > 0;
UPDATE @@.pyramid_outbox_streams
SET backfilled_rows = backfilled_rows + row_count, backfilled_tables = backfilled_tables + page.is_last::integer,
backfill_key = CASE WHEN NOT page.is_last THEN page.keys[row_count] END, backfill_problem = NULL
WHERE stream = stream_name AND is_backfill;
EXCEPTION WHEN lock_not_available THEN
last_number := NULL;
row_count := 0;
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_purge_backfill(stream_name text, noted bigint, archived bigint, OUT purged bigint, OUT row_count bigint)
LANGUAGE plpgsql AS $$
DECLARE
batches_max CONSTANT integer := 2;
batch record;
BEGIN
purged := archived;
row_count := 0;
PERFORM set_config('pyramid.is_expiring', 'on', true);
FOR batch IN
SELECT number, marks, row_number() OVER (ORDER BY number) AS place FROM @@.pyramid_outbox_batches
WHERE stream = stream_name AND number > noted AND number <= least(archived, noted + 1000) AND is_backfill ORDER BY number LIMIT batches_max + 1
LOOP
IF batch.place > batches_max THEN
purged := batch.number - 1;
ELSE
DELETE FROM @@.pyramid_outbox WHERE mark = ANY (batch.marks) AND stream IS NOT DISTINCT FROM stream_name AND is_tracked;
UPDATE @@.pyramid_outbox_batches SET marks = '{}' WHERE stream = stream_name AND number = batch.number;
row_count := row_count + cardinality(batch.marks);
END IF;
END LOOP;
PERFORM set_config('pyramid.is_expiring', '', true);
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_version(stream_name text, OUT state text, OUT problem text, OUT estimated_rows bigint, OUT version text)
STABLE SET search_path = pg_catalog, pg_temp LANGUAGE sql AS $$
SELECT state, problem, estimated_rows, @@.pyramid_outbox_capture_hash(concat_ws(' ', triggers, labels, (
SELECT date_part('epoch', diverged_at) FROM @@.pyramid_outbox_streams WHERE stream = stream_name
))) FROM @@.pyramid_outbox_capture_state(stream_name)
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_page(stream_name text, after_key bytea) RETURNS TABLE (key text, value_hash text)
SECURITY DEFINER LANGUAGE plpgsql AS $$
DECLARE
source regclass;
page record;
BEGIN
PERFORM @@.pyramid_outbox_check_sender();
source := @@.pyramid_outbox_capture_source(stream_name);
EXECUTE 'LOCK TABLE ' || source || ' IN ACCESS SHARE MODE';
SELECT * INTO page FROM @@.pyramid_outbox_capture_read(stream_name, source, after_key, NULL::bytea[]);
IF page.misfit IS NOT NULL THEN
RAISE program_limit_exceeded USING MESSAGE = page.misfit;
END IF;
RETURN QUERY SELECT encode(listed.key, 'hex'), encode(sha256(content), 'hex') FROM unnest(page.keys, page.contents) AS listed (key, content);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_capture_settle(stream_name text, compared_version text, OUT is_settled boolean)
SET search_path = pg_catalog, pg_temp LANGUAGE plpgsql AS $$
BEGIN
PERFORM @@.pyramid_outbox_check(), @@.pyramid_outbox_lock(stream_name);
UPDATE @@.pyramid_outbox_streams
SET diverged_at = NULL, capture_tables = capture.leaves, capture_labels = capture.labels, capture_triggers = capture.triggers,
backfilled_tables = cardinality(capture.leaves), backfill_key = NULL, backfill_problem = NULL
FROM @@.pyramid_outbox_capture_state(stream_name) AS capture
WHERE stream = stream_name AND capture.state <> 'broken' AND (@@.pyramid_outbox_capture_version(stream_name)).version = compared_version;
is_settled := FOUND;
DELETE FROM @@.pyramid_outbox_lost WHERE stream = stream_name AND is_settled;
END $$;
EXECUTE 'ALTER FUNCTION @@.pyramid_outbox_capture_page(text, bytea) SET max_parallel_workers_per_gather = 0 SET enable_bitmapscan = off'
|| @@.pyramid_outbox_capture_settings();
EXECUTE 'ALTER FUNCTION @@.pyramid_outbox_backfill(text, uuid, text, numeric, text, bytea[]) SET max_parallel_workers_per_gather = 0'
|| ' SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET lock_timeout = 50' || @@.pyramid_outbox_capture_settings();

CREATE OR REPLACE FUNCTION @@.pyramid_schema_grant(role text, purposes text[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
grantee CONSTANT regrole := (SELECT oid FROM pg_roles WHERE rolname = role);
owner CONSTANT regrole := (SELECT relowner FROM pg_class WHERE oid = '@@.pyramid_outbox'::regclass);
privileges text;
BEGIN
IF grantee IS NULL THEN
RAISE undefined_object USING MESSAGE = concat('pyramid_grant: the role ', quote_nullable(role), ' does not exist');
ELSIF (cardinality(purposes) > 0 AND purposes <@ '{publish,send,handle}') IS NOT TRUE THEN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_grant: each argument after the role must be ''publish'', ''send'' or ''handle''';
ELSIF NOT pg_has_role(owner, 'USAGE') THEN
RAISE insufficient_privilege USING MESSAGE = 'pyramid_grant: call this function as ' || owner || ', which owns Pyramid''s tables';
END IF;
FOR privileges IN
SELECT needed FROM (VALUES
('publish', 'INSERT ON @@.pyramid_outbox'),
('handle', 'SELECT, INSERT, UPDATE ON @@.pyramid_positions'),
('send', 'SELECT, UPDATE, DELETE ON @@.pyramid_outbox, @@.pyramid_outbox_queue'),
('send', 'SELECT, INSERT, UPDATE, DELETE ON @@.pyramid_outbox_batches, @@.pyramid_outbox_streams, '
'@@.pyramid_outbox_lost, @@.pyramid_outbox_settings'),
('send', 'SELECT ON @@.pyramid_outbox_unarchived, @@.pyramid_outbox_id_seq')
) AS listed (purpose, needed) WHERE purpose = ANY (purposes)
UNION ALL
SELECT 'EXECUTE ON ROUTINE ' || oid::regprocedure FROM pg_proc
WHERE pronamespace = '@@'::regnamespace AND proname ~ '@names@' AND NOT has_function_privilege(grantee, oid, 'EXECUTE')
UNION ALL
SELECT 'USAGE ON SCHEMA @@' WHERE NOT has_schema_privilege(grantee, '@@'::regnamespace, 'USAGE')
LOOP
EXECUTE 'GRANT ' || privileges || ' TO ' || grantee;
END LOOP;
IF NOT has_schema_privilege(grantee, '@@'::regnamespace, 'USAGE') THEN
RAISE insufficient_privilege USING MESSAGE =
'pyramid_grant: the owner of the schema must first run GRANT USAGE ON SCHEMA @@ TO ' || grantee;
END IF;
END $$;

CREATE OR REPLACE FUNCTION @@.pyramid_revision() RETURNS integer STABLE LANGUAGE sql AS 'SELECT 2';
CREATE OR REPLACE FUNCTION @@.pyramid_begin(ticket text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
RETURN @@.pyramid_push_begin(ticket);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_finish() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
RETURN @@.pyramid_push_finish(NULL::bigint);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_finish(before_offset bigint) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
RETURN @@.pyramid_push_finish(before_offset);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_test_ticket() RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
next CONSTANT text := '1:0:9007199254740000';
push CONSTANT jsonb := jsonb_build_object(
'prefix', 'test ' || gen_random_uuid(), 'cursor', '', 'next', next, 'positions', jsonb_build_object(next, ARRAY['']),
'timeout_ms', 3600000, 'is_test', true
);
BEGIN
RETURN '1.' || replace(encode(convert_to(push::text, 'UTF8'), 'base64'), chr(10), '');
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_replay(name text, VARIADIC tables regclass[] DEFAULT '{}') RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
EXECUTE @@.pyramid_edit_replay(name, tables);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_rename(old_name text, new_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
PERFORM @@.pyramid_edit_rename(old_name, new_name);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_start(name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
PERFORM @@.pyramid_edit_start(name);
END $$;
DECLARE
overload record;
key_type text;
BEGIN
FOR overload IN SELECT * FROM (VALUES
('bytea', $$value$$),
('json', $$pg_catalog.convert_to(value::pg_catalog.text, 'UTF8')$$),
('jsonb', $$pg_catalog.convert_to(value::pg_catalog.text, 'UTF8')$$),
('text', $$pg_catalog.convert_to(CASE WHEN pg_catalog.starts_with(value COLLATE pg_catalog."C", pg_catalog.chr(92))
THEN @@.pyramid_outbox_refuse_hex('value'::pg_catalog.text, value) ELSE value END, 'UTF8')$$)
) AS overloads (type, bytes) LOOP
EXECUTE replace(replace($template$
CREATE OR REPLACE FUNCTION @@.pyramid_publish(
stream text, key anycompatible DEFAULT NULL::text, value @type@ DEFAULT NULL, headers jsonb DEFAULT NULL
) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
RETURN @@.pyramid_outbox_insert(
stream,
CASE WHEN pg_catalog.pg_typeof(key) OPERATOR(pg_catalog.=) ANY ('{text,int8,int4,uuid,varchar,int2,bytea}'::pg_catalog.regtype[])
THEN key::pg_catalog.text ELSE @@.pyramid_outbox_spell(key) END,
pg_catalog.pg_typeof(key), @bytes@, headers
);
END $$
$template$, '@type@', overload.type), '@bytes@', overload.bytes);
END LOOP;
FOREACH key_type IN ARRAY '{text,json,jsonb,bytea,uuid,boolean,float8,timestamptz}'::text[] LOOP
EXECUTE replace($template$
CREATE OR REPLACE FUNCTION @@.pyramid_publish(stream text, key @type@) RETURNS uuid LANGUAGE plpgsql AS $$
BEGIN
RAISE invalid_parameter_value USING MESSAGE =
'pyramid_publish: the value is missing. The second argument is the key, so write value => before the value';
END $$
$template$, '@type@', key_type);
END LOOP;
END;
CREATE OR REPLACE FUNCTION @@.pyramid_capture(source regclass, stream text, columns text[] DEFAULT NULL) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
PERFORM @@.pyramid_outbox_capture_define(source, stream, columns);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_uncapture(stream text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
PERFORM @@.pyramid_outbox_capture_end(stream);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_backfill(stream text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
PERFORM @@.pyramid_outbox_capture_repeat(stream);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_captures()
RETURNS TABLE (stream text, source regclass, state text, problem text, backfilled_rows bigint, estimated_rows bigint)
STABLE LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
SELECT * FROM @@.pyramid_outbox_capture_list()
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_grant(role text, VARIADIC purposes text[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
PERFORM @@.pyramid_schema_grant(role, purposes);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_allow(stream_name text, new_target text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
PERFORM @@.pyramid_outbox_set_target(stream_name, new_target);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_detach() RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
RETURN @@.pyramid_outbox_start_afresh();
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_rename(old_name text, new_name text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
PERFORM @@.pyramid_outbox_reassign(old_name, new_name);
END $$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_withheld()
RETURNS TABLE (stream text, mark uuid, reason text, key bytea, value bytea, headers jsonb) STABLE LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
SELECT stream, mark, @@.pyramid_outbox_reason(id), key, value, headers FROM @@.pyramid_outbox
WHERE NOT is_tracked AND id >= 1::bigint << 62 ORDER BY stream, id
$$;
CREATE OR REPLACE FUNCTION @@.pyramid_outbox_drop_withheld(reason text) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
IF pg_catalog.to_regprocedure('@@.pyramid_schema_twins()') IS NULL THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s schema @@ was renamed. Apply `pyramid sql postgresql` again, with the new name first on the search_path. '
OPERATOR(pg_catalog.||) 'If a dump is being loaded instead, retry when that has ended';
ELSIF @@.pyramid_schema_twins() IS NOT NULL THEN
PERFORM @@.pyramid_schema_refuse_twin(pg_catalog.current_schemas(false));
END IF;
RETURN @@.pyramid_outbox_delete_withheld(reason);
END $$;

DECLARE
function record;
BEGIN
FOR function IN
SELECT oid::regprocedure AS signature, string_agg(settings, ' ' ORDER BY settings) AS settings
FROM pg_proc JOIN (VALUES
('push_.*|edit_.*|keep_start|schema_.*|guard|test_ticket|outbox_(insert|spell|refuse_hex|order|dequeue|meter|expire_streams|set_target|start_afresh|cause|end_cause|reassign|delete_withheld)|SENDING',
'SET search_path = pg_catalog, pg_temp'),
('outbox_(track|dequeue|set_target|cause|end_cause)|SENDING', 'SET enable_seqscan = off SET jit = off'),
('outbox_set_target|SENDING',
'SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET lock_timeout = 500 SET row_security = off')
) AS listed (names, settings)
ON proname ~ ('^pyramid_(' || replace(names, 'SENDING', 'outbox_(poll|progress|claim|next_batch|next_batches|records|store_batches|discard|expire|scan'
|| '|describe_erasures|note_erasures|list_keys|locate|erase_rows|erase_lost|find_marks'
|| '|withhold|withhold_waiting|describe|list_withheld|settle|hold|adopt)') || ')$')
WHERE pronamespace = '@@'::regnamespace AND proname ~ '@names@' GROUP BY oid
LOOP
EXECUTE 'ALTER ROUTINE ' || function.signature || ' ' || function.settings;
END LOOP;
END;

DECLARE
owner CONSTANT regrole := coalesce(old_owner, (SELECT oid FROM pg_roles WHERE rolname = current_user));
api_roles CONSTANT oid[] := ARRAY(
SELECT oid FROM pg_roles WHERE rolname IN ('anon', 'authenticated', 'service_role') AND NOT rolcanlogin AND is_from_revision_1
);
callers CONSTANT oid[] := ARRAY(
SELECT DISTINCT grantee FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
WHERE oid = ANY (old_objects) AND grantee <> ALL (api_roles)
);
found_object record;
revoked record;
BEGIN
FOR found_object IN
SELECT 'ROUTINE ' || oid::regprocedure AS name, proowner::regrole AS role, oid = ANY (old_objects) AS is_old FROM pg_proc
WHERE pronamespace = '@@'::regnamespace AND proname ~ '@names@'
UNION ALL
SELECT 'TABLE ' || oid::regclass, relowner, oid = ANY (old_objects) FROM pg_class
WHERE relnamespace = '@@'::regnamespace AND relname ~ '^pyramid_outbox' AND relkind IN ('r', 'v')
LOOP
IF found_object.is_old AND NOT pg_has_role(found_object.role, owner, 'MEMBER') THEN
RAISE insufficient_privilege USING MESSAGE =
substring(found_object.name FROM 'pyramid_[a-z_]*') || ' belongs to the role ' || found_object.role
|| ', which could run code as the pusher. Drop it, or, if you trust it, change its owner to ' || owner;
ELSIF NOT found_object.is_old THEN
IF found_object.role <> owner THEN
EXECUTE 'ALTER ' || found_object.name || ' OWNER TO ' || owner;
END IF;
IF starts_with(found_object.name, 'ROUTINE') AND cardinality(callers) > 0 THEN
EXECUTE 'GRANT EXECUTE ON ' || found_object.name || ' TO '
|| (SELECT string_agg(coalesce(nullif(caller, 0)::regrole::text, 'PUBLIC'), ', ') FROM unnest(callers) AS caller);
END IF;
END IF;
END LOOP;
FOR revoked IN
WITH object (id, kind, name, role, acl) AS (
SELECT oid, 'ROUTINE', oid::regprocedure::text, proowner, proacl FROM pg_proc
WHERE pronamespace = '@@'::regnamespace AND proname ~ '@names@'
UNION ALL
SELECT oid, CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, oid::regclass::text, relowner, relacl FROM pg_class
WHERE relnamespace = '@@'::regnamespace AND relname ~ '@names@'
), inherited AS (
SELECT grantee, kind, name, string_agg(DISTINCT privilege_type, ', ') AS privileges,
kind <> 'ROUTINE' OR NOT has_function_privilege('public', id, 'EXECUTE') AS has_effect
FROM object, aclexplode(acl)
WHERE grantee <> role AND (grantee = ANY (api_roles) OR id <> ALL (old_objects)
AND NOT EXISTS (SELECT FROM pg_roles WHERE oid = grantee AND rolcanlogin)
AND (kind <> 'ROUTINE' OR grantee <> ALL (callers || 0::oid)))
GROUP BY grantee, kind, name, id
), grouped AS (
SELECT grantee, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS role, has_effect,
privileges || ' ON ' || kind || ' ' || string_agg(name, ', ' ORDER BY name) AS privileges
FROM inherited GROUP BY grantee, kind, privileges, has_effect
)
SELECT role, pg_get_userbyid(grantee) AS role_name,
string_agg('REVOKE ' || privileges || ' FROM ' || role || ' CASCADE', '; ') AS statements,
string_agg('GRANT ' || privileges || ' TO ' || role, '; ' ORDER BY privileges) FILTER (WHERE has_effect) AS undo
FROM grouped GROUP BY grantee, role ORDER BY role
LOOP
EXECUTE revoked.statements;
CONTINUE WHEN revoked.undo IS NULL;
RAISE WARNING USING
MESSAGE = 'Pyramid has revoked the privileges of ' || revoked.role || ' on its tables. If that role must publish, run '
|| 'SELECT @@.pyramid_grant(' || CASE revoked.role WHEN 'PUBLIC' THEN '''ROLE''' ELSE quote_literal(revoked.role_name) END
|| ', ''publish''); for other purposes, see docs/reference/sql.md#roles',
DETAIL = 'To restore exactly what was revoked, run: ' || revoked.undo;
END LOOP;
IF has_schema_privilege('public', '@@'::regnamespace::oid, 'CREATE') THEN
RAISE WARNING USING MESSAGE =
'every role can create functions in the schema @@, and so take over your calls of pyramid_publish. '
|| 'To prevent that, run REVOKE CREATE ON SCHEMA @@ FROM PUBLIC';
END IF;
END;

DROP FUNCTION @@.pyramid_create_table;

END $statements$ $installation$, '@names@', own_names), '@@', own_schema);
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
IF installed_revision > own_revision AND coalesce(to_regclass('pyramid_positions'), to_regclass('pyramid_outbox')) IS NOT NULL THEN
IF num_nulls(to_regclass('pyramid_positions'), to_regclass('pyramid_outbox'), to_regprocedure('pyramid_begin(text)')) > 0 THEN
RAISE object_not_in_prerequisite_state USING MESSAGE =
'Pyramid''s SQL is incomplete, and this file is too old to complete it. Apply revision ' || installed_revision || ' or later';
END IF;
RAISE NOTICE USING MESSAGE =
'Pyramid''s SQL stays at revision ' || installed_revision || ', because this file has revision ' || own_revision;
RETURN;
END IF;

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
