-- The table is empty at first, so the generic plan is a sequential scan. No ANALYZE corrects that.
\set step :step + 1
\set n random(1, 10 * :step)
\if :step > 200 AND :step % 20 = 0
INSERT INTO trial(note) SELECT 'note' FROM generate_series(1, 100);
\endif
SELECT id, note FROM trial WHERE id = :n;
