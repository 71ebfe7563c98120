-- Gives their settings to the functions through which a call enters Pyramid's SQL. The functions that
-- these call inherit the settings, and each setting costs a call some time.
DECLARE
    function record;
BEGIN
    FOR function IN
        SELECT oid::regprocedure AS signature, string_agg(settings, ' ' ORDER BY settings) AS settings
        FROM pg_proc JOIN (VALUES
            -- A role that can write to any other schema on the path could overload a built-in function.
            ('push_.*|edit_.*|keep_start|schema_.*|guard|test_ticket|outbox_(insert|spell|refuse_hex|order|dequeue|meter|expire_streams|set_target|start_afresh|cause|end_cause|reassign|delete_withheld)|SENDING',
                'SET search_path = pg_catalog, pg_temp'),
            -- The statistics of a queue are always out of date, and can make a full scan look cheap.
            ('outbox_(track|dequeue|set_target|cause|end_cause)|SENDING', 'SET enable_seqscan = off SET jit = off'),
            -- lock_timeout stays below deadlock_timeout, so that in a deadlock with a TRUNCATE, the pusher
            -- fails and the TRUNCATE continues.
            -- Without row_security, a query fails if a policy could hide rows. The pusher would take a hidden
            -- row for a deleted row, and never send it.
            ('outbox_set_target|SENDING',
                'SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan SET lock_timeout = 500 SET row_security = off')
        ) AS listed (names, settings)
        ON proname ~ ('^pyramid_(' || replace(names, 'SENDING', 'outbox_(poll|progress|claim|next_batch|next_batches|records|store_batches|discard|expire|scan'
            || '|describe_erasures|note_erasures|list_keys|locate|erase_rows|erase_lost|find_marks'
            || '|withhold|withhold_waiting|describe|list_withheld|settle|hold|adopt)') || ')$')
        WHERE pronamespace = '@schema@'::regnamespace AND proname ~ '@names@' GROUP BY oid
    LOOP
        EXECUTE 'ALTER ROUTINE ' || function.signature || ' ' || function.settings;
    END LOOP;
END;
