CREATE TABLE trial(id int PRIMARY KEY, note text) PARTITION BY HASH (id);
SELECT format('CREATE TABLE trial_%s PARTITION OF trial FOR VALUES WITH (MODULUS 200, REMAINDER %1$s)', g) FROM generate_series(0, 199) g \gexec
INSERT INTO trial SELECT g, 'note' FROM generate_series(1, 20000) g;
VACUUM ANALYZE trial;
