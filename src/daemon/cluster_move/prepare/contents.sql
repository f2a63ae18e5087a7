-- Kind and name of the objects that users have created in a database, as DROP takes them.
-- Omits parts of other objects, and extensions without tables, which an empty cluster may have for its monitoring.
SELECT CASE type WHEN 'foreign-data wrapper' THEN 'foreign data wrapper' ELSE type END, identity
FROM (
    SELECT tableoid, oid FROM pg_event_trigger
    UNION ALL SELECT tableoid, oid FROM pg_publication
    UNION ALL SELECT tableoid, oid FROM pg_extension e WHERE EXISTS (
        SELECT FROM pg_depend JOIN pg_class c ON (classid, objid) = (c.tableoid, c.oid)
        WHERE refobjid = e.oid AND deptype = 'e' AND relkind = 'r')
    UNION ALL SELECT tableoid, oid FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
    UNION ALL SELECT tableoid, oid FROM pg_proc
    UNION ALL SELECT tableoid, oid FROM pg_type
    UNION ALL SELECT tableoid, oid FROM pg_collation
    UNION ALL SELECT tableoid, oid FROM pg_ts_config
    UNION ALL SELECT tableoid, oid FROM pg_ts_dict
    UNION ALL SELECT tableoid, oid FROM pg_foreign_server
    UNION ALL SELECT tableoid, oid FROM pg_foreign_data_wrapper
    UNION ALL SELECT tableoid, oid FROM pg_namespace WHERE nspname !~ '^(pg_|public$)'
) AS objects (catalog, id), pg_identify_object(catalog, id, 0)
WHERE id >= 16384 AND coalesce(schema, '') !~ '^pg_'
  AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, objsubid) = (catalog, id, 0) AND deptype IN ('e', 'i'))
