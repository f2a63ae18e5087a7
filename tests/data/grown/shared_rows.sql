-- Gives the tables of shared.sql their first rows, or restores them.
DELETE FROM countries; DELETE FROM documents; DELETE FROM notes; DELETE FROM teams;
DELETE FROM visits; DELETE FROM payments; DELETE FROM refunds; DELETE FROM counters;
DELETE FROM prices; DELETE FROM products;
INSERT INTO products VALUES (1);
INSERT INTO prices VALUES (1);
INSERT INTO countries VALUES ('pe', 'en => Peru');
INSERT INTO teams VALUES (1, 'red'), (2, 'blue');
INSERT INTO members VALUES (1, 'alice'), (1, 'bob'), (2, 'bob');
INSERT INTO documents VALUES (1, 1, 'plan'), (2, 2, 'report');
INSERT INTO notes VALUES (1, 'first'), (2, 'second');
INSERT INTO visits VALUES (2019, 1), (2024, 1), (2024, 2);
INSERT INTO payments VALUES (1, 10);
INSERT INTO card_payments VALUES (2, 20, 'debit');
INSERT INTO counters VALUES (2);
