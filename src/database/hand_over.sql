-- Gives the objects that an image's initialization scripts have created to the app's role, which can then use and
-- migrate them. REASSIGN OWNED refuses the first superuser. Extensions, event triggers and foreign servers stay its.
DO $$
DECLARE
    object record;
BEGIN
    IF to_regrole('app') IS NULL THEN
        CREATE ROLE app CREATEDB;
    END IF;

    FOR object IN
        SELECT replace(type, 'statistics object', 'statistics') AS kind, identity
        FROM (
            SELECT tableoid, oid, nspowner FROM pg_namespace WHERE nspname !~ '^pg_'
            UNION ALL SELECT tableoid, oid, relowner FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
            UNION ALL SELECT tableoid, oid, typowner FROM pg_type
            UNION ALL SELECT tableoid, oid, proowner FROM pg_proc
            UNION ALL SELECT tableoid, oid, oprowner FROM pg_operator
            UNION ALL SELECT tableoid, oid, collowner FROM pg_collation
            UNION ALL SELECT tableoid, oid, stxowner FROM pg_statistic_ext
            UNION ALL SELECT tableoid, oid, cfgowner FROM pg_ts_config
            UNION ALL SELECT tableoid, oid, dictowner FROM pg_ts_dict
        ) AS owned (catalog, id, owner), pg_identify_object(catalog, id, 0)
        -- initdb has made those below 16384.
        WHERE id >= 16384 AND owner = current_user::regrole
            -- Members of an extension, and parts of another object.
            AND NOT EXISTS (
                SELECT FROM pg_depend WHERE (classid, objid, objsubid) = (catalog, id, 0) AND deptype IN ('e', 'i')
            )
        -- The sequence of a column can only follow its table.
        ORDER BY type = 'sequence'
    LOOP
        EXECUTE format('ALTER %s %s OWNER TO app', object.kind, object.identity);
    END LOOP;
END $$;
