-- Grants a role the privileges for some purposes. A role that only publishes gets INSERT and nothing else,
-- so it can neither read nor delete a row.
CREATE OR REPLACE FUNCTION @schema@.pyramid_schema_grant(role text, purposes text[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    grantee CONSTANT regrole := (SELECT oid FROM pg_roles WHERE rolname = role);
    owner CONSTANT regrole := (SELECT relowner FROM pg_class WHERE oid = '@schema@.pyramid_outbox'::regclass);
    privileges text;
BEGIN
    IF grantee IS NULL THEN
        RAISE undefined_object USING MESSAGE = concat('pyramid_grant: the role ', quote_nullable(role), ' does not exist');
    ELSIF (cardinality(purposes) > 0 AND purposes <@ '{publish,send,handle}') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'pyramid_grant: each argument after the role must be ''publish'', ''send'' or ''handle''';
    -- For any other caller, GRANT would only warn.
    ELSIF NOT pg_has_role(owner, 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE = 'pyramid_grant: call this function as ' || owner || ', which owns Pyramid''s tables';
    END IF;

    FOR privileges IN
        SELECT needed FROM (VALUES
            ('publish', 'INSERT ON @schema@.pyramid_outbox'),
            ('handle', 'SELECT, INSERT, UPDATE ON @schema@.pyramid_positions'),
            ('send', 'SELECT, UPDATE, DELETE ON @schema@.pyramid_outbox, @schema@.pyramid_outbox_queue'),
            ('send', 'SELECT, INSERT, UPDATE, DELETE ON @schema@.pyramid_outbox_batches, @schema@.pyramid_outbox_streams, '
                '@schema@.pyramid_outbox_lost, @schema@.pyramid_outbox_settings'),
            ('send', 'SELECT ON @schema@.pyramid_outbox_unarchived, @schema@.pyramid_outbox_id_seq')
        ) AS listed (purpose, needed) WHERE purpose = ANY (purposes)
        UNION ALL
        SELECT 'EXECUTE ON ROUTINE ' || oid::regprocedure FROM pg_proc
        WHERE pronamespace = '@schema@'::regnamespace AND proname ~ '@names@' AND NOT has_function_privilege(grantee, oid, 'EXECUTE')
        UNION ALL
        SELECT 'USAGE ON SCHEMA @schema@' WHERE NOT has_schema_privilege(grantee, '@schema@'::regnamespace, 'USAGE')
    LOOP
        EXECUTE 'GRANT ' || privileges || ' TO ' || grantee;
    END LOOP;

    IF NOT has_schema_privilege(grantee, '@schema@'::regnamespace, 'USAGE') THEN
        RAISE insufficient_privilege USING MESSAGE =
            'pyramid_grant: the owner of the schema must first run GRANT USAGE ON SCHEMA @schema@ TO ' || grantee;
    END IF;
END $$;
