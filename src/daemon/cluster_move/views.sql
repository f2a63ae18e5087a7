-- The materialized views that have data. Each comes after those that it reads, also through ordinary views.
WITH RECURSIVE reads (view, relation) AS (
    SELECT oid, oid FROM pg_class WHERE relkind = 'm' AND relispopulated
    UNION
    SELECT view, refobjid FROM reads JOIN pg_rewrite r ON ev_class = relation AND ev_type = '1'
    JOIN pg_depend ON classid = r.tableoid AND objid = r.oid AND refclassid = 'pg_class'::regclass
)
SELECT view::regclass FROM reads GROUP BY view ORDER BY count(*), view
