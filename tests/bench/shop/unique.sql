-- A statement that never repeats: the name of a column differs each time. Simple protocol only.
\set c random(1, 50000)
\set r random(1, 1000000000000)
SELECT c.id AS id_:r, c.name, n.code FROM customers c LEFT JOIN countries n ON n.id = c.country_id WHERE c.id = :c;
