-- Objects of a database, each with a hash of its definition, owner and privileges.
-- Omits what differs between major versions: the text of views, members of extensions, NOT NULL constraints, MAINTAIN.
WITH members AS (SELECT classid, objid FROM pg_depend WHERE deptype = 'e'),
relations AS (
    SELECT oid, oid::regclass::text AS name, relkind, relowner, relacl, relrowsecurity, relforcerowsecurity, relpartbound FROM pg_class
    WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S', 'c') AND relpersistence <> 't'
      AND (tableoid, oid) NOT IN (TABLE members)
),
objects (name, definition, owner, acl) AS (
    SELECT 'relation ' || name, (relkind, relrowsecurity, relforcerowsecurity, pg_get_expr(relpartbound, oid),
        (SELECT (seqincrement, seqmin, seqmax, seqcycle) FROM pg_sequence WHERE seqrelid = r.oid),
        ARRAY(SELECT (attname, format_type(atttypid, atttypmod), attnotnull, attidentity, attgenerated, attacl, pg_get_expr(adbin, adrelid),
                      (SELECT collname FROM pg_collation WHERE oid = attcollation))
              FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
              WHERE attrelid = r.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum))::text, relowner, relacl
    FROM relations r
    UNION ALL
    SELECT 'index ' || indexrelid::regclass, pg_get_indexdef(indexrelid), NULL, NULL
    FROM pg_index JOIN relations r ON r.oid = indrelid WHERE indisvalid
    UNION ALL
    SELECT format('constraint %I on %s', conname, name), pg_get_constraintdef(c.oid), NULL, NULL
    FROM pg_constraint c JOIN relations r ON r.oid = conrelid WHERE contype <> 'n' AND conparentid = 0
    UNION ALL
    SELECT format('trigger %I on %s', tgname, name), (tgenabled, pg_get_triggerdef(t.oid))::text, NULL, NULL
    FROM pg_trigger t JOIN relations r ON r.oid = tgrelid WHERE NOT tgisinternal
    UNION ALL
    SELECT format('rule %I on %s', rulename, name), '', NULL, NULL
    FROM pg_rewrite JOIN relations r ON r.oid = ev_class WHERE rulename <> '_RETURN'
    UNION ALL
    SELECT format('policy %I on %I.%I', policyname, schemaname, tablename), (permissive, roles, cmd, qual, with_check)::text, NULL, NULL
    FROM pg_policies
    UNION ALL
    SELECT 'function ' || oid::regprocedure, (prosrc, prorettype::regtype, provolatile, prosecdef, proconfig)::text,
           proowner, coalesce(proacl, acldefault('f', proowner))
    FROM pg_proc WHERE oid >= 16384 AND NOT pg_is_other_temp_schema(pronamespace) AND (tableoid, oid) NOT IN (TABLE members)
    UNION ALL
    SELECT 'type ' || oid::regtype, (format_type(typbasetype, typtypmod), typnotnull,
           ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder))::text, typowner, NULL
    FROM pg_type t
    WHERE oid >= 16384 AND typtype IN ('d', 'e', 'r') AND NOT pg_is_other_temp_schema(typnamespace) AND (tableoid, oid) NOT IN (TABLE members)
    UNION ALL
    SELECT 'schema ' || oid::regnamespace, '', nspowner, nspacl FROM pg_namespace WHERE oid >= 16384 AND nspname !~ '^pg_'
    UNION ALL
    SELECT 'extension ' || extname, '', NULL, NULL FROM pg_extension
    UNION ALL
    SELECT 'encoding, locale or access', (encoding, datcollate, datctype)::text, datdba, coalesce(datacl, acldefault('d', datdba))
    FROM pg_database WHERE datname = current_database()
)
-- A dump and its restore move parentheses and casts in conditions, such as BETWEEN and IN.
SELECT name, sha256(convert_to((owner::regrole,
    CASE WHEN name ~ '^function' THEN definition ELSE regexp_replace(definition, '[()]|::text(\[\])?', '', 'g') END,
    ARRAY(SELECT DISTINCT (grantee::regrole, privilege_type)::text COLLATE "C" FROM aclexplode(nullif(acl, '{}'))
          WHERE grantee <> owner AND privilege_type <> 'MAINTAIN' ORDER BY 1))::text, 'UTF8'))
FROM objects
