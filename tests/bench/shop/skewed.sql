-- One value in 50 is rare. The generic plan follows the primary key, and finds its rows only at the end of the table.
\set s CASE WHEN random(1, 50) = 1 THEN 2 ELSE random(0, 1) END
SELECT id, note FROM trial WHERE state = :s ORDER BY id LIMIT 10;
