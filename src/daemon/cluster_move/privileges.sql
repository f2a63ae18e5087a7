-- The privileges that a role has or lacks in a database, by any way: grant, membership, ownership or PUBLIC.
-- The first parameter is the role; the second is true for the privileges that it has.
-- Objects of the system count as granted only if a user has got a grant, because their defaults depend on the version.
SELECT privilege || ' on ' || object
FROM pg_roles r, LATERAL (
    SELECT p, 'the database', has_database_privilege(r.oid, current_database(), p) FROM unnest('{CONNECT,CREATE,TEMP}'::text[]) p
    UNION ALL
    SELECT p, 'schema ' || n.oid::regnamespace, has_schema_privilege(r.oid, n.oid, p)
    FROM pg_namespace n, unnest('{USAGE,CREATE}'::text[]) p WHERE nspname !~ '^pg_'
    UNION ALL
    SELECT p, c.oid::regclass::text, has_table_privilege(r.oid, c.oid, p)
    FROM pg_class c, unnest('{SELECT,INSERT,UPDATE,DELETE,TRUNCATE}'::text[]) p
    WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND relpersistence <> 't'
      AND (c.oid >= 16384 OR NOT $2 OR EXISTS (SELECT FROM aclexplode(nullif(relacl, '{}')) WHERE grantee >= 16384))
    UNION ALL
    SELECT p, 'sequence ' || seqrelid::regclass, has_sequence_privilege(r.oid, seqrelid, p)
    FROM pg_sequence, unnest('{USAGE,SELECT,UPDATE}'::text[]) p
    UNION ALL
    SELECT 'EXECUTE', f.oid::regprocedure::text, has_function_privilege(r.oid, f.oid, 'EXECUTE') FROM pg_proc f
    WHERE f.oid >= 16384 OR NOT $2 OR EXISTS (SELECT FROM aclexplode(nullif(proacl, '{}')) WHERE grantee >= 16384)
) AS privileges (privilege, object, is_granted)
WHERE rolname = $1 AND is_granted = $2
