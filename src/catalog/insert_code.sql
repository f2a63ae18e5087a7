-- Condition for `Relation::has_insert_code` on a row of `found`. `relcache.rs` fills in the values in braces.
-- Only immediate foreign keys have internal triggers that are not deferrable. 12 and 13 are the languages `internal` and C.
relhasrules OR relkind <> ALL ('{r,p}')
OR EXISTS (SELECT 1 FROM pg_catalog.pg_trigger WHERE tgrelid = found.oid AND (tgdeferrable OR NOT tgisinternal))
OR EXISTS (
    SELECT 1 FROM (
        SELECT adbin FROM pg_catalog.pg_attrdef WHERE adrelid = found.oid
      UNION ALL
        SELECT conbin FROM pg_catalog.pg_constraint WHERE conrelid = found.oid
      UNION ALL
        SELECT tree FROM pg_catalog.pg_attribute, LATERAL (
            SELECT conbin FROM pg_catalog.pg_constraint WHERE contypid = atttypid
          UNION ALL
            SELECT typdefaultbin FROM pg_catalog.pg_type t WHERE t.oid = atttypid OFFSET 0
        ) AS d (tree) WHERE attrelid = found.oid AND NOT atttypid < 16384
    ) AS e (tree), pg_catalog.regexp_matches(tree::pg_catalog.text, 'funcid ([0-9]+)', 'g') AS m
    WHERE NOT (
        SELECT provolatile = 'i' OR provolatile = 's' AND p.oid < 16384 AND NOT proname ~ '^({system})'
            OR prolang = ANY ('{12,13}') AND proname ~ '^({generators})$'
        FROM pg_catalog.pg_proc p WHERE p.oid = m[1]::pg_catalog.oid
    )
)
