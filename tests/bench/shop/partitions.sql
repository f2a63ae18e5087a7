-- A generic plan locks all 200 partitions, and the plan for a value only one.
\set n random(1, 20000)
SELECT id, note FROM trial WHERE id = :n;
