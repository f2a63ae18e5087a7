CREATE TABLE trial(id int PRIMARY KEY, state int, note text);
INSERT INTO trial SELECT g, CASE WHEN g > 99990 THEN 2 ELSE g % 2 END, 'note' FROM generate_series(1, 100000) g;
CREATE INDEX ON trial(state);
VACUUM ANALYZE trial;
