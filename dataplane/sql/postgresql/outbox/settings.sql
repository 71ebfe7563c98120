DECLARE
    -- Above READ COMMITTED, an overlapping migration can leave two visible versions of the function.
    owner CONSTANT oid := (
        SELECT proowner FROM pg_proc WHERE oid = '@schema@.pyramid_outbox_poll(text[], text[], boolean)'::regprocedure LIMIT 1
    );
    planted record;
    function record;
BEGIN
    -- If another role has created one of the outbox's functions or tables before this migration, that
    -- role still owns the object, and could change it to run code as the pusher.
    SELECT name, role::regrole INTO planted FROM (
        SELECT proname, proowner FROM pg_proc WHERE pronamespace = '@schema@'::regnamespace
        UNION ALL
        SELECT relname, relowner FROM pg_class WHERE relnamespace = '@schema@'::regnamespace
    ) AS object (name, role)
    WHERE name ~ '^pyramid_(outbox|publish$|revision$)' AND NOT pg_has_role(role, owner, 'MEMBER');
    IF FOUND THEN
        RAISE insufficient_privilege USING MESSAGE =
            planted.name || ' belongs to the role ' || planted.role || ', which could run code as the pusher. '
            || 'Drop it, or, if you trust it, change its owner to ' || owner::regrole;
    END IF;

    IF has_schema_privilege('public', '@schema@'::regnamespace::oid, 'CREATE') THEN
        RAISE WARNING USING MESSAGE =
            'every role can create functions in the schema @schema@, and so take over your calls of pyramid_publish. '
            || 'To prevent that, run REVOKE CREATE ON SCHEMA @schema@ FROM PUBLIC';
    END IF;

    FOR function IN
        SELECT oid::regprocedure AS signature, proname ~ '_(publish|enqueue|order|dequeue|detach)$' AS is_for_users FROM pg_proc
        WHERE pronamespace = '@schema@'::regnamespace
            AND proname ~ '^pyramid_(publish|outbox_(enqueue|order|dequeue|poll|claim|next_batch|records|store_batches|discard|expire|scan|allow|detach))$'
    LOOP
        -- Set search_path, because a role that can write to any other schema on the path could overload
        -- a built-in function.
        -- Turn sequential scans off, because the statistics of a queue are always out of date, and can
        -- make a full scan look cheap.
        -- Keep lock_timeout below deadlock_timeout, so that in a deadlock with a TRUNCATE, the pusher
        -- fails and the TRUNCATE continues.
        -- Turn row_security off, so that a query fails if a policy could hide rows. The pusher would
        -- take a hidden row for a deleted row, and never send it.
        EXECUTE 'ALTER FUNCTION ' || function.signature || ' SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET jit = off'
            || CASE WHEN function.is_for_users THEN ''
                ELSE ' SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET lock_timeout = 500 SET row_security = off' END;
    END LOOP;
END;
