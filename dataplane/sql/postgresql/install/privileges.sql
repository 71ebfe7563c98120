-- Sets the owner and the privileges of the objects that this migration has created.
--
-- Only the privileges on the tables decide what a role can do. A function has the privileges of its caller,
-- so the functions keep PostgreSQL's usual EXECUTE for PUBLIC.
DECLARE
    owner CONSTANT regrole := coalesce(old_owner, (SELECT oid FROM pg_roles WHERE rolname = current_user));
    -- Revision 1 has let its objects inherit default privileges. On existing objects, those look like
    -- deliberate grants. So an upgrade revokes only from the roles that Supabase serves over HTTP.
    api_roles CONSTANT oid[] := ARRAY(
        SELECT oid FROM pg_roles WHERE rolname IN ('anon', 'authenticated', 'service_role') AND NOT rolcanlogin AND is_from_revision_1
    );
    -- The roles that may call the old functions, which now call new ones. 0 is PUBLIC.
    callers CONSTANT oid[] := ARRAY(
        SELECT DISTINCT grantee FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
        WHERE oid = ANY (old_objects) AND grantee <> ALL (api_roles)
    );
    found_object record;
    revoked record;
BEGIN
    FOR found_object IN
        SELECT 'ROUTINE ' || oid::regprocedure AS name, proowner::regrole AS role, oid = ANY (old_objects) AS is_old FROM pg_proc
        WHERE pronamespace = '@schema@'::regnamespace AND proname ~ '@names@'
        UNION ALL
        SELECT 'TABLE ' || oid::regclass, relowner, oid = ANY (old_objects) FROM pg_class
        WHERE relnamespace = '@schema@'::regnamespace AND relname ~ '^pyramid_outbox' AND relkind IN ('r', 'v')
    LOOP
        -- If another role has created one of these objects before this migration, that role still owns the
        -- object, and could change it to run code as the pusher.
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

    -- Default privileges are meant for the application's own tables. PUBLIC and roles without login often
    -- stand for the users of a web API, who must not read, delete or forge records.
    FOR revoked IN
        WITH object (id, kind, name, role, acl) AS (
            SELECT oid, 'ROUTINE', oid::regprocedure::text, proowner, proacl FROM pg_proc
            WHERE pronamespace = '@schema@'::regnamespace AND proname ~ '@names@'
            UNION ALL
            SELECT oid, CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, oid::regclass::text, relowner, relacl FROM pg_class
            WHERE relnamespace = '@schema@'::regnamespace AND relname ~ '@names@'
        ), inherited AS (
            SELECT grantee, kind, name, string_agg(DISTINCT privilege_type, ', ') AS privileges,
                -- While PUBLIC may call a function, a role loses nothing with its own EXECUTE.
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
                || 'SELECT @schema@.pyramid_grant(' || CASE revoked.role WHEN 'PUBLIC' THEN '''ROLE''' ELSE quote_literal(revoked.role_name) END
                || ', ''publish''); for other purposes, see docs/reference/sql.md#roles',
            DETAIL = 'To restore exactly what was revoked, run: ' || revoked.undo;
    END LOOP;

    IF has_schema_privilege('public', '@schema@'::regnamespace::oid, 'CREATE') THEN
        RAISE WARNING USING MESSAGE =
            'every role can create functions in the schema @schema@, and so take over your calls of pyramid_publish. '
            || 'To prevent that, run REVOKE CREATE ON SCHEMA @schema@ FROM PUBLIC';
    END IF;
END;
