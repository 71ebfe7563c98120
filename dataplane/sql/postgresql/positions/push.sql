-- What pyramid_begin and pyramid_finish do. The functions keep the state of a push in the
-- transaction's settings pyramid.*. A migration can replace the functions between pyramid_begin and
-- pyramid_finish, so a new revision must keep the meaning of these settings.

-- Starts a push, and returns whether the handler must apply the push's records. If the result is false,
-- the transaction can no longer write.
-- `ticket` is the revision that the pusher needs, a dot, and a JSON object in Base64. In that object,
-- `positions` maps each new position to a list of cursors, and each cursor is written without the
-- `prefix` that all cursors share.
CREATE OR REPLACE FUNCTION @schema@.pyramid_push_begin(ticket text) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    needed_revision CONSTANT integer := CASE WHEN ticket COLLATE "C" ~ '^[0-9]{1,9}[.]' THEN split_part(ticket, '.', 1) END;
    push jsonb;
    is_test boolean;
    matched boolean := false;
    positions jsonb;
    result record;
    started record;
    ignored text;  -- An assignment costs a fraction of a PERFORM.
    outcome text := 'outdated';
BEGIN
    IF needed_revision IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'pyramid_begin needs the ticket of the push, which is the HTTP header Pyramid-Ticket or the gRPC field ticket';
    END IF;
    IF needed_revision <= @revision@ THEN
        push := convert_from(decode(split_part(ticket, '.', 2), 'base64'), 'UTF8');
    END IF;
    is_test := coalesce((push ->> 'is_test')::boolean, false);

    IF NOT is_test THEN
        IF current_setting('pyramid.outcome', true) <> '' THEN
            PERFORM @schema@.pyramid_end_shared_session();
        END IF;
        -- Refuse a transaction that has already written. That write would be committed even if the
        -- position does not match.
        IF pg_current_xact_id_if_assigned() IS NOT NULL THEN
            RAISE active_sql_transaction USING MESSAGE =
                'call pyramid_begin before the first write of its transaction. In a test, use pyramid_test_ticket()';
        END IF;
    END IF;
    -- Fail on a standby. The pusher's probes only read, so a handler that is connected to a standby
    -- would otherwise seem healthy.
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'pyramid_begin needs a transaction that can write';
    END IF;

    IF push IS NOT NULL THEN
        ignored := @schema@.pyramid_limit_transaction((push ->> 'timeout_ms')::bigint);
        -- Only a split has several positions, and a query costs more than an expression.
        IF push -> 'positions' = jsonb_build_object(concat(push ->> 'next'), jsonb_build_array(push -> 'cursor')) THEN
            positions := jsonb_build_object((push ->> 'prefix') || (push ->> 'cursor'), push -> 'next');
        ELSE
            SELECT jsonb_object_agg((push ->> 'prefix') || suffix, key) INTO positions
            FROM jsonb_each(push -> 'positions'), jsonb_array_elements_text(value) AS suffix;
        END IF;
        IF push ->> 'base' IS NOT NULL AND push -> 'checks' IS NULL THEN
            result := @schema@.pyramid_store_positions((push ->> 'prefix') || (push ->> 'cursor'), push ->> 'base', positions);
            matched := result.matched;
            outcome := CASE WHEN matched THEN 'accepted ' || (push ->> 'next') ELSE concat_ws(' ', 'stored', result.stored) END;
        ELSE
            started := @schema@.pyramid_push_start(push, positions);
            matched := started.matched;
            outcome := started.outcome;
        END IF;
    END IF;

    -- A rollback, also to a savepoint, undoes these settings together with the position.
    -- The nonce shows the pusher whether pyramid_finish has run in the transaction of this push.
    ignored := set_config('pyramid.outcome', concat_ws(' #', outcome, push ->> 'nonce'), true)
        || set_config('pyramid.matched_push', CASE WHEN matched THEN push::text ELSE '' END, true)
        || set_config('pyramid.begun_at', timestamptz_send(statement_timestamp())::text, true)
        || set_config('pyramid.begun_in', '@schema@', true)
        || set_config('pyramid.accepted_offset', '', true)
        || set_config('pyramid.must_not_write', CASE WHEN matched OR is_test THEN 'off' ELSE 'on' END, true);
    -- Make the transaction read-only, so that a handler that ignores the result cannot apply the
    -- records twice. A test ticket is exempt, because the test continues in the same transaction.
    IF current_setting('pyramid.must_not_write') = 'on' THEN
        PERFORM set_config('transaction_read_only', 'on', true);
    END IF;
    RETURN matched;
END $$;

-- Accepts the records before `before_offset`, or all records if that is NULL, and returns the response.
CREATE OR REPLACE FUNCTION @schema@.pyramid_push_finish(before_offset bigint) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    push CONSTANT jsonb := nullif(current_setting('pyramid.matched_push', true), '');
    next_offset CONSTANT numeric := split_part(push ->> 'next', ':', 3);
    base_offset CONSTANT numeric := CASE WHEN (push ->> 'is_test')::boolean THEN '0' ELSE split_part(push ->> 'base', ':', 3) END;
    accepted_offset CONSTANT text := coalesce(before_offset, next_offset);
    new_position text;
    ignored text;
BEGIN
    -- Require that pyramid_begin has run in an earlier statement of this transaction. Under autocommit,
    -- one statement with both calls would commit the position without the records.
    IF coalesce(current_setting('pyramid.begun_at', true), '') IN ('', timestamptz_send(statement_timestamp())::text) THEN
        RAISE no_active_sql_transaction USING MESSAGE =
            'pyramid_finish needs an earlier pyramid_begin in the same transaction (sent separately, not as a batch). '
            || 'Turn autocommit off. After a rollback or a commit, fail the push instead of continuing. '
            || 'To ignore an error, use a savepoint';
    END IF;

    -- If the handler has released a savepoint around pyramid_begin, the transaction has become writable
    -- again. Fail if the handler has written since then.
    IF current_setting('pyramid.must_not_write') = 'on' THEN
        IF pg_current_xact_id_if_assigned() IS NOT NULL AND NOT current_setting('transaction_read_only')::boolean THEN
            RAISE read_only_sql_transaction USING MESSAGE = 'this transaction has written after pyramid_begin returned false';
        END IF;
        PERFORM set_config('transaction_read_only', 'on', true);
    END IF;

    -- Refuse a second call with another offset. Either offset could be the right one, and the wrong
    -- offset would lose or repeat records.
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
        UPDATE @schema@.pyramid_positions SET position = new_position
        WHERE name = (push ->> 'prefix') || (push ->> 'cursor') AND coalesce(current_setting('pyramid.begun_in', true), '') IN ('', '@schema@');
        IF NOT FOUND THEN
            RAISE invalid_transaction_state USING MESSAGE =
                'the schema @schema@ lacks the position that pyramid_begin has stored. If the search_path can change, call pyramid_begin '
                || 'and pyramid_finish with the name of their schema';
        END IF;
        PERFORM set_config('pyramid.outcome', concat_ws(' #', 'accepted ' || new_position, push ->> 'nonce'), true);
    END IF;
    ignored := set_config('pyramid.is_unfinished', 'off', true) || set_config('pyramid.accepted_offset', coalesce(accepted_offset, ''), true);
    IF current_setting('pyramid.last_rows', true) <> '' THEN
        PERFORM @schema@.pyramid_outbox_end_cause();
    END IF;
    RETURN concat_ws(' ', 'pyramid', '@revision@', current_setting('pyramid.outcome'));
END $$;
