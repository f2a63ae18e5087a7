-- 5,000 rows, such as an export. With wider rows, `auto_prepare` often gives up, which would hide the cost of its attempts.
\set c random(1, 50000)
SELECT repeat('x', 120) FROM customers, generate_series(1, 5000) WHERE id = :c;
