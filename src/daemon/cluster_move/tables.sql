-- Each table with its size, its columns, and the columns of its primary key in ascending and in descending order.
-- A key with a collation is omitted, because two hosts may sort it differently.
SELECT c.oid::regclass, pg_table_size(c.oid),
       (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attname) FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''),
       key.*
FROM pg_class c LEFT JOIN LATERAL (
    SELECT string_agg(quote_ident(attname), ', ' ORDER BY place), string_agg(quote_ident(attname) || ' DESC', ', ' ORDER BY place)
    FROM pg_constraint, unnest(conkey) WITH ORDINALITY AS k (number, place), pg_attribute
    WHERE conrelid = c.oid AND contype = 'p' AND attrelid = c.oid AND attnum = number
    HAVING bool_and(attcollation = 0)
) key ON true
WHERE c.oid >= 16384 AND relkind = 'r' AND relpersistence = 'p'
