-- As read_transaction.sql, but with so few keys that a query cache has each result.
\set a random(1, 100)
\set b random(1, 100)
\set c random(1, 100)
BEGIN;
SELECT abalance FROM pgbench_accounts WHERE aid = :a;
SELECT abalance FROM pgbench_accounts WHERE aid = :b;
SELECT abalance FROM pgbench_accounts WHERE aid = :c;
COMMIT;
