        -- Returns a digest of the installation's text, $3, and of everything that it creates or repairs in the
        -- schema $1. The digest has no id of a role or an object, so it survives a dump and a major upgrade.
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
