-- Tables that the publications $1 send with all rows, columns and operations, each with its partitions.
-- to_jsonb() reads columns that servers before PostgreSQL 15 lack.
SELECT root, coalesce(part.relid, root)
FROM pg_publication p
JOIN pg_publication_tables t USING (pubname)
CROSS JOIN LATERAL (SELECT format('%I.%I', schemaname, tablename)::regclass) AS named (root)
LEFT JOIN LATERAL pg_partition_tree(root) part ON true
WHERE pubname = ANY ($1::name[]) AND pubinsert AND pubupdate AND pubdelete AND pubtruncate
  AND to_jsonb(t) ->> 'rowfilter' IS NULL
  AND NOT EXISTS (SELECT FROM pg_publication_rel r WHERE prpubid = p.oid AND prrelid = root AND to_jsonb(r) ->> 'prattrs' IS NOT NULL)
